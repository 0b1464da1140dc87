"""Notices at once that the process of a node has ended, so that its groups need not wait for an election timeout.

Each node subscribes to a channel of its own, on which nothing is published.  When its process ends, the server drops
the subscription.  A peer is gone if PUBSUB NUMSUB counted its subscription before, and now misses it for longer than a
reconnect takes.  All these counts are taken over the connection that holds this node's subscription: if a restart of
the server ends all subscriptions, it ends the comparison too, and nobody is reported.

The server goes on counting a subscription that the network has dropped.  So a node has a ring of channels, each of its
subscriptions takes the next one, and peers watch the newest.

A Redis Cluster counts per server, so all nodes use the one that holds the directory.  A thread does the work, so that a
killed connection is replaced also while the *owner*, the thread that runs the transport, is busy.

All this is optional, since election timers still run.  So errors are only logged, and on a server that is near its
limit of clients the subscription gives way to the connections that nodes and clients require.
"""

from __future__ import annotations

import contextlib
import logging
import math
import random
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

import hiredis

from raftplug import system
from raftplug._base.ids import Id
from raftplug._util import forks, threads
from raftplug.errors import Unavailable
from raftplug.transport.redis.connection import Route
from raftplug.transport.redis.errors import ANSWER_S, NO_REDIS, Lost, reply_text
from raftplug.transport.redis.fake import Bridge
from raftplug.transport.redis.link import Link
from raftplug.transport.redis.wire import Wire, pack

_logger = logging.getLogger("raftplug")

_GRACE_S: Final = 0.025  # For a peer to replace a killed connection; longer if two connects take longer.
_SEARCHES_S: Final = (0.0, 0.1, 0.3, 1.0, 3.0, 10.0)  # Peers subscribe at different times, and old releases never.
_FIRST_REVIEW_S: Final = 1.0  # By then, required connections that were lost at the same time are back, or refused.
# How often all peers are counted, and the server's room is tested.  Load balancers drop connections that idle longer.
_REVIEW_S: Final = 60.0
_REFUSED_S: Final = 30.0  # Rights may be granted, or connections become free.
_RING: Final = 16  # Channels per node.
_SPARE: Final = 2  # Connections that must stay free: those of one more client.
_LIMIT: Final = reply_text("max number of clients")
_TURNED_AWAY: Final = (_LIMIT, "closed", "TLS failed")  # A full server may close before its reason can be read.
_JITTER: Final = random.SystemRandom()  # Nodes that test the room together would take it from each other.
_LONGEST_BACKOFF_S: Final = 60.0
_STABLE_S: Final = 0.1  # A connection that has lasted so long is replaced at once.


class _Unsupported(Lost):
    """The server, or the user's rights, do not allow it."""


class _Crowded(_Unsupported):
    """Required connections need the place of the subscription."""


class _Server(NamedTuple):
    """The server that the owner uses, and when the owner connected to it."""

    address: str
    opened_at: float


def _newest(channels: int) -> int:
    """Return the channel that a node has subscribed to last, given one bit for each subscribed one; -1 without any.

    Subscriptions go round the ring, so it is the one before the longest gap.
    """
    taken = [channel for channel in range(_RING) if channels >> channel & 1]

    def gap_after(channel: int) -> int:
        return min((other - channel - 1) % _RING for other in taken)

    return max(taken, key=gap_after, default=-1)


class Sightings:
    """Decides when to count the subscriptions of which peers, and who is gone.

    It lasts as long as one connection, and does no I/O.  Times are seconds.  A *search* counts all members several
    times, to learn which of them have a subscription at all.

    Args:
        grace_s: how long a subscription must stay absent before its peer is gone.
    """

    def __init__(self, grace_s: float) -> None:
        self._grace_s = grace_s
        self._seen: dict[Id, int] = {}  # The channels of each peer when it was last present.
        self._members: set[Id] = set()
        self._searches: list[float] = []  # When to count all members.
        self._absent: dict[Id, float] = {}  # When to count a missing peer again, to confirm that it is gone.

    def search(self, members: Iterable[Id], now: float) -> None:
        """Find out anew who is present: a peer may have restarted, perhaps without a subscription."""
        self._seen = {id: self._seen[id] for id in self._absent}
        self._members = set(members)
        self._searches = [now + delay_s for delay_s in _SEARCHES_S]

    def due(self) -> float:
        """Return when `wanted` names a peer."""
        searches = self._searches if self._members else []
        return min([math.inf, *self._absent.values(), *searches])

    def wanted(self, now: float) -> set[Id]:
        """Return the peers to count now, besides those that are late."""
        ids = {id for id, at in self._absent.items() if at <= now}
        if self._searches and self._searches[0] <= now:
            self._searches = [at for at in self._searches if at > now]
            ids |= self._members
        return ids

    def take(self, counts: Mapping[Id, int], asked_at: float, now: float) -> list[Id]:
        """Take the subscribed channels of peers, one bit each.  Returns the peers that are gone, each once."""
        gone = []
        for id, channels in counts.items():
            seen = self._seen.get(id, 0)
            # Subscriptions before the newest may be dead ones that the server still counts, so they prove nothing.
            superseded = seen & ~(1 << _newest(seen)) if seen else 0
            if channels & ~superseded:
                self._seen[id] = channels
                self._absent.pop(id, None)
            elif seen:
                confirm_at = self._absent.setdefault(id, now + self._grace_s)
                if confirm_at <= asked_at:  # A late reply to an earlier question does not confirm it.
                    del self._absent[id], self._seen[id]
                    gone.append(id)
        return gone


class Presence:
    """Holds a node's subscription, and checks those of its peers.  Only the transport's owner calls it.

    Args:
        route: opens connections.
        own_id: of this node.
        inbox_of: returns the key after which a node's channel is named.

    Attributes:
        report: called with the id of a peer that is gone, in another thread.
    """

    def __init__(self, route: Route, own_id: Id, inbox_of: Callable[[Id], bytes]) -> None:
        self.report: Callable[[Id], None] = lambda id: None
        self._route = route
        self._own_id = own_id
        self._inbox_of = inbox_of
        self._members: list[Id] = []  # Replaced, not changed: the thread compares it by identity.
        self._server: _Server | None = None  # A new value makes the thread connect again.
        self._late: deque[Id] = deque(maxlen=64)  # The peers to count next.
        self._wires: list[Wire] = []  # The last one is in use.
        self._wake: tuple[socket.socket, ...] = ()  # The thread polls the first; the owner writes to the second.
        self._thread: threading.Thread | None = None
        self._channel = 0  # Of the last subscription, as a bit.
        self._is_locked_out = False  # The server is too full for a connection of the owner.
        self._closed = False

    def set_members(self, ids: Iterable[Id]) -> None:
        """Watch these nodes."""
        self._members = list(ids)
        self._wake_thread()

    def follow(self, link: Link, problem: str) -> None:
        """Use the server of this link, and connect again whenever it has.  `problem` is why a connection is missing."""
        self._is_locked_out = _LIMIT in problem
        if self._is_locked_out and self._wires:
            self._wake_thread()
        if link.wire is None or not self._members or self._server == (link.address, link.opened_at):
            return
        self._server = _Server(link.address, link.opened_at)
        if self._thread is None:
            try:
                self._wake = self._wake or socket.socketpair()
                self._wake[1].setblocking(False)
                self._thread = threads.start("raftplug-presence", self._run)
            except (OSError, Unavailable):
                self._server = None
        self._wake_thread()

    def check(self, id: Id) -> None:
        """Count the subscription of a peer that is late."""
        if self._wires:
            self._late.append(id)
            self._wake_thread()

    def forked(self) -> None:
        """In a child: close its copies of the sockets, which would keep the subscription after the parent's end."""
        self._closed = True
        while self._wires:
            self._wires.pop().forked()
        self._close_wake()

    def close(self) -> None:
        """End the subscription and the thread."""
        self._closed = True
        self._wake_thread()
        if self._thread is None:
            self._close_wake()
        else:
            self._thread.join(0.1)  # One that is connecting ends later.

    def _wake_thread(self) -> None:
        if self._wake:
            with contextlib.suppress(OSError):  # It is full, or closed.
                self._wake[1].send(b"!")

    def _close_wake(self) -> None:
        for end in self._wake:
            end.close()

    # ------------------------------------------------------------------ the thread

    def _run(self) -> None:
        """Keep a subscription until `close`, with pauses after failures."""
        failures = 0
        is_crowded = False
        while not self._closed and (server := self._server) is not None:
            began = time.monotonic()
            former_wires = self._wires[:]
            try:
                if is_crowded:
                    # Come back only with a margin: peers take each further end of the subscription for a crash.
                    self._require_room(server.address, 2 * _SPARE)
                    is_crowded = False
                self._serve(server)
            except Exception as error:
                _logger.debug("%s: no quick failover: %s", self._own_id, error)
                now = time.monotonic()
                if isinstance(error, _Crowded) or _LIMIT in str(error):
                    is_crowded = True
                    self._disconnect(keep=0)
                elif self._wires and self._wires[-1] not in former_wires:
                    # Close only the connection that has failed: an earlier one may still show that this node lives.
                    self._wires.pop().close()
                    if now - began > _STABLE_S:
                        failures = 0
                self._pause(server, until=now + _pause_s(error, failures))
                failures += 1
            if self._server is not server:
                failures = 0
        self._disconnect(keep=0)
        self._close_wake()

    def _pause(self, server: _Server, until: float) -> None:
        """Wait until that time, or until the owner connects anew or closes."""
        while self._server is server and not self._closed and time.monotonic() < until:
            self._wait(None, until)

    def _serve(self, server: _Server) -> None:
        """Subscribe, and watch the peers until the owner has connected anew."""
        began = time.monotonic()
        wire, suffix = self._connect(server.address)
        own_channels = self._count(wire, suffix, ())[self._own_id]
        connect_s = time.monotonic() - began
        sightings = Sightings(max(_GRACE_S, 2 * connect_s))

        number = (_newest(own_channels | self._channel) + 1) % _RING
        wire.out += pack(b"SUBSCRIBE", self._ring(self._own_id, suffix)[number])  # Only an error would be a reply.
        self._count_peers(wire, suffix, number, ())  # Raises unless the subscription has taken effect.
        self._channel = 1 << number

        members = None
        review_at = began + _FIRST_REVIEW_S * _JITTER.uniform(1, 2)
        while self._server is server and not self._closed:
            if self._is_locked_out:
                raise _Crowded(_LIMIT)
            now = time.monotonic()
            if members is not self._members:
                members = self._members
                sightings.search(members, now)
            ids = sightings.wanted(now) | {self._late.popleft() for _ in range(len(self._late))}
            if ids:
                counts = self._count_peers(wire, suffix, number, ids)
                for id in sightings.take(counts, now, time.monotonic()):
                    self.report(id)
            elif now >= review_at:
                review_at = now + _REVIEW_S
                if now >= began + _REVIEW_S:
                    self._disconnect(keep=1)  # By now, all peers have moved to this server.
                self._require_room(server.address, _SPARE)
                self._late.extend(self._members)
            elif self._wait(wire, min(review_at, sightings.due())):
                raise Lost(NO_REDIS)  # No command is outstanding, so a reply means that the connection is unusable.

    def _require_room(self, address: str, connections: int) -> None:
        """Raise `_Crowded` if the server refuses so many more connections.  Asking it would need the right to INFO."""
        try:
            with contextlib.ExitStack() as stack:
                for _ in range(connections):
                    wire = Wire(self._route.connect(address))
                    stack.callback(wire.close)
                    self._call(wire, b"PING")
        except (Lost, OSError) as error:
            if isinstance(error, OSError) or any(part in str(error) for part in _TURNED_AWAY):
                raise _Crowded(str(error)) from None

    def _connect(self, address: str) -> tuple[Wire, bytes]:
        """Return a connection, and a part of the channels' names: Pub/Sub ignores database numbers."""
        children_before = forks.children
        connection = self._route.connect(address)
        wire = Wire(connection)
        self._wires.append(wire)
        self._disconnect(keep=2)  # The former one stays for a minute, for peers that move later.
        if isinstance(connection, Bridge):
            raise _Unsupported("all users of fakeredis end together")
        if children_before != forks.children:
            raise Lost("a child process may hold a copy of the socket")
        if str(getattr(connection, "protocol", 2)) != "3":  # In RESP2 a subscriber cannot count.
            self._call(wire, b"HELLO", b"3")
        return wire, b":%d" % int(getattr(connection, "db", 0) or 0)

    def _ring(self, id: Id, suffix: bytes) -> list[bytes]:
        """Return the names of a node's channels."""
        name = self._inbox_of(id) + suffix
        return [b"%b:%d" % (name, number) for number in range(_RING)]

    def _count(self, wire: Wire, suffix: bytes, ids: Iterable[Id]) -> dict[Id, int]:
        """Return the subscribed channels of this node and of others, one bit each."""
        rings = {id: self._ring(id, suffix) for id in (self._own_id, *ids)}
        reply = self._call(wire, b"PUBSUB", b"NUMSUB", *(name for ring in rings.values() for name in ring))
        try:
            found = reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True))
            return {id: sum(1 << at for at, name in enumerate(ring) if int(found[name])) for id, ring in rings.items()}
        except (TypeError, ValueError, KeyError):
            raise _Unsupported("unexpected reply format from the server") from None

    def _count_peers(self, wire: Wire, suffix: bytes, own_number: int, ids: Iterable[Id]) -> dict[Id, int]:
        """Return the subscribed channels of peers.  The count is trusted only if it includes this node's own."""
        counts = self._count(wire, suffix, ids)
        own_channels = counts.pop(self._own_id)
        if not own_channels & (1 << own_number):
            raise _Unsupported("a proxy counts at another server than it subscribes")
        return counts

    def _call(self, wire: Wire, *words: bytes) -> Any:
        """Send a command, and return its reply."""
        wire.out += pack(*words)
        until = time.monotonic() + ANSWER_S
        while not self._closed and time.monotonic() < until:
            for reply in self._wait(wire, until):
                if isinstance(reply, hiredis.ReplyError):
                    if reply_text(str(reply)) == _LIMIT:
                        raise _Crowded(_LIMIT)
                    code = str(reply).partition(" ")[0]
                    kind = _Unsupported if code in ("ERR", "NOPERM", "NOPROTO") else Lost
                    raise kind(f"the server said {code}")
                return reply
        raise Lost("the server does not answer")

    def _wait(self, wire: Wire | None, until: float) -> list[Any]:
        """Send, and wait for the server, the owner or a time.  Returns the replies."""
        poll = system.poll()
        poll.register(self._wake[0], system.POLLIN)
        if wire is not None:
            wire.flush()
            poll.register(wire.fd, system.POLLIN | (system.POLLOUT if wire.out else 0))
        timeout_s = min(max(0.0, until - time.monotonic()), _REVIEW_S)
        ready = dict(poll.poll(math.ceil(1000 * timeout_s)))
        if self._wake[0].fileno() in ready:
            self._wake[0].recv(4096)
        return wire.read() if wire is not None and wire.fd in ready else []

    def _disconnect(self, *, keep: int) -> None:
        """Close all connections but the newest `keep`."""
        while len(self._wires) > keep:
            self._wires.pop(0).close()


def _pause_s(error: Exception, failures: int) -> float:
    """Return how long to wait after an error that has followed so many others.  The first retry comes at once."""
    if isinstance(error, _Unsupported):
        return _REFUSED_S * _JITTER.uniform(0.8, 1)
    return min(0.1 * failures**3, _LONGEST_BACKOFF_S)
