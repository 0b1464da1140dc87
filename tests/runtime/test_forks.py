"""After `os.fork`, the child cannot use the parent's objects, except clients, and holds or removes none of their files.

`story` runs one of this module's functions in a subprocess, on a given core; the assertions are in that function.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import pickle
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import raftplug
from raftplug import errors
from raftplug.node.monitoring.events import Subscription
from raftplug.runtime import forks
from raftplug.transport.embedded_server import EmbeddedServer
from support import servers
from support.children import ended, in_child
from support.processes import story
from support.servers import inside
from support.waiting import wait_until

pytestmark = [
    pytest.mark.process,
    pytest.mark.slow,
    pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork here"),
    pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning"),
]
valkey_server = servers.valkey_server
PATIENCE_S = 60.0


class Sum(raftplug.StateMachine):
    """Adds numbers.  A string transition runs the function of that name in `calls`, and adds 1."""

    def __init__(self) -> None:
        self.value = 0
        self.calls: dict[str, Callable[[], object]] = {}

    def apply_transition(self, transition: Any) -> int:
        if isinstance(transition, str):
            self.calls[transition]()
            transition = 1
        self.value += transition
        return self.value


def node_at(url: str, data_dir: str, **options: Any) -> raftplug.Node:
    options.setdefault("state_machine", Sum())
    return raftplug.Node("n1", url=url, data_dir=data_dir, **options)


def founded(url: str, data_dir: str, **options: Any) -> raftplug.Node:
    return node_at(url, data_dir, peers=["n1"], bootstrap=True, **options)


# -- refused -----------------------------------------------------------------------------------------------------------


def use_everything(url: str, data_dir: str) -> None:
    with founded(url, data_dir) as node, raftplug.Client(url) as client, EmbeddedServer() as server:
        assert node.propose(1, timeout=PATIENCE_S).result() == 1
        assert client.propose(1, PATIENCE_S) == 2
        subscription = node.subscribe()

        def iterate(each: Any) -> None:
            for _ in each:
                pass

        async def iterate_async() -> None:
            async for _ in subscription:
                pass

        named = raftplug.Client(url, session="name")
        pending = type(node.propose(1))()
        calls: dict[str, Callable[[], object]] = {
            "Node.propose": lambda: node.propose(1, timeout=1),
            "Node.read": lambda: node.read(lambda machine: machine.value, timeout=1),
            "Node.read_async": lambda: node.read_async(lambda machine: machine.value, timeout=1),
            "Node.status": node.status,
            "Node.leader": lambda: node.leader,
            "Node.is_leader": lambda: node.is_leader,
            "Node.leaders": node.leaders,
            "Node.subscribe": node.subscribe,
            "Node.start": node.start,
            "Node.stop": node.stop,
            "Node.join": node.join,
            "Node.__enter__": node.__enter__,
            "Node.__exit__": lambda: node.__exit__(None, None, None),
            "Node.__aenter__": lambda: asyncio.run(node.__aenter__()),
            "Subscription.get": subscription.get,
            "Subscription.close": subscription.close,
            "Subscription.__iter__": lambda: iterate(subscription),
            "Subscription.__aiter__": lambda: asyncio.run(iterate_async()),
            "Subscription.__enter__": subscription.__enter__,
            "Client.propose": lambda: named.propose(1, 1),
            "Client.propose_async": lambda: named.propose_async(1, 1),
            "Client.read": lambda: named.read(1, 1),
            "Client.status": named.status,
            "Client.members": named.members,
            "Client.wait_for_voter": lambda: named.wait_for_voter("n1", 1),
            "Client.transfer_leadership": named.transfer_leadership,
            "Client.snapshot": named.snapshot,
            "Client.backup": lambda: named.backup(f"{data_dir}.backup"),
            "Client.__enter__": named.__enter__,
            "Client.__aenter__": lambda: asyncio.run(named.__aenter__()),
            "EmbeddedServer.start": server.start,
            "EmbeddedServer.stop": server.stop,
            "EmbeddedServer.kill": server.kill,
            "EmbeddedServer.restart": server.restart,
            "EmbeddedServer.pause": server.pause,
            "EmbeddedServer.resume": server.resume,
            "EmbeddedServer.__enter__": server.__enter__,
            "Future.result": pending.result,
            "Future.add_done_callback": lambda: pending.add_done_callback(print),
            "Future.exception": lambda: pending.exception(timeout=PATIENCE_S),
        }
        for name, call in calls.items():
            said = in_child(call)
            assert said.startswith("InvalidArgument: "), (name, said)
            assert "forked" in said and ("fork" in said.partition(": it")[2] or ":" in said[17:]), (name, said)
        assert not os.path.exists(f"{data_dir}.backup")
        for name, leave in {
            "Node": lambda: node.__exit__(SystemExit, SystemExit(), None),
            "Subscription": lambda: subscription.__exit__(SystemExit, SystemExit(), None),
            "Client": client.close,
            "EmbeddedServer": lambda: server.__exit__(SystemExit, SystemExit(), None),
        }.items():
            assert in_child(leave) == "", name
        assert in_child(lambda: [server.url, server.unix_url, server.pid]) == ""
        # All objects still work in the parent.
        assert server._ask_version() is not None
        assert node.propose(1, timeout=PATIENCE_S).result() == 4
        assert client.propose(1, PATIENCE_S) == 5
        assert subscription.get(PATIENCE_S) is not None


def test_parents_objects_raise_in_a_forked_child_and_keep_working_in_the_parent(
    core: SimpleNamespace, valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    story(core, use_everything, valkey_server.url, tmp_path / "n1")


def use_while_locks_are_held(url: str, data_dir: str) -> None:
    """Locks held by the parent's other threads must not block the objects that the child creates."""
    import raftplug.plugins
    from raftplug.core import Future

    with founded(url, data_dir) as node, raftplug.Client(url) as client:
        assert client.propose(1, PATIENCE_S) == 1
        subscription = node.subscribe()
        registering = getattr(sys.modules[Future.__module__], "_registering", None)
        plugins = raftplug.plugins.default()
        locks: list[Any] = [
            subscription._lock,
            inside(node).events._lock,
            raftplug.plugins._default_lock,
            plugins._lock,
        ]
        locks += [registering, client._connection._lock, inside(node).storage._lock]
        locks += [inside(node).storage.rows.read_lock, node._callbacks._starting]  # type: ignore[union-attr]
        assert None not in locks
        held, release = threading.Event(), threading.Event()

        def hold() -> None:
            for lock in locks:
                lock.acquire()
            held.set()
            release.wait()
            for lock in locks:
                lock.release()

        holder = threading.Thread(target=hold)
        holder.start()
        assert held.wait(PATIENCE_S)
        child = os.fork()
        if child == 0:
            for call in (node.status, node.stop, subscription.get, node.subscribe):
                try:
                    call()
                except errors.InvalidArgument:
                    continue
                os._exit(3)
            with raftplug.Client(url) as own:
                assert own.propose(1, PATIENCE_S) == 2 == client.propose(0, PATIENCE_S)
            sys.exit(7)  # Exit through both `with` blocks and interpreter shutdown.
        time.sleep(0.1)
        release.set()
        holder.join()
        assert ended(child) == 7
        assert client.propose(1, PATIENCE_S) == 3


def test_child_forked_while_locks_are_held_can_use_clients_and_exit_without_deadlock(
    core: SimpleNamespace, valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    story(core, use_while_locks_are_held, valkey_server.url, tmp_path / "n1")


def use_multiprocessing(url: str, data_dir: str) -> None:
    context = multiprocessing.get_context("fork")
    with founded(url, data_dir) as node, raftplug.Client(url) as client:
        assert client.propose(1, PATIENCE_S) == 1

        def parents() -> None:
            assert client.propose(0, PATIENCE_S) == 1
            with pytest.raises(errors.InvalidArgument, match="fork"):
                node.propose(1)

        def own() -> None:
            with raftplug.Client(url) as mine:
                mine.propose(1, PATIENCE_S)

        for target in (parents, own):
            process = context.Process(target=target)
            process.start()
            process.join(PATIENCE_S)
            assert process.exitcode == 0, target.__name__
        assert client.propose(1, PATIENCE_S) == 3


def test_multiprocessing_child_can_use_clients_but_not_the_parents_node(
    core: SimpleNamespace, valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    story(core, use_multiprocessing, valkey_server.url, tmp_path / "n1")


def start_in_child(url: str, data_dir: str) -> None:
    """An object that was created before the fork, but not started, belongs to no process yet."""
    node, server = founded(url, data_dir), EmbeddedServer()

    def start() -> None:
        with server, node:
            assert node.propose(1, timeout=PATIENCE_S).result() == 1

    process = multiprocessing.get_context("fork").Process(target=start)
    process.start()
    process.join(PATIENCE_S)
    assert process.exitcode == 0
    with node_at(url, data_dir) as again:
        assert again.propose(1, timeout=PATIENCE_S).result() == 2


def test_node_created_before_a_fork_can_be_started_in_the_child(
    core: SimpleNamespace, valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    story(core, start_in_child, valkey_server.url, tmp_path / "n1")


def test_subscription_and_embedded_server_cannot_be_pickled() -> None:
    for thing in (Subscription("n1"), EmbeddedServer()):
        with pytest.raises(errors.InvalidArgument, match="pickled"):
            pickle.dumps(thing)


# -- what a child holds, and removes -----------------------------------------------------------------------------------


def leave_in_every_way(url: str, data_dir: str) -> None:
    """Children exit through interpreter shutdown with everything they inherited; the parent's objects keep working."""
    with EmbeddedServer() as server, founded(url, data_dir) as node, raftplug.Client(url) as client:
        assert client.propose(1, PATIENCE_S) == 1
        directory = Path(server.unix_url.removeprefix("unix://")).parent
        for number in range(3):
            child = os.fork()
            if child == 0:
                if number == 1:
                    del node, client, server
                if number == 2:
                    raise SystemExit(0)
                sys.exit(0)
            assert ended(child) == 0
        assert directory.exists() and server._ask_version() is not None
        assert node.propose(1, timeout=PATIENCE_S).result() == 2
        assert client.propose(1, PATIENCE_S) == 3
        assert node.failure is None


def test_child_exit_leaves_the_parents_node_client_and_server_intact(
    core: SimpleNamespace, valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    story(core, leave_in_every_way, valkey_server.url, tmp_path / "n1")


def outlive_the_parent(url: str, data_dir: str) -> None:
    """The parent is killed while its child lives; a new node starts; then the child exits normally."""
    (told, tell), (told_to_end, end) = os.pipe(), os.pipe()
    parent = os.fork()
    if parent == 0:
        server, node = EmbeddedServer().start(), founded(url, data_dir).start()
        for _ in range(50):
            node.propose(1, timeout=PATIENCE_S).result()
        child = os.fork()
        if child == 0:
            os.close(end)
            os.read(told_to_end, 1)
            sys.exit(0)
        directory = Path(server.unix_url.removeprefix("unix://")).parent
        os.write(tell, f"{server.port} {directory}\n".encode())
        time.sleep(PATIENCE_S)
    os.close(tell)
    port, directory = os.read(told, 1000).decode().split()
    os.kill(parent, signal.SIGKILL)
    os.waitpid(parent, 0)

    def is_gone() -> bool:
        with socket.socket() as probe:
            return not os.path.exists(directory) and probe.connect_ex(("127.0.0.1", int(port))) != 0

    wait_until(is_gone, "the parent's server has gone with it")
    with node_at(url, data_dir) as node:
        for number in range(50):
            assert node.propose(1, timeout=PATIENCE_S).result() == 51 + number
        before = {name: os.stat(os.path.join(data_dir, name)).st_ino for name in os.listdir(data_dir)}
        os.close(end)  # The child ends now.
        os.close(told_to_end)
        assert os.read(told, 1) == b""  # The child has exited: it held the other end of this pipe.
        assert {name: os.stat(os.path.join(data_dir, name)).st_ino for name in os.listdir(data_dir)} == before
        assert node.propose(1, timeout=PATIENCE_S).result() == 101
        time.sleep(1.0)  # By then the node has checked its files.
        assert node.propose(1, timeout=PATIENCE_S).result() == 102 and node.failure is None
    with node_at(url, data_dir) as node:
        assert node.propose(1, timeout=PATIENCE_S).result() == 103


def test_child_that_outlives_its_parent_neither_locks_nor_changes_the_data_directory(
    core: SimpleNamespace, valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    story(core, outlive_the_parent, valkey_server.url, tmp_path / "n1")


def inherit(url: str, data_dir: str) -> None:
    """A child has no descriptor of the parent's directory, pipes or connections."""

    def descriptors() -> list[str]:
        found = []
        for number in os.listdir("/proc/self/fd"):
            try:
                found.append(os.readlink(f"/proc/self/fd/{number}"))
            except OSError:
                pass  # The descriptor of the listing itself.
        return found

    with EmbeddedServer(), founded(url, data_dir) as node, raftplug.Client(url) as client:
        assert client.propose(1, PATIENCE_S) == 1
        assert any(each.startswith("socket:") for each in descriptors())

        def check() -> None:
            kept = [each for each in descriptors() if each.startswith("socket:") or each == data_dir]
            assert not kept, kept

        assert in_child(check) == ""
        assert node.propose(1, timeout=PATIENCE_S).result() == 2


@pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="no /proc here")
def test_child_keeps_no_descriptor_of_the_data_directory_or_of_a_socket(
    core: SimpleNamespace, valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    story(core, inherit, valkey_server.url, tmp_path / "n1")


# -- forked in a thread of the node's ----------------------------------------------------------------------------------


def fork_in_its_threads(url: str, data_dir: str) -> None:
    """User code forks in one of the node's threads, and the child returns into raftplug instead of exiting."""
    forked: list[int] = []

    def fork() -> None:
        child = os.fork()
        if child:
            forked.append(child)

    def work() -> None:
        with raftplug.Client(url) as own:
            assert own.propose(1, PATIENCE_S)

    worker = multiprocessing.get_context("fork").Process(target=work)
    machine, added = Sum(), threading.Event()
    machine.calls.update(fork=fork, work=worker.start, hold=lambda: added.wait(PATIENCE_S))
    with founded(url, data_dir, state_machine=machine) as node, raftplug.Client(url) as client:
        assert client.propose(1, PATIENCE_S) == 1
        assert client.propose("fork", PATIENCE_S) == 2  # In the loop's thread.
        client.propose("work", PATIENCE_S)
        worker.join(PATIENCE_S)
        assert worker.exitcode == 0, "a child forked by a state machine is none, and may wait"
        node.read(lambda _: fork(), timeout=PATIENCE_S)
        done = threading.Event()

        def called(_: Any) -> None:
            fork()
            done.set()

        for ask in (lambda: node.propose("hold", timeout=PATIENCE_S), lambda: client.propose_async("hold", PATIENCE_S)):
            done.clear()
            added.clear()
            ask().add_done_callback(called)  # Before it is done: otherwise this thread would call it.
            added.set()
            assert done.wait(PATIENCE_S)
        done.clear()
        node.subscribe("leader_changed", callback=called)
        inside(node).events.publish("raftplug_leader_changed", group="default", node="n1", leader="n1", term=1)
        assert done.wait(PATIENCE_S)
        assert len(forked) == 5
        for child in forked:
            ended(child, PATIENCE_S / 2)
        assert client.propose(1, PATIENCE_S) == 7
        assert node.failure is None
    replayed = Sum()
    replayed.calls = dict.fromkeys(machine.calls, lambda: None)
    with node_at(url, data_dir, state_machine=replayed) as again:
        assert again.propose(1, timeout=PATIENCE_S).result() == 8


def test_child_forked_in_a_node_thread_does_not_keep_running_the_node(
    core: SimpleNamespace, valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    story(core, fork_in_its_threads, valkey_server.url, tmp_path / "n1")


def test_fork_counter_is_incremented_only_in_the_child() -> None:
    before = forks.generation

    def check() -> None:
        assert forks.generation == before + 1
        assert in_child(lambda: assert_(forks.generation == before + 2)) == ""

    assert in_child(check) == ""
    assert forks.generation == before


def assert_(condition: bool) -> None:
    assert condition
