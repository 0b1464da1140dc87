"""The world of `operator_links.py`: hosts with a link to Redis, the clusters that they form, and their applications."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field

from operator_lives import SETTINGS
from raftplug import Client, Node
from raftplug.errors import RaftplugError, TransportError
from support.deployment import Deployment
from support.links import Connection, Link, Server

RETRY_S = 0.5
PATIENCE_S = 3


@dataclass(eq=False)
class Side:
    """One cluster: the first one, or a copy that was recovered or restored."""

    kind: str
    ids: tuple[str, ...]
    hosts: list[Host] = field(default_factory=list)
    inherited: set[int] = field(default_factory=set)  # The acknowledged writes that a copy was made with.
    written: set[int] = field(default_factory=set)  # Those that its own nodes have acknowledged.
    written_elsewhere: set[int] = field(default_factory=set)  # The subset written under another prefix, URL or name.
    past_refusals: list[str] = field(default_factory=list)

    def running(self) -> list[Host]:
        return [host for host in self.hosts if host.is_running()]

    def refused(self) -> list[Host]:
        return [host for host in self.hosts if host.refusal()]

    def refusals(self) -> list[str]:
        """Why its nodes have stopped or did not start, although their options were right."""
        return self.past_refusals + [f"{host.id}: {host.refusal()}" for host in self.refused() if host.is_home]


@dataclass(eq=False)
class Host:
    """A machine with one data directory."""

    id: str
    directory: str
    side: Side
    link: Link = field(default_factory=Link)
    node: Node | None = None
    start_error: RaftplugError | None = None
    is_home: bool = True  # Whether it was last started with the right prefix, URL and name.

    def is_running(self) -> bool:
        return self.node is not None and self.node.failure is None

    def refusal(self) -> BaseException | None:
        """Return the error that ended the node.  Transient errors do not count, since `raftplug node` retries."""
        error = self.start_error if self.node is None else self.node.failure
        return None if isinstance(error, TransportError) and error.may_pass else error


class Site:
    """Starts and stops the nodes of all sides.  While `is_busy`, an application on each host writes to its node."""

    def __init__(self, deployment: Deployment, name: str | None) -> None:
        self.d = deployment
        self.name = name
        self.is_busy = False
        self.hosts: list[Host] = []
        self._servers: dict[tuple[str, str], Server] = {}
        self._pending = []
        self._count = 0

    def server(self, url=None, prefix="raftplug") -> Server:
        place = (url or self.d.url, prefix)
        if place not in self._servers:
            self._servers[place] = Server(self.d.clock)
        return self._servers[place]

    def add_host(self, side: Side, id: str) -> Host:
        """Give a side a host with an empty data directory."""
        host = Host(id, f"{id}-on-host-{len(self.hosts)}", side)
        self.hosts.append(host)
        side.hosts.append(host)
        return host

    def start(self, host: Host, take_over=False, **changes) -> None:
        """Start the node, or restart it.  `changes` are those of `url`, `prefix` and `cluster`."""
        self.stop(host)
        host.is_home = not changes
        server = self.server(changes.get("url"), changes.get("prefix", "raftplug"))
        options = {"peers": host.side.ids, "cluster": self.name, "take_over": take_over, **changes}
        try:
            host.node = self.d.launch(
                host.id, host.directory, lambda id, names: Connection(server, host.link, id, names), **options
            )
        except RaftplugError as error:
            host.start_error = error

    def stop(self, host: Host, kill=False) -> None:
        if host.refusal() and host.is_home:
            host.side.past_refusals.append(f"{host.id}: {host.refusal()}")
        is_killed = kill and host.is_running()
        node, host.node = host.node, None
        host.start_error = None
        if is_killed:
            was_cut = host.link.is_cut
            host.link.cut()  # So it withdraws no record.
            node.is_killed = True
            node.stop()
            host.link.is_cut = was_cut
            self.d.mark_as_killed(host.directory)
        elif node is not None:
            node.stop()
        self.collect()

    def client(self) -> Client:
        """A new client, with the right URL and prefix."""
        id = f"~{self._next()}"
        return Client(cluster=Connection(self.server(), Link(), id), id=id, group="a", settings=SETTINGS)

    # -- applications --------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def applications(self):
        """Run them in a thread, so that they also write while the operator waits for a start."""
        is_over = self.d.clock.event()

        def keep_writing():
            while not is_over.wait(RETRY_S):
                if self.is_busy:
                    self.propose(self.hosts)

        thread = self.d.clock.start("applications", keep_writing)
        try:
            yield
        finally:
            is_over.set()
            thread.join()

    def propose(self, hosts) -> list:
        """Send a write to each of the nodes that run, and return the futures."""
        futures = []
        for host in filter(Host.is_running, hosts):
            value = self._next()
            with contextlib.suppress(RaftplugError):
                futures.append(host.node.propose(value, timeout=PATIENCE_S))
                self._pending.append((futures[-1], value, host.side, host.is_home))
        return futures

    def write(self, hosts) -> bool:
        """Return whether all of these nodes acknowledge a write."""
        errors = [future.exception() for future in self.propose(hosts)]
        self.collect()
        return errors == [None] * len(hosts)

    def collect(self) -> None:
        """Credit each side with the writes that it has acknowledged by now."""
        pending, self._pending = self._pending, []
        for future, value, side, is_home in pending:
            if not future.done():
                self._pending.append((future, value, side, is_home))
            elif future.exception() is None:
                side.written.add(value)
                if not is_home:
                    side.written_elsewhere.add(value)

    def _next(self) -> int:
        self._count += 1
        return self._count
