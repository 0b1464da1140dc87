"""Plugin services (`serve=`) run alongside a node, and a faulty service cannot disrupt the node."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import socket
import sys
import threading
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import pytest

from raftplug import Client, Node, StateMachine, hookimpl
from raftplug.errors import InvalidArgument, TransportError, Unavailable
from raftplug.node import node as node_module
from raftplug.plugins import Plugins
from raftplug.transport.embedded_server import EmbeddedServer
from raftplug.transport.memory import open_memory
from support.pages import PLUGIN_GUIDE
from support.processes import Running, installed, invoke, raftplug, refused, succeeded
from support.processes import server as server
from support.threads import no_threads, threads_started
from support.waiting import wait_until

PATIENCE_S = 60.0


class Log(StateMachine):
    """Returns all transitions so far as the result of each transition."""

    def __init__(self) -> None:
        self.given: list[Any] = []

    def apply_transition(self, transition: Any) -> Any:
        self.given.append(transition)
        return list(self.given)


class Serves:
    """A plugin with services."""

    def __init__(self, **services: Any) -> None:
        self.services = services

    @hookimpl
    def raftplug_services(self) -> Any:
        return self.services


class Echo:
    """A service that proposes each line and sends back the result.  It records its port and the end of each task."""

    def __init__(self) -> None:
        self.port = 0
        self.ended: list[str] = []

    async def serve(self, node: Node, group: str, url: str) -> None:
        async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                while line := await reader.readline():
                    result = await node.propose(line.decode().strip(), group=group)
                    writer.write(f"{group} {json.dumps(result)}\n".encode())
            finally:
                writer.close()
                self.ended.append("connection")

        address = urlsplit(url)
        async with await asyncio.start_server(talk, address.hostname, address.port) as listener:
            self.port = listener.sockets[0].getsockname()[1]
            try:
                await listener.serve_forever()
            finally:
                self.ended.append("service")


@contextlib.contextmanager
def running(tmp_path: Path, *urls: str, **services: Any) -> Iterator[Node]:
    """A node with the groups "a" and "b" and these services."""
    plugins = Plugins()
    plugins.register(Serves(**services))
    name = f"memory://{tmp_path}"
    groups = {"a": Log(), "b": Log()}
    with Node(
        "n1", peers=["n1"], url=name, data_dir=tmp_path / "n1", groups=groups, bootstrap=True, plugins=plugins,
        serve=urls,
    ) as node:  # fmt: skip
        node.propose("first", timeout=PATIENCE_S).result()
        yield node


def service(node: Node, group: str | None = None) -> dict[str, Any]:
    """The row of the group's only service."""
    (row,) = node.status(group)["services"]
    return dict(row)


def is_open(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), PATIENCE_S).close()
    except ConnectionRefusedError:
        return False
    return True


def test_a_service_answers_over_tcp_for_its_group_and_ends_with_its_node(tmp_path: Path) -> None:
    echo = Echo()
    with running(tmp_path, "echo://127.0.0.1:0?group=b", echo=echo.serve) as node:
        wait_until(lambda: echo.port, "it listens")
        client = socket.create_connection(("127.0.0.1", echo.port), PATIENCE_S)
        with client, client.makefile("rw") as stream:
            for said, answer in (("x", ["x"]), ("y", ["x", "y"])):
                stream.write(f"{said}\n")
                stream.flush()
                assert stream.readline() == f"b {json.dumps(answer)}\n"
            assert service(node, "b") == {"url": "echo://127.0.0.1:0", "state": "running", "restarts": 0, "error": None}
            assert node.status("a")["services"] == []
            node.stop()  # While the client is connected.
            assert sorted(echo.ended) == ["connection", "service"]
            assert stream.read() == ""
        assert not is_open(echo.port)


@pytest.mark.slow
def test_failing_service_is_restarted_with_backoff_without_affecting_other_services(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    starts: list[float] = []
    echo = Echo()

    async def fails(node: Node, group: str, url: str) -> None:
        starts.append(time.monotonic())
        if len(starts) == 2:
            sys.exit(3)
        if len(starts) == 3:
            raise asyncio.CancelledError
        if len(starts) == 4:
            async with asyncio.TaskGroup() as group:
                group.create_task(asyncio.to_thread(int, "x"))
        if len(starts) == 1:
            raise ValueError("no luck")
        await asyncio.Event().wait()

    with running(tmp_path, "fails://x", "echo://127.0.0.1:0?group=b", fails=fails, echo=echo.serve) as node:
        wait_until(lambda: service(node)["restarts"] == 4 and service(node)["state"] == "running", "it goes on")
        assert service(node)["error"] == "ValueError: invalid literal for int() with base 10: 'x'"
        assert service(node, "b")["restarts"] == 0
    pauses = [later - earlier for earlier, later in pairwise(starts)]
    assert all(pause >= least for pause, least in zip(pauses, (0.1, 0.2, 0.4, 0.8), strict=True)), pauses
    said = [record.getMessage() for record in caplog.records if "is restarting" in record.getMessage()]
    errors = ("ValueError: no luck", "SystemExit: 3", "CancelledError", "ValueError: invalid literal for int() with")
    assert len(said) == 4
    assert all(each.startswith(f"service fails://x is restarting: {e}") for each, e in zip(said, errors, strict=True))


def test_sys_exit_in_a_service_task_stops_no_other_service(tmp_path: Path) -> None:
    echo, exited = Echo(), threading.Event()

    async def exits(node: Node, group: str, url: str) -> None:
        async def leave() -> None:
            exited.set()
            sys.exit(3)

        await asyncio.gather(leave(), asyncio.Event().wait())

    with running(tmp_path, "exits://x", "echo://127.0.0.1:0?group=b", exits=exits, echo=echo.serve) as node:
        assert exited.wait(PATIENCE_S)
        wait_until(lambda: service(node)["error"] == "SystemExit: 3", "it is noticed")
        wait_until(lambda: echo.port, "the other one listens")
        with socket.create_connection(("127.0.0.1", echo.port), PATIENCE_S) as client:
            client.sendall(b"x\n")
            assert client.recv(100) == b'b ["x"]\n'


@pytest.mark.slow
def test_service_that_blocks_its_event_loop_is_reported_and_blocks_no_proposal(tmp_path: Path) -> None:
    blocks, released = threading.Event(), threading.Event()

    async def block(node: Node, group: str, url: str) -> None:
        blocks.set()
        released.wait()
        await asyncio.Event().wait()

    with running(tmp_path, "block://x", block=block) as node:
        try:
            assert blocks.wait(PATIENCE_S)
            proposals = 0

            def is_blocked() -> bool:
                nonlocal proposals
                proposals += 1
                node.propose(proposals, timeout=PATIENCE_S).result()
                return bool(service(node)["state"] == "blocked")

            wait_until(is_blocked, "status says so")
            assert proposals > 1
        finally:
            released.set()
        wait_until(lambda: service(node)["state"] == "running", "the loop goes on")


@pytest.mark.slow_cases
@pytest.mark.parametrize("blocks", [True, False], ids=["blocks its loop", "ignores its cancellation"])
def test_node_stop_waits_only_a_bounded_time_for_a_service_that_does_not_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, blocks: bool
) -> None:
    monkeypatch.setattr(node_module, "_FINISH_S", 0.2)
    runs, released = threading.Event(), threading.Event()

    async def stay(node: Node, group: str, url: str) -> None:
        runs.set()
        while not released.is_set():
            if blocks:
                released.wait()
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)

    threads = set(threading.enumerate())
    try:
        with running(tmp_path, "stay://x", stay=stay) as node:
            assert runs.wait(PATIENCE_S)
        with pytest.raises(Unavailable):
            node.propose(1)
        assert "a service is still running 0.2 s after it was cancelled" in caplog.text
    finally:
        released.set()
    wait_until(lambda: not set(threading.enumerate()) - threads, "its thread ends")


def test_example_service_in_the_docs_works(tmp_path: Path) -> None:
    text = PLUGIN_GUIDE
    examples = [each.split("```")[0] for each in text.split("```python\n")[1:]]
    plugins = Plugins()
    for name in ("raftplug_state_machines", "raftplug_services"):
        module = SimpleNamespace()
        exec(next(each for each in examples if f"def {name}(" in each), module.__dict__)  # noqa: S102
        plugins.register(module, name=name)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    def connect() -> socket.socket | None:
        with contextlib.suppress(ConnectionRefusedError):
            return socket.create_connection(("127.0.0.1", port), PATIENCE_S)
        return None

    node = Node(
        "n1", peers=["n1"], url=f"memory://{tmp_path}", data_dir=tmp_path / "n1", machine="counter", bootstrap=True,
        plugins=plugins, serve=[f"counter://127.0.0.1:{port}"],
    )  # fmt: skip
    with node, wait_until(connect, "it listens") as client:
        client.sendall(b"5\n")
        assert client.recv(100) == b"5\n"


def test_services_run_when_start_is_retried_after_a_transport_error(tmp_path: Path) -> None:
    class Late(Serves):
        is_there = False

        @hookimpl
        def raftplug_clusters(self) -> Any:
            return {"late": self.open}

        def open(self, url: str, **options: Any) -> Any:
            if not self.is_there:
                raise TransportError("not there yet")
            return open_memory(url, **options)

    echo, plugins = Echo(), Plugins()
    late = Late(echo=echo.serve)
    plugins.register(late)
    node = Node(
        "n1", peers=["n1"], url=f"late://{tmp_path}", data_dir=tmp_path / "n1", state_machine=Log(), bootstrap=True,
        plugins=plugins, serve=["echo://127.0.0.1:0"],
    )  # fmt: skip
    with pytest.raises(TransportError, match="not there yet"):
        node.start()
    late.is_there = True
    with node:
        wait_until(lambda: echo.port, "it listens")


def test_node_start_fails_if_the_service_thread_cannot_be_started(tmp_path: Path) -> None:
    threads = set(threading.enumerate())
    node = running(tmp_path, "echo://127.0.0.1:0", echo=Echo().serve)
    with no_threads(3) as wanted, pytest.raises(Unavailable, match="no thread could be started"), node:
        pass
    assert wanted[-1] == "raftplug-services-n1"
    wait_until(lambda: not set(threading.enumerate()) - threads, "the others end")


def test_a_forked_child_does_not_keep_the_port_of_its_parents_service(tmp_path: Path) -> None:
    echo = Echo()
    with running(tmp_path, "echo://127.0.0.1:0", echo=echo.serve) as node:
        wait_until(lambda: echo.port, "it listens")
        with socket.create_connection(("127.0.0.1", echo.port), PATIENCE_S) as client:
            client.sendall(b"x\n")
            assert client.recv(100) == b'a ["first", "x"]\n'
            reader, writer = os.pipe()
            has_begun, begins = os.pipe()
            child = os.fork()
            if not child:
                os.write(begins, b"x")
                os.read(reader, 1)
                os._exit(0)
            try:
                os.read(has_begun, 1)
                client.sendall(b"y\n")
                assert client.recv(100) == b'a ["first", "x", "y"]\n'
                node.stop()
                assert not is_open(echo.port)
                assert client.recv(100) == b""
            finally:
                os.write(writer, b"x")
                os.waitpid(child, 0)
                for each in (reader, writer, has_begun, begins):
                    os.close(each)


def test_a_service_can_stop_its_node(tmp_path: Path) -> None:
    ended: list[str] = []

    async def stop(node: Node, group: str, url: str) -> None:
        await node.propose("last")
        node.stop()
        ended.append("stopped")

    with running(tmp_path, "stop://x", stop=stop) as node:
        assert node.join(PATIENCE_S)
    assert ended == ["stopped"]


def test_a_node_that_fails_ends_its_services(tmp_path: Path) -> None:
    echo = Echo()
    with running(tmp_path, "echo://127.0.0.1:0", echo=echo.serve) as node:
        wait_until(lambda: echo.port, "it listens")
        (tmp_path / "n1").rename(tmp_path / "gone")
        assert node.join(PATIENCE_S)
        assert node.failure is not None
        wait_until(lambda: echo.ended == ["service"], "it is cancelled")


def test_status_and_log_hide_the_secrets_in_a_service_url(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)

    async def fails(node: Node, group: str, url: str) -> None:
        raise ValueError(f"b refuses hunter2 and geheim, as {url} says")

    url = "fails://user:hunter2@127.0.0.1:5?token=geheim&group=b"
    with running(tmp_path, url, fails=fails) as node:
        wait_until(lambda: service(node, "b")["error"], "it failed")
        row = service(node, "b")
    assert row["url"] == "fails://127.0.0.1:5"
    assert row["error"] == "ValueError: b refuses … and …, as fails://127.0.0.1:5 says"
    assert "hunter2" not in caplog.text
    assert "geheim" not in caplog.text


async def serve(node: Node, group: str, url: str) -> None: ...


def no_service(node: Node, group: str, url: str) -> None: ...


@pytest.mark.parametrize(
    ("urls", "text"),
    [
        (["ecco://x"], "no plugin provides a service 'ecco' (did you mean 'echo'?); installed: echo, other"),
        (["echo://x?group=c"], "names the group 'c', which this node does not host; it hosts: a, b"),
        (["echo://x?group=a&group=b"], "names the group 'a,b', which"),
        (["echo://x?group="], "names the group '', which"),
        (["echo://x", "echo://x"], "serve= has a duplicate URL"),
        ("echo://x", "serve= must be a list of URLs"),
        (["echo:hunter2"], "expected SCHEME://HOST:PORT"),
        (["hunter2"], "invalid serve= URL"),
        ([""], "invalid serve= URL"),
        ([None], "invalid serve= URL"),
        (["echo://[hunter2"], "invalid serve= URL"),
        (["echo://:hun/ter2@x"], "percent-encode it (@ is %40"),
    ],
)
def test_invalid_serve_url_is_refused_before_anything_starts(tmp_path: Path, urls: Any, text: str) -> None:
    plugins = Plugins()
    plugins.register(Serves(echo=serve, other=serve))
    with threads_started() as started, pytest.raises(InvalidArgument) as caught:
        Node(
            "n1", peers=["n1"], url="memory://x", data_dir=tmp_path / "n1", groups={"a": Log(), "b": Log()},
            bootstrap=True, plugins=plugins, serve=urls,
        )  # fmt: skip
    assert text in str(caught.value)
    assert "ter2" not in str(caught.value)
    assert not started
    assert not (tmp_path / "n1").exists()


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({"echo": no_service}, "the echo:// service must be an async function"),
        ({"echo": 5}, "the echo:// service must be an async function: 5 is not"),
        ({"Echo": serve}, "'Echo' is not a valid name for a service"),
        ([serve], "expected a dict of names and factories"),
    ],
)
def test_invalid_result_of_the_services_hook_affects_only_that_plugin(given: Any, text: str) -> None:
    plugins, broken = Plugins(), Serves()
    broken.services = given
    plugins.register(broken, name="broken")
    plugins.register(Serves(sound=serve), name="sound")
    assert plugins.service("sound") is serve
    (problem,) = plugins.problems()
    assert problem.startswith("plugin broken: raftplug_services: ")
    assert text in problem


def test_service_scheme_provided_by_two_plugins_is_an_error_that_names_both() -> None:
    plugins = Plugins()
    plugins.register(Serves(echo=serve), name="red")
    plugins.register(Serves(echo=serve), name="blue")
    with pytest.raises(
        InvalidArgument, match=r"service 'echo' is provided by plugin \w+ and plugin \w+: uninstall one"
    ):
        plugins.service("echo")
    rows = {row["name"]: row for row in plugins.listing()}
    assert rows["red"]["services"] == rows["blue"]["services"] == ["echo"]
    assert "plugin blue" in rows["red"]["errors"][0]


# -- the command line ----------------------------------------------------------------------------------------------

PLUGIN = """
import asyncio
from pathlib import Path
from urllib.parse import urlsplit

import raftplug

async def serve(node, group, url):
    async def talk(reader, writer):
        writer.write(repr(await node.propose({"op": "append", "key": "k", "value": "x"}, group=group)).encode())
        writer.close()

    async with await asyncio.start_server(talk, "127.0.0.1", 0) as listener:
        Path(urlsplit(url).path).write_text(str(listener.sockets[0].getsockname()[1]))
        await listener.serve_forever()

@raftplug.hookimpl
def raftplug_services():
    return {"appends": serve}
"""


@pytest.mark.process
@pytest.mark.slow
def test_node_command_runs_serve_urls_and_status_shows_them(server: EmbeddedServer, tmp_path: Path) -> None:
    path = installed(tmp_path, "appends", PLUGIN)
    where = ("--redis", server.url, "--group", "g")
    options = ("--id", "n1", "--peers", "n1", "--machine", "kv", "--data-dir", str(tmp_path / "n1"), "--bootstrap")
    for url, words in {
        "apends://x": ("no plugin provides a service 'apends'", "installed: appends"),
        "appends": ("invalid --serve URL",),
    }.items():
        refused(raftplug("node", *options, *where, "--serve", url, PYTHONPATH=path), 2, *words)
        assert not (tmp_path / "n1").exists()
    port = tmp_path / "port"
    serves = ("--serve", f"appends://{port}?group=g", "--serve", f"appends://{tmp_path}/missing/port")
    node = Running(tmp_path / "log", "node", *options, *where, *serves, PYTHONPATH=path)
    try:
        node.wait_for_line("missing/port is restarting: FileNotFoundError")
        number = int(wait_until(lambda: port.exists() and port.read_text(), "it listens"))
        with socket.create_connection(("127.0.0.1", number), PATIENCE_S) as client:
            assert client.recv(100) == b"'x'"
        text = succeeded(invoke("status", *where)).stdout
        at = [line.split() for line in text.splitlines()].index(["NODE", "URL", "STATE", "RESTARTS", "ERROR"])
        sound, broken = text.splitlines()[at + 1 : at + 3]
        assert sound.split() == ["n1", f"appends://{port}", "running", "0", "-"]
        assert f"n1    appends://{tmp_path}/missing/port  re" in broken
        with Client(server.url, "g") as client:
            (row,) = client.status()["nodes"]
        assert row["services"][0] == {"url": f"appends://{port}", "state": "running", "restarts": 0, "error": None}
    finally:
        assert node.end(15) == 0
    assert "Traceback" not in node.stderr()


@pytest.mark.slow
def test_service_attaches_to_the_first_group_whose_state_machine_it_supports(tmp_path):
    class Jobs(Log):
        pass

    async def serve(node, group, url):
        await asyncio.Event().wait()

    def node(groups, url="jobs://127.0.0.1:0"):
        options = {"peers": ["n1"], "url": "memory://finding", "bootstrap": True, "plugins": plugins}
        return Node("n1", data_dir=tmp_path / "-".join(groups), groups=groups, serve=[url], **options)

    serve.machines = ("jobs", Jobs)
    plugins = Plugins()
    plugins.register(Serves(jobs=serve))
    plugins.register(SimpleNamespace(raftplug_state_machines=hookimpl(lambda: {"jobs": lambda options: Log()})))
    for name, machine in {"named": "jobs", "object": Jobs(), "factory": lambda options: Jobs()}.items():
        with node({"log": Log(), name: machine}) as running:
            assert running.status(name)["services"] and not running.status("log")["services"]
    with pytest.raises(InvalidArgument, match="needs a group with the state machine jobs or Jobs"):
        node({"log": Log()})
    with node({"log": Log()}, "jobs://127.0.0.1:0?group=log") as running:
        assert running.status()["services"]
