"""User code that raftplug calls (callbacks, observers, state machines) may call back into raftplug without deadlock.

Each such call either completes or is refused immediately.  `story` runs a function in a subprocess, on a given core.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import signal
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import raftplug
from raftplug import errors
from raftplug.node.monitoring.events import Event, Subscription
from raftplug.plugins import Plugins
from raftplug.testing import VirtualCluster
from raftplug.transport.embedded_server import EmbeddedServer
from support import servers
from support.cores import other_core_is_slow
from support.processes import story
from support.servers import inside
from support.waiting import wait_until

valkey_server = servers.valkey_server
PATIENCE_S = 60.0
AT_ONCE_S = 3.0  # Generous, for a busy host; a wait that is not refused lasts longer.
IDS = ("n1", "n2", "n3")


class Calling(raftplug.StateMachine):
    """Runs each of `calls` once in each of its methods, and records what the call raised and how long it took."""

    def __init__(self) -> None:
        self.value = 0
        self.calls: dict[str, Callable[[], object]] = {}
        self.called: dict[str, str] = {}
        self.longest_s = 0.0

    def _call(self, where: str) -> None:
        for name, call in list(self.calls.items()):
            if f"{where}: {name}" in self.called:
                continue
            self.called[f"{where}: {name}"] = "nothing"  # Set first: the call may propose and so re-enter this method.
            began = time.monotonic()
            try:
                call()
                said = "nothing"
            except BaseException as error:
                said = type(error).__name__
            self.longest_s = max(self.longest_s, time.monotonic() - began)
            self.called[f"{where}: {name}"] = said

    def apply_transition(self, transition: Any) -> int:
        self._call("apply_transition")
        self.value += transition
        return self.value

    def query(self, request: Any) -> int:
        self._call("query")
        return self.value

    def register_transition_state(self, transition_id: Any, state: Any) -> None:
        self._call("register_transition_state")

    def get_id(self, transition: Any) -> Any:
        self._call("get_id")
        return None

    def digest(self) -> bytes:
        self._call("digest")
        return b"%d" % self.value

    def create_snapshot(self, last_included_index: int, last_included_term: int) -> raftplug.Snapshot:
        self._call("create_snapshot")
        return raftplug.Snapshot(last_included_index, last_included_term, self.value)

    def set_snapshot(self, snapshot: raftplug.Snapshot) -> None:
        self.value = snapshot.data


def founded(url: str, data_dir: object, id: str = "n1", peers: Any = ("n1",), **options: Any) -> raftplug.Node:
    options.setdefault("state_machine", Calling())
    return raftplug.Node(id, peers=peers, url=url, data_dir=str(data_dir), bootstrap=True, **options)


def call_back(node: raftplug.Node, ask: Callable[[], Any], callback: Callable[[Any], object]) -> None:
    """Add `callback` to a proposal's future while it is pending; a finished future would call it in this thread."""
    added, machine = threading.Event(), inside(node).machines["default"]
    machine.calls[f"hold {id(added)}"] = added.wait
    ask().add_done_callback(callback)
    added.set()


def in_time(done: threading.Event) -> None:
    assert done.wait(PATIENCE_S), "it hangs"


# -- callbacks of futures, and observers -------------------------------------------------------------------------------


def wait_in_callbacks(url: str, data_dir: str) -> None:
    with founded(url, data_dir) as node, raftplug.Client(url) as client:
        client.propose(1, PATIENCE_S)
        seen: dict[str, object] = {}

        def use(name: str, done: threading.Event) -> None:
            try:
                seen[name] = [
                    node.propose(1, timeout=PATIENCE_S).result(PATIENCE_S),
                    client.propose(1, PATIENCE_S),
                    client.propose_async(1, PATIENCE_S).exception(PATIENCE_S),
                    node.read(lambda machine: machine.value, timeout=PATIENCE_S),
                    client.read(None, PATIENCE_S),
                    node.status()["role"],
                    client.status()["leader"],
                    client.wait_for_voter("n1", PATIENCE_S)["voters"],
                    node.join(0),
                ]
            except BaseException as error:
                seen[name] = error
            finally:
                done.set()

        for name, ask in {
            "of a node": lambda: node.propose(1, timeout=PATIENCE_S),
            "of a node's read": lambda: node.read_async(lambda machine: machine.value, timeout=PATIENCE_S),
            "of a client": lambda: client.propose_async(1, PATIENCE_S),
            "of a client's read": lambda: client.read_async(None, PATIENCE_S),
        }.items():
            done = threading.Event()
            ask().add_done_callback(lambda _, name=name, done=done: use(name, done))  # type: ignore[misc]
            in_time(done)
        done = threading.Event()
        node.subscribe("leader_changed", callback=lambda event: use("an observer", done))
        inside(node).events.publish("raftplug_leader_changed", group="default", node="n1", leader="n1", term=1)
        in_time(done)
    for name, found in seen.items():
        assert isinstance(found, list), (name, found)
        assert found[2] is None and found[3] == found[4] and found[5:] == ["leader", "n1", ["n1"], False], (name, found)


@other_core_is_slow
@pytest.mark.slow
def test_future_and_event_callbacks_may_make_blocking_node_and_client_calls(
    core: SimpleNamespace, valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    story(core, wait_in_callbacks, valkey_server.url, tmp_path / "n1")


def wait_for_callbacks(url: str, data_dir: str) -> None:
    with founded(url, data_dir) as node, raftplug.Client(url) as client:
        client.propose(1, PATIENCE_S)

        async def wrapped(ask: Callable[[], Any]) -> Any:
            return await asyncio.wait_for(asyncio.wrap_future(ask()), PATIENCE_S)

        for ask in (lambda: node.propose(0, timeout=PATIENCE_S), lambda: client.propose_async(0, PATIENCE_S)):
            outer, seen = threading.Event(), []

            def wait(_: Any, ask: Any = ask, seen: list[Any] = seen, outer: threading.Event = outer) -> None:
                seen.append(asyncio.run(wrapped(ask)))
                for _ in range(2):
                    inner = threading.Event()
                    ask().add_done_callback(lambda _, inner=inner: inner.set())
                    seen.append(inner.wait(PATIENCE_S / 6))
                outer.set()

            ask().add_done_callback(wait)
            in_time(outer)
            assert seen == [1, True, True]
            asleep, woken = threading.Event(), threading.Event()
            call_back(node, ask, lambda _, a=asleep, w=woken: (a.set(), w.wait(PATIENCE_S)))  # type: ignore[misc]
            in_time(asleep)
            assert asyncio.run(wrapped(ask)) == 1, "an asyncio program waits for no callback"
            woken.set()
        inner, outer, begun = threading.Event(), threading.Event(), threading.Event()
        call_back(node, ask, lambda _: (begun.set(), inner.wait(PATIENCE_S) and outer.set()))  # The client's future.
        in_time(begun)
        client.propose_async(0).add_done_callback(lambda _: inner.set())
        client.close()
        assert outer.is_set(), "close waits for both"


@other_core_is_slow
@pytest.mark.slow
def test_done_callback_may_wait_for_another_done_callback(
    core: SimpleNamespace, valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    story(core, wait_for_callbacks, valkey_server.url, tmp_path / "n1")


def stop_in_callbacks(url: str, base: str) -> None:
    pytest.MonkeyPatch().setattr("raftplug.node.node._FINISH_S", 3_600)  # A stop that waits for itself hangs.

    def ask(node: raftplug.Node, stop: Callable[[Any], None]) -> None:
        node.propose(1, timeout=PATIENCE_S).add_done_callback(stop)

    def observe(node: raftplug.Node, stop: Callable[[Any], None]) -> None:
        node.subscribe("leader_changed", callback=stop)
        inside(node).events.publish("raftplug_leader_changed", group="default", node="n1", leader="n1", term=1)

    def apply(node: raftplug.Node, stop: Callable[[Any], None]) -> None:
        machine: Any = inside(node).machines["default"]
        machine.calls["stop"] = lambda: stop(None)
        node.propose(1, timeout=PATIENCE_S)

    def apply_slowly(node: raftplug.Node, stop: Callable[[Any], None]) -> None:
        machine: Any = inside(node).machines["default"]
        machine.calls["sleep"] = lambda: time.sleep(0.3)  # By then another thread runs the loop.
        apply(node, stop)

    for number, arrange in enumerate((ask, observe, apply, apply_slowly)):
        stopped = threading.Event()
        node = founded(url, f"{base}/{number}", prefix=f"p{number}").start()
        node.propose(1, timeout=PATIENCE_S).result()
        pending = []

        def stop(_: Any, node: raftplug.Node = node, stopped: threading.Event = stopped) -> None:
            pending.append(node.read_async(lambda machine: machine.value, timeout=PATIENCE_S))  # noqa: B023
            node.stop()
            stopped.set()

        arrange(node, stop)
        in_time(stopped)
        assert node.join(PATIENCE_S)
        node.stop()
        assert node.failure is None
        assert all(each.exception(PATIENCE_S) is None or each.done() for each in pending)
        founded(url, f"{base}/{number}", prefix=f"p{number}")  # The directory is free again:
        raftplug.Node(
            "n1", url=url, data_dir=f"{base}/{number}", state_machine=Calling(), prefix=f"p{number}"
        ).start().stop()


@other_core_is_slow
@pytest.mark.slow
def test_node_stop_does_not_deadlock_in_a_callback_an_observer_or_the_state_machine(
    core: SimpleNamespace, valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    story(core, stop_in_callbacks, valkey_server.url, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("where", ["callbacks", "machines"])
def test_nodes_that_stop_each_other_do_not_deadlock(
    valkey_server: EmbeddedServer, tmp_path: Path, where: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftplug.node.node._FINISH_S", 3_600)  # Stops that wait for each other hang.
    nodes = [founded(valkey_server.url, tmp_path / name, prefix=name).start() for name in ("a", "b")]
    for node in nodes:
        node.propose(1, timeout=PATIENCE_S).result()
    both = threading.Barrier(2)
    for node, other in zip(nodes, reversed(nodes), strict=True):
        machine: Any = inside(node).machines["default"]

        def stop(_: Any = None, other: raftplug.Node = other, machine: Any = machine) -> None:
            machine.calls.clear()  # Only once: its next method would wait for a stopped machine.
            both.wait(PATIENCE_S)
            other.stop()

        if where == "machines":
            machine.calls["stop"] = stop
            node.propose(1, timeout=PATIENCE_S)
        else:
            call_back(node, partial(node.propose, 1, timeout=PATIENCE_S), stop)
    assert all(node.join(PATIENCE_S) for node in nodes)
    assert not any(node.failure for node in nodes)


def test_pending_futures_run_their_callbacks_before_node_stop_or_client_close_returns(
    valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    seen: list[Any] = []
    node = founded(valkey_server.url, tmp_path / "n1", peers=("n1", "n2"))  # It never has a quorum.
    with node:
        node.propose(1, timeout=PATIENCE_S).add_done_callback(seen.append)
    with raftplug.Client(valkey_server.url, "other") as client:
        client.propose_async(1, PATIENCE_S).add_done_callback(seen.append)
    assert [type(each.exception(0)) for each in seen] == [errors.Unavailable] * 2


@pytest.fixture
def cluster() -> Iterator[VirtualCluster]:
    with VirtualCluster(Calling) as cluster:
        assert cluster.client.propose(1) == 1
        yield cluster


@pytest.fixture
def three(cluster: VirtualCluster) -> list[raftplug.Node]:
    """The nodes of `cluster`, the leader first."""
    return sorted(cluster.nodes.values(), key=lambda node: not node.is_leader)


@pytest.mark.slow
@pytest.mark.parametrize("raises", [False, True])
def test_sleeping_callback_causes_no_election_and_blocks_neither_writes_nor_callbacks(
    cluster: VirtualCluster, three: list[raftplug.Node], raises: bool
) -> None:
    leader, order = three[0], []
    before = leader.status()

    def sleep(_: Any) -> None:
        order.append("asleep")
        cluster.sleep(3)
        order.append("woken")
        if raises:
            raise SystemExit(1)  # This error must not affect the other callbacks either.

    leader.propose(1).add_done_callback(sleep)
    cluster.wait_until(lambda: order)
    later = leader.propose(1)
    later.add_done_callback(lambda _: order.append("first"))
    later.add_done_callback(lambda _: order.append("second"))
    while "woken" not in order:
        assert leader.propose(1).result(0.01)
        after = leader.status()
        assert (after["role"], after["term"]) == ("leader", before["term"])
        cluster.sleep(0.05)
    assert order == ["asleep", "first", "second", "woken"]


# -- state machines ----------------------------------------------------------------------------------------------------


def wait_in_machines(url: str, base: str) -> None:
    """Make blocking calls from each method of the leader's machine, in the loop thread and in a dedicated one."""
    for slow in (False, True):
        wait_in_a_machine(url, base, slow)


async def awaited(node: raftplug.Node) -> Any:
    return await node.propose(1, timeout=PATIENCE_S)


def wait_in_a_machine(url: str, base: str, slow: bool) -> None:
    plugins = Plugins()
    settings = raftplug.Settings(digest_entries=4, snapshot_entries=0)
    options: Any = {"plugins": plugins, "settings": settings, "prefix": f"slow{slow}"}
    with founded(url, f"{base}/{slow}", **options) as node, raftplug.Client(url, prefix=f"slow{slow}") as client:
        machine: Any = inside(node).machines["default"]
        assert client.propose(1, PATIENCE_S) == 1
        if slow:
            machine.calls["sleep"] = lambda: time.sleep(0.2)
            client.propose(1, PATIENCE_S)
            wait_until(lambda: node.status()["apply"] == "thread", "a thread of its own")
        machine.called.clear()
        machine.longest_s = 0.0
        machine.calls = {
            "Node.propose, result": lambda: node.propose(1, timeout=PATIENCE_S).result(),
            "Node.propose, exception": lambda: node.propose(1, timeout=PATIENCE_S).exception(PATIENCE_S),
            "await": lambda: asyncio.run(awaited(node)),
            "Node.read": lambda: node.read(lambda machine: machine.value, timeout=PATIENCE_S),
            "Node.status": node.status,
            "Node.join": node.join,
            "Client.propose": lambda: client.propose(1, PATIENCE_S),
            "Client.read": lambda: client.read(None, PATIENCE_S),
            "Client.status": lambda: client.status(PATIENCE_S),
            "Client.members": lambda: client.members(PATIENCE_S),
            "Client.wait_for_voter": lambda: client.wait_for_voter("n1", PATIENCE_S),
            "Client.snapshot": lambda: client.snapshot(timeout=PATIENCE_S),
            "Subscription.get": lambda: Subscription("n1").get(PATIENCE_S),
        }
        futures = [client.propose_async(1, PATIENCE_S), client.read_async(None, PATIENCE_S)]
        for future in futures:
            future.result()
        client.snapshot("n1", PATIENCE_S)
        machine.calls = {}
        for _ in range(4):
            client.propose(1, PATIENCE_S)
        where = {name.partition(":")[0] for name in machine.called}
        wanted = {"apply_transition", "query", "register_transition_state", "get_id", "create_snapshot"}
        assert where >= wanted, where
        refused = {name: said for name, said in machine.called.items() if said != "InvalidArgument"}
        assert not refused, refused
        assert machine.longest_s < AT_ONCE_S
        assert node.failure is None and node.status()["role"] == "leader"


@other_core_is_slow
@pytest.mark.slow
def test_blocking_call_from_a_state_machine_raises_invalid_argument_and_stops_no_node(
    core: SimpleNamespace, valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    story(core, wait_in_machines, valkey_server.url, tmp_path)


@pytest.mark.slow_cases
@pytest.mark.parametrize("method", ["apply_transition", "register_transition_state", "query"])
def test_sleeping_state_machine_causes_no_election(
    cluster: VirtualCluster, three: list[raftplug.Node], method: str
) -> None:
    leader = three[0]
    before = leader.status()
    machine: Any = inside(leader).machines["default"]
    slept: list[None] = []

    def sleep(where: str) -> None:
        if where == method and not slept:
            slept.append(None)
            cluster.sleep(3)

    machine._call = sleep
    future = leader.propose(1, timeout=PATIENCE_S)
    read = leader.read_async(lambda machine: machine.query(None), timeout=PATIENCE_S)
    until = cluster.now() + 3
    while cluster.now() < until:
        after = three[1].status()
        assert (after["leader"], after["term"]) == (leader.id, before["term"])
        cluster.sleep(0.05)
    future.result(PATIENCE_S)
    read.result(PATIENCE_S)
    assert slept and leader.status()["term"] == before["term"]


# -- asyncio -----------------------------------------------------------------------------------------------------------


def use_asyncio(url: str, data_dir: str) -> None:
    async def main() -> None:
        async with founded(url, data_dir) as node, raftplug.Client(url) as client:
            assert await asyncio.wrap_future(node.propose(1, timeout=PATIENCE_S)) == 1
            assert await asyncio.wrap_future(client.propose_async(1, PATIENCE_S)) == 2
            assert await client.propose_async(1, PATIENCE_S) == 3
            assert isinstance(node.propose(1), concurrent.futures.Future)
            with pytest.raises(errors.InvalidTransition):
                await asyncio.wrap_future(client.propose_async(object()))
        with pytest.raises(errors.Unavailable):
            node.propose(1)
        with pytest.raises(errors.Unavailable):
            await client.propose_async(1)

    asyncio.run(main())


@other_core_is_slow
@pytest.mark.slow
def test_node_and_client_support_async_with_and_asyncio_wrap_future(
    core: SimpleNamespace, valkey_server: EmbeddedServer, tmp_path: Path
) -> None:
    story(core, use_asyncio, valkey_server.url, tmp_path / "n1")


@pytest.mark.slow
def test_cancelled_async_start_leaves_no_node_or_thread_running(valkey_server: EmbeddedServer, tmp_path: Path) -> None:
    before = set(threading.enumerate())
    for pause_s in (0.0, 0.001, 0.01, 0.05, 0.2, 1.0):
        node = founded(valkey_server.url, tmp_path / str(pause_s), prefix=f"p{pause_s}")

        async def main(node: raftplug.Node = node, pause_s: float = pause_s) -> None:
            task = asyncio.create_task(node.__aenter__())
            await asyncio.sleep(pause_s)
            if not task.cancel():
                assert task.result() is node
                await node.__aexit__(None)

        asyncio.run(main())
        wait_until(lambda node=node: node._thread is None or node.join(0), "it has stopped, or never started")
        threads = [each.name for each in threading.enumerate()]
        wait_until(
            lambda: not any(each.name.startswith("raftplug-") for each in set(threading.enumerate()) - before),
            f"no thread: {threads}",
        )


# -- signal handlers ---------------------------------------------------------------------------------------------------


def test_future_result_lets_a_signal_handler_run_if_another_thread_got_the_signal(core: Any) -> None:
    """This simulates a signal that arrives just before the main thread blocks."""
    future, before = core.Future(), signal.signal(signal.SIGUSR1, lambda *_: future.set_result("handled"))

    def receive() -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])
        signal.pthread_kill(threading.get_ident(), signal.SIGUSR1)

    thread = threading.Timer(0.05, receive)
    try:
        thread.start()
        began = time.monotonic()
        assert future.result(30) == "handled"
        assert time.monotonic() - began < 20  # At the timeout, the handler would run anyway.
    finally:
        thread.join()
        signal.signal(signal.SIGUSR1, before)


def test_signal_handler_may_close_a_subscription_that_its_thread_is_reading() -> None:
    """The handler may run anywhere in the main thread, even while that thread holds a lock or is about to block."""
    current: list[Subscription] = []
    before = signal.signal(signal.SIGALRM, lambda *_: [each.close() for each in current])
    try:
        for number in range(300):
            subscription = Subscription("n1")
            current[:] = [subscription]
            subscription.put(Event("peer", None, "n1", {}))
            signal.setitimer(signal.ITIMER_REAL, 0.0001 + 0.00002 * (number % 50))
            for _ in range(20):
                subscription.get(0)
            assert [each.kind for each in subscription] == []
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
