"""Manages the demo's server, nodes and clients."""

from __future__ import annotations

import contextlib
import itertools
import os
import secrets
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from raftplug.base.ids import names_digest
from raftplug.base.settings import Settings
from raftplug.cli import output
from raftplug.cli.commands.demo.screen import Screen
from raftplug.cli.commands.demo.workload import Load, find_workload
from raftplug.cli.processes import LocalNodes
from raftplug.client.client import Client
from raftplug.core import Future
from raftplug.errors import RaftplugError, Unavailable
from raftplug.plugins import default
from raftplug.transport.cluster import with_defaults
from raftplug.transport.servers import transport_url
from raftplug.urls import REDIS_SCHEMES, scheme_of

if TYPE_CHECKING:
    from raftplug.transport.embedded_server import EmbeddedServer

NODES: Final = ("n1", "n2", "n3")
_GROUP: Final = "demo"
_CLIENTS: Final = 2  # One for the load, and one that asks for the status.
_START_S: Final = 30.0
RECOVER_S: Final = 30.0
_AGREE_S: Final = 60.0
_STOP_S: Final = 5.0
_TICK_S: Final = 0.02


class Stage:
    """Starts the demo's server, nodes and clients, and cleans them up afterwards.

    Args:
        urls: the URLs of the user's servers, if any.
        servers: how many servers to start if there are no `urls`; the first becomes the attribute `server`.
        core: the Raft core for the nodes; None leaves the choice to the environment.
        screen: shows the progress.
        pages: the URL at which each node serves its status page; {} for no pages.
    """

    def __init__(
        self, urls: Sequence[str], core: str | None, screen: Screen, pages: Mapping[str, str], servers: int = 1
    ) -> None:
        self.pages = pages
        self._said = 0
        self.server: EmbeddedServer | None = None
        self.server_name = ""
        self.load: Load | None = None
        self.servers = servers
        self._running = contextlib.ExitStack()
        self._urls = list(urls or ())
        self._embedded = not urls
        self._core = core
        self._screen = screen
        self._prefix = f"raftplug-demo-{secrets.token_hex(8)}"
        self._key = secrets.token_hex(32)
        self._clients: list[Client] = []
        self._nodes = LocalNodes("demo")
        self._killed: set[str] = set()
        self._status: dict[str, Any] = {}
        self._observer: threading.Thread | None = None
        self._closing = threading.Event()
        self._signal = 0

    def open(self) -> None:
        """Start everything, and wait until there is a leader and all nodes answer.

        Raises:
            TransportError: the server is not usable.
            UnknownMachine: the kv plugin is not installed.
            Unavailable: the nodes elected no leader in time.
        """
        self._workload = find_workload()
        if self._embedded:
            from raftplug.transport.embedded_server import EmbeddedServer

            started = [self._running.enter_context(EmbeddedServer()) for _ in range(self.servers)]
            self.server, self.server_name = started[0], started[0].version
            self._urls = [each.unix_url for each in started]  # A Unix socket costs less CPU than TCP.
        else:
            self.server_name = self._look_at_server()
        self.say(f"server: {self.server_name} at {' and '.join(map(_without_password, self._urls))}")
        self.say(f"starting three nodes: {', '.join(NODES)}")
        for node in NODES:
            self.run(node, "--bootstrap")
        for _ in range(_CLIENTS):
            client = Client(self._urls, _GROUP, prefix=self._prefix, key=self._key)
            self._clients.append(client)
        self._observer = threading.Thread(target=self._observe, daemon=True)
        self._observer.start()
        self.wait(self._complete, _START_S, "the three nodes did not elect a leader")
        self.say(f"{self._status['leader']} leads in term {self._status['term']}")

    def begin_load(self) -> Load:
        """Create the load generator.  From now on the stage watches it for errors, and stops it in `close`."""
        self.load = self._workload.make_load(self._clients[0], self._alive)
        return self.load

    def close(self) -> None:
        """Stop and remove everything.  Never raises; processes that do not stop in time are killed."""
        self._closing.set()
        if self.load is not None:
            self.load.stop()
        for client in self._clients:
            with contextlib.suppress(RaftplugError):
                client.close()
        self._nodes.close()
        if self._observer is not None:
            self._observer.join(_STOP_S)
        if self.load is not None:
            self.load.join(_STOP_S)
        if not self._embedded and self._nodes.started:
            self._remove_keys()
        self._running.close()
        self._screen.close()

    # ----------------------------------------------------------------- nodes

    def run(self, node: str, *more: str) -> None:
        """Start a node's process."""
        if self._closing.is_set():
            raise Unavailable("the demo has ended")
        environment = dict(os.environ)
        if self._core is not None:
            environment["RAFTPLUG_CORE"] = self._core
        # Pass the URL in the environment: it may hold a password, and any user can read a process's arguments.
        environment["RAFTPLUG_REDIS"] = " ".join(self._urls)
        environment["RAFTPLUG_CLUSTER_KEY"] = self._key
        arguments = {
            "--peers": ",".join(NODES),
            "--group": _GROUP,
            "--machine": "kv",
            "--prefix": self._prefix,
        }
        if node in self.pages:
            arguments["--serve"] = f"{self.pages[node]}?insecure=yes"  # The data is made up.
        words = [word for pair in arguments.items() for word in pair]
        self._nodes.start(node, [*words, *more], environment)
        self._killed.discard(node)

    def kill(self, node: str) -> None:
        """Kill a node with SIGKILL, and wait for it to exit."""
        self._killed.add(node)
        self._nodes.started[node].kill()
        self._nodes.started[node].wait()

    def _alive(self) -> list[str]:
        return [node for node in NODES if node not in self._killed]

    def leader(self) -> str:
        """Return the current leader, from a fresh status request."""
        found: list[str] = []

        def ask() -> bool:
            found[:] = [row["id"] for row in self._clients[0].status()["nodes"] if row["role"] == "leader"]
            return len(found) == 1

        self.wait(ask, RECOVER_S, "no leader was found")
        return found[0]

    def core_in_use(self) -> str:
        """The core that the nodes run, from their status."""
        return "+".join(sorted({str(row["core"]) for row in self._status["nodes"]}))

    def states(self, load: Load) -> dict[str, dict[str, Any]]:
        """Read every key on each node, after all nodes have applied the same index.

        Every key is first read through the group as well, and the history checks those responses.
        """
        self.wait(self._agreed, _AGREE_S, "the nodes did not apply the same index")

        def wait(future: Future[Any], complaint: str) -> None:
            self.wait(future.done, RECOVER_S, complaint)

        return self._workload.read_states(self._clients[0], load, NODES, RECOVER_S, wait)

    # --------------------------------------------------------------- waiting

    def say(self, text: str) -> None:
        """Show an event on the screen.  If status pages are served, also write it as a key, so it appears there."""
        self._screen.say(output.clean(text))
        if self.pages and self._clients:
            self._said += 1
            with contextlib.suppress(RaftplugError):
                self._clients[0].propose_async(self._workload.note(self._said, text), RECOVER_S)

    def end(self, signal_number: int) -> None:
        """Make the current and all later waits raise click's Exit, with the exit code for this signal."""
        self._signal = signal_number

    def pause(self, seconds: float) -> None:
        """Sleep for `seconds` while updating the progress display."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self._tick()

    def wait(self, condition: Callable[[], bool], limit_s: float, complaint: str) -> None:
        """Wait until `condition()` is true, while updating the progress display.

        Raises:
            Unavailable: the condition is still false after `limit_s` seconds (the message then starts with
                `complaint`), or a node or the load stopped unexpectedly.
        """
        deadline = time.monotonic() + limit_s
        while not condition():
            if time.monotonic() > deadline:
                raise Unavailable(f"{complaint} within {limit_s:.0f} s; {self._complaints()}")
            self._tick()

    def _tick(self) -> None:
        """Check that the nodes and the load run, show the progress, and wait 20 ms."""
        if self._signal:
            raise click.exceptions.Exit(128 + self._signal)
        if self.load is not None and self.load.error is not None:
            error = self.load.error
            raise Unavailable(f"the load stopped: {type(error).__name__}: {error}")
        for node, process in self._nodes.started.items():
            if process.poll() is not None and node not in self._killed:
                words = self._nodes.last_line(node)
                raise Unavailable(f"node {node} exited unexpectedly with code {process.returncode}: {words}")
        self._screen.show(self._status, self._killed, self.load)
        time.sleep(_TICK_S)

    def _observe(self) -> None:
        """Keep `_status` up to date.  Runs in its own thread, since `Client.status` waits for unresponsive nodes."""
        while not self._closing.wait(0.2):
            with contextlib.suppress(RaftplugError):
                # The request waits its full timeout for a dead node, so a long timeout would delay the display.
                self._status = self._clients[-1].status(timeout=0.5 if self._killed else 3.0)

    def _rows(self) -> list[dict[str, Any]]:
        return [row for row in self._status.get("nodes", []) if row["role"] is not None]

    def _complete(self) -> bool:
        return self._status.get("leader") is not None and len(self._rows()) == len(NODES)

    def _agreed(self) -> bool:
        """Whether all nodes have applied the leader's whole log."""
        indexes = {index for row in self._rows() for index in (row["last"], row["applied"])}
        return self._complete() and len(indexes) == 1

    def _complaints(self) -> str:
        """Summarize the problems that the nodes report, or else how many nodes respond, for an error message."""
        found = {problem for row in self._rows() for problem in row["problems"] or []}
        return "; ".join(sorted(found)) or f"{len(self._rows())} of {len(NODES)} nodes respond"

    # ------------------------------------------------------- a user's server

    def _look_at_server(self) -> str:
        """The version of the user's server.  Raises TransportError or InvalidArgument if it is not usable."""
        if not any(scheme_of(url) in REDIS_SCHEMES for url in self._urls) and all(map(scheme_of, self._urls)):
            # Only check that the transport opens.  It may have no server, so nothing responds until the nodes run.
            self._transport(self._urls[0], "~demo").close()
            return scheme_of(self._urls[0])
        cluster = self._transport(transport_url(self._urls, None, None) or "", "~demo")
        try:
            found = cluster.examine_server() or {}
        finally:
            cluster.close()
        for problem in found.get("problems", []):
            self.say(problem)
        return str(found.get("server") or self._urls[0].partition(":")[0])

    def _transport(self, url: str, own_id: str) -> Any:
        uuid = names_digest(_GROUP, NODES)
        return with_defaults(
            default().open_cluster(url, own_id=own_id, cluster=uuid, prefix=self._prefix, settings=Settings())
        )

    def _remove_keys(self) -> None:
        """Remove the keys that the killed nodes have left on the user's server.

        This opens and closes a transport under each node's id.  Closing the last one also removes the directory of
        discovery records.
        """
        for url, node in itertools.product(self._urls, NODES):
            with contextlib.suppress(RaftplugError):
                cluster = self._transport(url, node)
                cluster.announce({"id": node, "cluster": names_digest(_GROUP, NODES).hex()})
                deadline = time.monotonic() + 2.0
                while time.monotonic() < deadline:
                    cluster.wait(0.05)
                    if any(record.get("id") == node for record in cluster.directory()):
                        break
                cluster.close()


def _without_password(url: str) -> str:
    scheme, separator, rest = url.partition("://")
    return f"{scheme}{separator}{rest.rpartition('@')[2]}"
