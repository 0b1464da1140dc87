"""A model of the Redis transport on a virtual clock, in which a host's link to the server can be cut.

The `memory://` transport shows every record at once, and cannot fail.  Redis differs in ways that matter to the rules
for conflicting clusters, and the model reproduces those:

- A process answers `directory` from the records that it has cached, and refreshes them at most every half second.
- Records that a process knows survive a flush of the server, and a cut of its link.
- While its link is cut, a process reports `redis_unreachable`.  Afterwards it writes its last record again.
- Two processes with the same address both receive its frames.
"""

from __future__ import annotations

from raftplug.base.ids import NO_CLUSTER
from raftplug.errors import TransportError
from raftplug.problems import Problem
from raftplug.transport.memory import MemoryCluster, MemoryHub

_READ_EVERY_S = 0.5
_ROUND_TRIP_S = 0.001
_UNREACHABLE = "the link to the server is cut"


class Server:
    """The data that a Redis server holds under one prefix."""

    def __init__(self, clock) -> None:
        self.hub = MemoryHub()
        self.hub.clock = clock
        self.connections: list[Connection] = []
        self.records: dict[tuple, dict | None] = {}  # By cluster and id; None if the record was withdrawn.

    def flush(self) -> None:
        self.records.clear()


class Link:
    """The network between one host and all servers."""

    def __init__(self) -> None:
        self.is_cut = False
        self.connections: list[Connection] = []

    def cut(self) -> None:
        self.is_cut = True

    def mend(self) -> None:
        if self.is_cut:
            self.is_cut = False
            for connection in self.connections:
                connection.reconnect()


class Connection(MemoryCluster):
    """The transport of one node or client."""

    def __init__(self, server: Server, link: Link, own_id, cluster: bytes = NO_CLUSTER) -> None:
        super().__init__(server.hub, own_id, cluster)
        self._server = server
        self._link = link
        self._now = server.hub.clock.monotonic
        self._record = None
        self._known = {}
        self._has_read = False  # Since the connection was made.
        self._asked_at = -_READ_EVERY_S
        self._reply = None  # The server's records, while the reply is in flight.
        server.connections.append(self)
        link.connections.append(self)

    def reconnect(self) -> None:
        self._has_read = False
        self._reply = None
        if self._record is not None:
            self.announce(self._record)
        self.wake()

    def is_announced(self) -> bool:
        """Return whether the process is connected, and the server has its record."""
        return not self._link.is_cut and self._record is not None and self._record in self._server.records.values()

    def send_message(self, to_id, message) -> None:
        if self._link.is_cut:
            return
        address = self._address_of(to_id)
        for target in self._server.connections:
            if target._address == address and not target._link.is_cut:
                target._inbox.append(bytes(message))
                target.wake()

    def wait(self, timeout_s) -> None:
        self._take_reply()
        super().wait(timeout_s if self._reply is None else min(timeout_s, 2 * _ROUND_TRIP_S))

    def announce(self, record) -> None:
        self._record = dict(record)
        self._write(self._record)

    def directory(self):
        self._take_reply()
        if not self._link.is_cut and self._now() >= self._asked_at + _READ_EVERY_S:
            self._asked_at = self._now()
            self._reply = dict(self._server.records)
        return [dict(record) for record in self._known.values() if record is not None]

    def directory_is_complete(self) -> bool:
        self._take_reply()
        return self._has_read

    def problems(self):
        return [Problem("redis_unreachable", _UNREACHABLE)] if self._link.is_cut else []

    def examine_server(self):
        if self._link.is_cut:
            error = TransportError(_UNREACHABLE)
            error.may_pass = True
            raise error

    def close(self) -> None:
        if self in self._link.connections:
            if self._record is not None:
                self._write(None)
            self._server.connections.remove(self)
            self._link.connections.remove(self)

    def _write(self, record) -> None:
        if not self._link.is_cut:
            self._server.records[self._record.get("cluster"), self._record.get("id")] = record

    def _take_reply(self) -> None:
        if self._reply is not None and self._now() >= self._asked_at + _ROUND_TRIP_S:
            self._known.update(self._reply)
            self._reply = None
            self._has_read = True
