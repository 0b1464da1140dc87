"""`NodeProcesses`: a cluster whose nodes are `raftplug node` processes, for tests and benchmarks."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Final, Self

from raftplug.arguments import refuse_one_value
from raftplug.client.client import Client
from raftplug.errors import InvalidArgument
from raftplug.runtime.launcher import Launcher, Stop
from raftplug.testing._descriptions import describe_status, with_replicas
from raftplug.transport.embedded_server import EmbeddedServer

_TIMEOUT_S: Final = 60.0
_DYING_S: Final = 5.0  # How long a restart waits for a process that was just signalled to exit.
_TIME_AND_LEVEL: Final = re.compile(r"^\S+Z (DEBUG|INFO|WARNING|ERROR) ", re.MULTILINE)


class Process:
    """Starts `raftplug ARGUMENTS` as a subprocess and writes its output to files.

    Args:
        directory: where the output files are created; several processes may share it.
        arguments: the raftplug command and its options.
        stdin, process_group: as for `subprocess.Popen`.
        program: the command line to run in place of `raftplug`, such as
            `["strace", "/old/bin/python", "-m", "raftplug"]`; by default this interpreter's raftplug.
        environment: additional environment variables.

    Attributes:
        process (subprocess.Popen): the subprocess.
    """

    def __init__(
        self,
        directory: Path,
        *arguments: str,
        stdin: Any = subprocess.DEVNULL,
        program: Sequence[str] | None = None,
        process_group: int | None = None,
        **environment: str,
    ) -> None:
        directory.mkdir(exist_ok=True, parents=True)
        number = len(list(directory.iterdir()))
        self._out, self._err = directory / f"{number}.out", directory / f"{number}.err"
        command = [*(program or (sys.executable, "-m", "raftplug")), *arguments]
        env = {**os.environ, "PYTHONWARNINGS": "default", **environment}
        with self._out.open("wb") as out, self._err.open("wb") as err:
            self.process = subprocess.Popen(
                command, stdin=stdin, stdout=out, stderr=err, env=env, process_group=process_group
            )

    def stdout(self) -> str:
        """Return what the process has written to its standard output so far."""
        return self._out.read_text()

    def stderr(self) -> str:
        """Return what the process has written to its standard error so far; for a node, its log."""
        return self._err.read_text()

    def wait_for_line(self, pattern: str) -> str:
        """Wait for a line on standard error that matches a regular expression, and return it.

        The timestamp and log level are removed from each line before matching.

        Raises:
            AssertionError: the process exited without printing such a line, or a minute passed.
        """
        until = time.monotonic() + _TIMEOUT_S
        while True:
            code, text = self.process.poll(), self.stderr()
            for line in _TIME_AND_LEVEL.sub("", text).splitlines():
                if re.search(pattern, line):
                    return line
            if code is not None or time.monotonic() > until:
                state = "still runs" if code is None else f"ended with {code}"
                raise AssertionError(f"no line matches {pattern!r}, and the process {state}:\n{text}")
            time.sleep(0.01)

    def end(self, number: int = 9) -> int:
        """Send a signal, by default SIGKILL, if the process is still running.  Then `wait` and return the exit code."""
        self.process.send_signal(number)
        return self.wait()

    def wait(self) -> int:
        """Wait up to a minute for the process to exit, and return its exit code."""
        return self.process.wait(_TIMEOUT_S)


class NodeProcesses(contextlib.ExitStack):
    """A cluster with one process per node.  Entering the `with` block waits for a leader; leaving it kills the nodes.

    ::

        with NodeProcesses("kv") as cluster:
            cluster.kill(leader := cluster.leader())
            KV(cluster.client).put(b"a", b"1")
            cluster.start(leader)

    This is a `contextlib.ExitStack`, so you can register other resources to be closed with it.  The nodes also exit if
    this process is killed.

    Args:
        machine: the name of an installed state machine.
        ids: the ids of the initial voters.  If empty, the block begins without any nodes.
        url: the transport's URL; by default an `EmbeddedServer` is started.
        directory: holds the data directories and logs; by default a temporary directory that is removed on exit.
        group: the group's name.
        prefix: the prefix of every Redis key.
        options: a function that takes a node id and returns extra options for `raftplug node`, such as `--serve`.  It
            is called each time a node starts.
        node_url: a function that takes a node id and returns that node's URL.  Use it if the nodes' URLs differ from
            the clients' `url`, as with `tcp://`.

    Attributes:
        nodes: by id, the latest `Process` of each node that was started and not killed.
        url (str): the URL that was given, or the default chosen on entering the block.
        directory (Path): the directory that was given, or the default chosen on entering the block.
        server: the `EmbeddedServer`, if no `url` was given.
    """

    server: EmbeddedServer

    def __init__(
        self,
        machine: str,
        ids: Sequence[str] = ("n1", "n2", "n3"),
        *,
        url: str | None = None,
        directory: Path | None = None,
        group: str = "default",
        prefix: str = "raftplug",
        options: Callable[[str], Sequence[str]] = lambda id: (),
        node_url: Callable[[str], str] | None = None,
    ) -> None:
        super().__init__()
        if not isinstance(machine, str):
            raise InvalidArgument(f"machine must be the name of an installed state machine, not {machine!r}")
        self.nodes: dict[str, Process] = {}
        self.url, self.directory = url or "", directory or Path()
        refuse_one_value(ids, "ids= of NodeProcesses")
        self._ids = tuple(ids)
        self._machine, self._group, self._prefix, self._options = machine, group, prefix, options
        self._is_temporary = directory is None
        self._node_url = node_url or (lambda id: self.url)
        self._started: dict[str, list[Process]] = {}
        self._launcher: Launcher | None = None

    def __enter__(self) -> Self:
        try:
            if self._is_temporary:
                self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="raftplug-")))
            if not self.url:
                self.server = self.enter_context(EmbeddedServer())
                self.url = self.server.url
            for id in self._ids:
                self.start(id, "--bootstrap", "--peers", ",".join(self._ids))
            self.wait_for(*self._ids)
            if self._ids:
                self.client.members(_TIMEOUT_S)
        except BaseException:
            self.close()
            raise
        return self

    @cached_property
    def client(self) -> Client:
        """A client in this process, connected to the group."""
        self._require_places()
        return self.enter_context(Client(self.url, self._group, prefix=self._prefix))

    def start(self, id: str, *options: str, program: Sequence[str] | None = None, **environment: str) -> Process:
        """Start or restart a node, without waiting for it.

        Args:
            id: the node's id, which is also the name of its data directory.
            options: extra options for `raftplug node`, such as `--auto-join` for a new node.
            program: as for `Process`: another interpreter, or a command that wraps the node.
            environment: additional environment variables.
        """
        words = ["node", "--id", id, "--machine", self._machine, "--data-dir", str(self.directory / id)]
        words += ["--url", self._node_url(id), "--group", self._group, "--prefix", self._prefix]
        return self.launch(id, *words, *self._options(id), *options, program=program, **environment)

    def launch(self, id: str, *arguments: str, **keywords: Any) -> Process:
        """Like `start`, but with a custom command line, for example to use a configuration file or an earlier release.

        Args:
            id: the name of the process in `nodes`.
            arguments: all arguments of `raftplug`, beginning with the command.
            keywords: `stdin`, `program` and environment variables, as for `Process`.
        """
        self._require_places()
        if id in self.nodes:
            try:
                self.nodes[id].process.wait(_DYING_S)
            except subprocess.TimeoutExpired:
                raise InvalidArgument(f"{id} is already running: kill it first, or use restart") from None
        if self._launcher is None:
            self._launcher = self.enter_context(contextlib.closing(Launcher(Stop.KILL)))
            self.callback(setattr, self, "_launcher", None)
        process = Process(self.directory / f"{id}.log", *arguments, process_group=self._launcher.guard(), **keywords)
        self.nodes[id] = process
        self.callback(process.end)
        self._started.setdefault(id, []).append(process)
        return process

    def restart(self, id: str) -> None:
        """Restart a node from its data directory, and wait until it has started.  If it is running, kill it first."""
        if id not in self._started:
            raise KeyError(f"no node {id!r} was started; the nodes are {list(self._started)}")
        if id in self.nodes:
            self.nodes.pop(id).end()
        self.start(id)
        self.wait_for(id)

    def log(self, id: str) -> str:
        """Return a node's log output from all of its runs.  This works even after the node was killed."""
        return "".join(process.stderr() for process in self._started[id])

    def wait_for(self, *ids: str) -> None:
        """Wait until these nodes have started.  If one fails to start, raise AssertionError with its log."""
        for id in ids:
            self._node(id).wait_for_line(rf"^{re.escape(id)}: node of ")

    def kill(self, *ids: str) -> None:
        """Kill nodes with SIGKILL, keeping their data directories.  Raise AssertionError if one had already exited."""
        for each in [self._node(id) for id in ids]:
            each.process.kill()
        for id, process in [(id, self.nodes.pop(id)) for id in ids]:
            if (code := process.end()) != -signal.SIGKILL:
                raise AssertionError(f"{id} had ended with {code}:\n{process.stderr()}")

    def pause(self, *ids: str) -> None:
        """Suspend nodes with SIGSTOP, and wait until they are stopped."""
        for id in ids:
            self._node(id).process.send_signal(signal.SIGSTOP)
        for id in ids:
            os.waitpid(self.nodes[id].process.pid, os.WUNTRACED)

    def resume(self, *ids: str) -> None:
        """Continue suspended nodes with SIGCONT."""
        for id in ids:
            self._node(id).process.send_signal(signal.SIGCONT)

    @contextlib.contextmanager
    def paused(self, *ids: str) -> Iterator[None]:
        """Suspend nodes for the duration of a `with` block."""
        self.pause(*ids)
        try:
            yield
        finally:
            self.resume(*(id for id in ids if id in self.nodes))

    def leader(self) -> str:
        """Wait up to a minute until one of `nodes` is the leader, and return its id, or raise AssertionError."""
        until = time.monotonic() + _TIMEOUT_S
        while (leader := str((status := self.client.status())["leader"])) not in self.nodes:
            if time.monotonic() > until:
                raise AssertionError(with_replicas("no leader was elected within a minute", describe_status(status)))
            time.sleep(0.02)
        return leader

    def _node(self, id: str) -> Process:
        if id not in self.nodes:
            raise KeyError(f"node {id!r} is not running; the running nodes are {list(self.nodes)}")
        return self.nodes[id]

    def _require_places(self) -> None:
        if not self.url or (self._is_temporary and self.directory == Path()):
            raise InvalidArgument("the cluster is not open: use it in a `with` block")
