"""Runs real `raftplug` processes, either to completion or in the background until the test kills them by pid."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import pytest
from click.testing import CliRunner

from raftplug import Client
from raftplug.cli import main
from raftplug.testing import NodeProcesses, Process
from raftplug.transport.embedded_server import EmbeddedServer
from support.environment import BUFFERED
from support.notices import NO_TIMED_NOTICES
from support.waiting import wait_until

PATIENCE_S = 60.0
PEERS = ("n1", "n2", "n3")


_OFFLINE = """
import socket, sys
def unreachable(*_, **__):
    print("the network was used", file=sys.stderr)
    raise OSError("offline")
socket.getaddrinfo = socket.gethostbyname = socket.socket.connect = unreachable
"""
_MAIN = """
import runpy
runpy.run_module("raftplug", run_name="__main__", alter_sys=True)
"""


def program(*, offline: bool = False, timed_notices: bool = True) -> list[str]:
    """Return the command line that starts `raftplug`.

    Args:
        offline: name lookups and connections fail, with a line on stderr.
        timed_notices: if False, a slow host causes no additional output; see `support.notices`.
    """
    setup = (_OFFLINE if offline else "") + ("" if timed_notices else NO_TIMED_NOTICES)
    return [sys.executable, "-c", setup + _MAIN] if setup else [sys.executable, "-m", "raftplug"]


def raftplug(
    *arguments: str, stdin: str = "", offline: bool = False, timed_notices: bool = True, **environment: str
) -> subprocess.CompletedProcess[str]:
    """Run `raftplug` to completion.  `program` explains the options."""
    return subprocess.run(
        [*program(offline=offline, timed_notices=timed_notices), *arguments],
        input=stdin,
        capture_output=True,
        text=True,
        env=_environment(environment),
        check=False,
    )


def invoke(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run a command in this process, which saves the imports.  Not for `node`, which takes over signals and logging."""
    result = CliRunner().invoke(main, arguments, env=environment, catch_exceptions=False)
    return subprocess.CompletedProcess(arguments, result.exit_code, result.stdout, result.stderr)


def story(core: SimpleNamespace, tell: Callable[..., None], *arguments: object) -> None:
    """Run a test module's function in a new process, which must exit with 0 and print no exception.

    Args:
        core: the core that the process uses.
        tell: the function.
        arguments: its arguments, which it receives as strings.
    """
    module = tell.__module__.rpartition(".")[2]
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", f"import sys, {module}; {module}.{tell.__name__}(*sys.argv[1:])"]
        + [str(each) for each in arguments],
        cwd=Path(tell.__code__.co_filename).parent,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "RAFTPLUG_CORE": core.name},
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert "Traceback" not in done.stderr and "Exception" not in done.stderr, done.stderr[-3000:]


def installed(directory: Path, name: str, source: str) -> str:
    """Install `source` as the plugin `name` in `directory`, and return the PYTHONPATH that finds it."""
    site = directory / "site"
    info = site / f"{name}_machine-1.0.dist-info"
    info.mkdir(parents=True)
    (site / f"{name}_machine.py").write_text(source)
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}-machine\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text(f"[raftplug]\n{name} = {name}_machine\n")
    return path_with(site)


def path_with(directory: Path) -> str:
    """Return this process's PYTHONPATH, with `directory` in front."""
    return os.pathsep.join([str(directory), *filter(None, [os.environ.get("PYTHONPATH")])])


LOG_LINE: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z (DEBUG|INFO|WARNING|ERROR) ")
"""The timestamp and level that begin each line of a node's log.  The node's id and the message follow."""


Running = Process


class Cluster:
    """Node processes of the group "g" (usually three) on one server, each with its own data directory."""

    def __init__(self, server: EmbeddedServer, directory: Path, prefix: str = "raftplug", machine: str = "kv") -> None:
        self.prefix = prefix
        self.server = server
        self.directory = directory
        self.processes = NodeProcesses(machine, (), url=server.url, directory=directory, group="g", prefix=prefix)
        self.nodes, self.kill = self.processes.nodes, self.processes.kill
        self.hold, self.held = self.processes.pause, self.processes.paused
        self.others: list[Running] = []

    @property
    def options(self) -> tuple[str, ...]:
        return ("--redis", self.server.url, "--group", "g", "--prefix", self.prefix)

    def start(
        self, *names: str, bootstrap: bool = False, join: bool = False, core: str = "auto", **environment: str
    ) -> None:
        """Start nodes, and wait until each is ready."""
        more = ("--peers", ",".join(PEERS), "--bootstrap") if bootstrap else ("--join",) if join else ()
        for name in names:
            self.processes.start(name, *more, *(() if core == "auto" else ("--core", core)), **environment)
        self.processes.wait_for(*names)

    def run(self, command: str, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        words = command.split()  # A command such as "members list" has two words before its options.
        words += [*self.options, *arguments]
        return raftplug(*words, stdin=stdin) if stdin or "-" in words or command == "node" else invoke(*words)

    def begin(self, command: str, *arguments: str, **more: Any) -> Running:
        running = Running(self.directory / "others", command, *self.options, *arguments, **more)
        self.others.append(running)
        return running

    def client(self) -> Client:
        """Return a new client in this process, which is faster than a command: that takes a second to start."""
        return Client(self.server.url, group="g", prefix=self.prefix)

    def propose(self, transition: Any) -> Any:
        with self.client() as client:
            return client.propose(transition, timeout=10)

    def read(self, key: str) -> Any:
        with self.client() as client:
            return client.read({"op": "get", "key": key}, timeout=10)

    def status(self) -> dict[str, Any]:
        with self.client() as client:
            return client.status(timeout=3)

    def leader(self) -> str:
        """Wait until a running node is the leader, and return its id."""

        def look() -> str | None:
            leader = self.status()["leader"]
            return leader if leader in self.nodes else None

        return str(wait_until(look, "a leader"))

    def end(self) -> None:
        for running in [*self.nodes.values(), *self.others]:
            running.end()
        self.processes.close()


def succeeded(done: subprocess.CompletedProcess[str]) -> subprocess.CompletedProcess[str]:
    assert done.returncode == 0, done.stderr
    return done


def refused(done: subprocess.CompletedProcess[str], code: int, *words: str) -> str:
    """Check that a command exited with `code` and one line on stderr that contains all `words`.  Return the line."""
    assert done.returncode == code, (done.returncode, done.stdout, done.stderr)
    lines = done.stderr.splitlines()
    assert len(lines) == 1, done.stderr
    assert "Traceback" not in lines[0]
    for word in words:
        assert word in lines[0], f"{word!r} is not in {lines[0]!r}"
    return lines[0]


@pytest.fixture
def server() -> Iterator[EmbeddedServer]:
    with EmbeddedServer() as server:
        yield server


@pytest.fixture
def cluster(server: EmbeddedServer, tmp_path: Path) -> Iterator[Cluster]:
    """A cluster without nodes.  The nodes that a test starts are killed when it ends."""
    cluster = Cluster(server, tmp_path)
    try:
        yield cluster
    finally:
        cluster.end()


def _environment(more: dict[str, str]) -> dict[str, str]:
    return {**os.environ, **BUFFERED, "PYTHONWARNINGS": "default", **more}
