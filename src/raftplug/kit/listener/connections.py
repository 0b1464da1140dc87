"""The connection budget that the services of a node share.

It is enforced in the socket's `accept`, so it works under any asyncio server and also counts unfinished TLS handshakes.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from raftplug import system
from raftplug.kit.listener.credentials import Right, Tokens
from raftplug.kit.listener.refusals import Refusals

BACKLOG: Final = 2048
_EXHAUSTED: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
_KEEPALIVE_S: Final = 60
_budgets: WeakKeyDictionary[asyncio.AbstractEventLoop, _Budget] = WeakKeyDictionary()  # One event loop per node.


class _Budget:
    """Tracks and limits the connections of a node.

    `new` holds the connections that have never been busy, and `idle` those that were busy earlier.  Both are ordered
    longest idle first.
    """

    def __init__(self) -> None:
        self.wanted = 0
        self.extra_files = 0
        self.open: set[Connection] = set()
        self.new: OrderedDict[Connection, None] = OrderedDict()
        self.idle: OrderedDict[Connection, None] = OrderedDict()

    def is_full(self, spare: int = 0) -> bool:
        used = len(self.open) - spare
        return used >= self.wanted or used + self.extra_files >= system.open_files() // 2

    def limit(self) -> str:
        """Describe the limit that has been reached, for a message."""
        if len(self.open) + 1 >= self.wanted:
            return f"the node allows {self.wanted:,} connections"
        return f"connections may use half of the {system.open_files():,} file descriptors (ulimit -n)"

    def make_room(self) -> bool:
        """Drop one connection that is not busy.  Returns False if all are busy.

        New connections may fill a quarter of the budget before they are dropped in preference to idle ones.  That lets
        them send a first request, but not displace all other connections.
        """
        candidates = self.new if not self.idle or len(self.new) > len(self.open) // 4 else self.idle
        if not candidates:
            return False
        connection = next(iter(candidates))
        connection.drop()
        connection._listening.refusals.add(f"idle connections are closed to make room: {self.limit()}")
        return True


class Connection(socket.socket):
    """An accepted socket.  Unless it is busy, it may be dropped to make room for a new one."""

    def __init__(self, accepted: socket.socket, ends: tuple[Any, Any], listening: Listening) -> None:
        super().__init__(accepted.family, accepted.type, socket.IPPROTO_TCP, accepted.detach())
        self._ends = ends
        self._listening = listening
        self._budget = listening.budget
        self._requests = self._extra_files = 0
        self._grants: set[tuple[str | bytes, Right]] = set()
        listening.connections[ends] = self
        self._budget.open.add(self)
        self._budget.new[self] = None

    def begin(self) -> None:
        """Mark the connection as busy, for an authorized request or other work that needs it open.  Calls nest."""
        self._requests += 1
        self._budget.new.pop(self, None)
        self._budget.idle.pop(self, None)

    def end(self) -> None:
        """Undo one `begin`."""
        self._requests -= 1
        if not self._requests and self in self._budget.open:
            self._grants.clear()
            self._budget.idle[self] = None

    def relies_on(self, token: str | bytes, right: Right) -> None:
        """Drop this connection if a reload revokes `right` from `token`.  Call this when a stream has begun."""
        self._grants.add((token, right))

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Call `begin` and `end` around a block."""
        self.begin()
        try:
            yield
        finally:
            self.end()

    @contextmanager
    def costing(self, files: int) -> Iterator[None]:
        """Charge the budget for `files` more file descriptors that this connection needs during a block.

        Raises ConnectionError if this connection has been dropped, possibly to make room for those descriptors.
        """
        budget = self._budget
        budget.extra_files += files
        self._extra_files = files
        try:
            while self in budget.open and budget.is_full(spare=1) and budget.make_room():
                pass
            if self not in budget.open:
                raise ConnectionAbortedError
            yield
        finally:
            self._release_files()

    def _release_files(self) -> None:
        self._budget.extra_files -= self._extra_files
        self._extra_files = 0

    def drop(self) -> None:
        """Disconnect the client.  The server reads end-of-file, and closes the socket."""
        self._release()
        with suppress(OSError):
            self.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Called by the asyncio transport that owns the socket."""
        self._release()
        super().close()

    def _release(self) -> None:
        self._release_files()
        self._budget.open.discard(self)
        self._budget.new.pop(self, None)
        self._budget.idle.pop(self, None)
        if self._listening.connections.get(self._ends) is self:
            del self._listening.connections[self._ends]


class Listening(socket.socket):
    """A listening socket that adds `share` connections to the budget of the running event loop."""

    def __init__(self, host: str, port: int, share: int) -> None:
        self.budget = _budgets.setdefault(asyncio.get_running_loop(), _Budget())
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__(fileno=socket.create_server((host, port), family=family, backlog=BACKLOG).detach())
        self.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if hasattr(socket, "TCP_KEEPIDLE"):
            self.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)
        self.connections: dict[tuple[Any, Any], Connection] = {}
        self.budget.wanted += share
        self._share = share
        self._must_yield = False
        self.refusals = Refusals(self.getsockname()[1])
        # Errors made by clients.  They are logged, but not reported as problems of the node.
        self.mistakes = Refusals(self.getsockname()[1])
        self.loop = asyncio.get_running_loop()

    def drop_all(self) -> None:
        """Drop every connection."""
        for connection in list(self.connections.values()):
            connection.drop()

    def drop_revoked(self, tokens: Tokens) -> None:
        """Drop each connection that has a stream whose token no longer grants the required right."""
        for connection in list(self.connections.values()):
            if any(tokens.right(token) < right for token, right in connection._grants):
                connection.drop()

    def accept(self) -> tuple[socket.socket, Any]:
        """Accept a connection if the budget allows it.

        Raises BlockingIOError or ConnectionAbortedError otherwise; asyncio treats both as "try again in the next
        iteration".
        """
        if self._must_yield:  # A dropped connection keeps its descriptor until the event loop has run.
            self._must_yield = False
            raise BlockingIOError
        try:
            accepted, peer = super().accept()
        except OSError as error:
            if error.errno in _EXHAUSTED:
                self.refusals.add(f"it accepts no connections: {error.strerror} (ulimit -n)")
                # Make the next call yield.  Otherwise, asyncio would log the error and schedule a retry once for
                # every slot in the backlog.
                self._must_yield = True
            raise
        self._must_yield = self.budget.is_full()
        if self._must_yield and not self.budget.make_room():
            self.refusals.add(f"it accepts no connections, since all are busy: {self.budget.limit()}")
            accepted.close()
            raise ConnectionAbortedError
        return Connection(accepted, (accepted.getsockname()[:2], peer[:2]), self), peer

    def close(self) -> None:
        """Stop listening, and drop all connections."""
        self.budget.wanted -= self._share
        self._share = 0
        self.drop_all()
        super().close()
