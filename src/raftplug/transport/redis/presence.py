"""Detects quickly that a node's process has ended, so that its groups need not wait for an election timeout.

Each node subscribes to a dedicated pub/sub channel, on which nothing is ever published.  When the process ends, the
server drops the subscription.  Peers *count* that channel's subscribers with PUBSUB NUMSUB.  A node is considered gone
if its subscription was seen earlier, and has now been missing for longer than a reconnect takes.  All counts use the
connection that holds this node's own subscription.  So if a server restart ends all subscriptions, the earlier counts
are discarded along with that connection, and no peer is reported.

The server keeps counting a subscription whose connection the network has dropped.  So each node has a ring of channels,
each new subscription uses the next channel, and peers watch the newest one.  A set of channels is stored as a bitmask.

Redis Cluster counts subscribers per server, so all nodes use the server that holds the directory.  The work runs in a
background thread, so that a killed connection is replaced even while the owner, the thread that runs the transport,
is busy.

All of this is optional, since election timers still run.  So errors are only logged, and if the server is near its
client limit, the subscription is dropped to make room for the connections that nodes and clients require.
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
from raftplug.base.ids import Id
from raftplug.errors import Unavailable
from raftplug.runtime import forks, threads
from raftplug.transport.redis.errors import NO_REDIS, Lost, reply_text
from raftplug.transport.redis.fake import Bridge
from raftplug.transport.redis.link import Link
from raftplug.transport.redis.routes import Route
from raftplug.transport.redis.stream_ids import fields_of
from raftplug.transport.redis.wire import Wire, pack

_logger = logging.getLogger("raftplug")

# The time that a peer gets to replace a killed connection.  Twice the time to connect is used if that is longer.
_GRACE_S: Final = 0.025
# After subscribing or a membership change, all members are checked at these delays.  Members subscribe at different
# times.
_SEARCHES_S: Final = (0.0, 0.1, 0.3, 1.0, 3.0, 10.0)
# A *review* checks the subscriptions of all peers, and tests whether the server has room for more connections.
_FIRST_REVIEW_S: Final = 1.0  # By then, required connections lost at the same time have reconnected or been refused.
_REVIEW_S: Final = 60.0  # Load balancers drop connections that idle for longer.
_REFUSED_S: Final = 30.0  # The delay after a refusal.  Permissions may be granted, or connections freed, later.
_RING_SIZE: Final = 16  # Channels per node.
_SPARE_CONNECTIONS: Final = 2  # Connection slots that must stay free on the server: enough for one more client.
_CLIENT_LIMIT: Final = reply_text("max number of clients")
_TURNED_AWAY: Final = (_CLIENT_LIMIT, "closed", "TLS failed")  # A full server may close before its reason can be read.
_JITTER: Final = random.SystemRandom()  # Nodes that test for free connections simultaneously would compete.
_FIRST_BACKOFF_S: Final = 0.1
_MAX_BACKOFF_S: Final = 60.0
_JOIN_S: Final = 0.1  # How long `close` waits for the thread.  A thread that is connecting exits later.
_MAX_TO_COUNT: Final = 64
_STABLE_S: Final = 0.1  # If a connection fails after lasting this long, it is replaced without a delay.


class _Unsupported(Lost):
    """The server, a proxy or the ACL does not allow SUBSCRIBE or PUBSUB NUMSUB."""


class _ServerFull(_Unsupported):
    """The server is near its client limit, so the subscription must be dropped in favor of required connections."""


class _Server(NamedTuple):
    """The server that the transport is using, and when the transport connected to it."""

    address: str
    opened_at: float


def _newest_channel(channels: int) -> int:
    """Return the number of the channel that a node subscribed to last, or -1 if it has no subscription.

    `channels` is a bitmask of the node's subscribed channels.  Successive subscriptions go around a ring of channels,
    so the newest is the one just before the longest gap.
    """
    taken = [channel for channel in range(_RING_SIZE) if channels >> channel & 1]

    def gap_after(channel: int) -> int:
        return min((other - channel - 1) % _RING_SIZE for other in taken)

    return max(taken, key=gap_after, default=-1)


class Sightings:
    """Tracks the peers' pub/sub subscriptions, and decides when to check which peer and which peers are gone.

    An instance lives as long as one connection, and does no I/O.  Times are in seconds.  A *search* checks all members
    several times, to learn which of them have a subscription at all.

    Args:
        grace_s: how long a subscription must stay missing before its peer is considered gone.
    """

    def __init__(self, grace_s: float) -> None:
        self._grace_s = grace_s
        self._last_seen: dict[Id, int] = {}  # Each peer's channel bitmask when it was last seen subscribed.
        self._members: set[Id] = set()
        self._searches: list[float] = []  # The times at which to check all members.
        self._confirm_at: dict[Id, float] = {}  # When to recheck a missing peer, to confirm that it is gone.

    def search(self, members: Iterable[Id], now: float) -> None:
        """Schedule several checks of all members, to find out again which of them have a subscription.

        Earlier sightings are discarded, because a peer may have restarted, possibly without subscribing.  Only peers
        that are already missing and awaiting confirmation are remembered.
        """
        self._last_seen = {id: self._last_seen[id] for id in self._confirm_at}
        self._members = set(members)
        self._searches = [now + delay_s for delay_s in _SEARCHES_S]

    def due(self) -> float:
        """Return when `wanted` will next return a peer."""
        searches = self._searches if self._members else []
        return min([math.inf, *self._confirm_at.values(), *searches])

    def wanted(self, now: float) -> set[Id]:
        """Return the peers whose scheduled check is due.  The caller adds the peers whose messages are overdue."""
        ids = {id for id, at in self._confirm_at.items() if at <= now}
        if self._searches and self._searches[0] <= now:
            self._searches = [at for at in self._searches if at > now]
            ids |= self._members
        return ids

    def take(self, counts: Mapping[Id, int], asked_at: float, now: float) -> list[Id]:
        """Record the result of a PUBSUB NUMSUB check.  Returns the peers that are gone; each is reported only once.

        Args:
            counts: for each peer that was checked, a bitmask of its subscribed channels.
            asked_at: when the command was sent.
            now: when the reply arrived.
        """
        gone = []
        for id, channels in counts.items():
            seen = self._last_seen.get(id, 0)
            # Ignore subscriptions older than the newest one seen: they may be dead but still counted by the server.
            superseded = seen & ~(1 << _newest_channel(seen)) if seen else 0
            if channels & ~superseded:
                self._last_seen[id] = channels
                self._confirm_at.pop(id, None)
            elif seen:
                confirm_at = self._confirm_at.setdefault(id, now + self._grace_s)
                if confirm_at <= asked_at:  # Only a check that was sent after the grace period confirms it.
                    del self._confirm_at[id]
                    del self._last_seen[id]
                    gone.append(id)
        return gone


class Presence:
    """Holds a pub/sub subscription that shows this node is alive, and checks the subscriptions of its peers.

    Only the thread that runs the transport calls the public methods.  A background thread does the I/O.

    Args:
        route: opens connections.
        own_id: this node's id.
        inbox_of: returns a node's inbox key, from which its channel names are derived.

    Attributes:
        report: called from the background thread with the id of a peer that is gone.
    """

    def __init__(self, route: Route, own_id: Id, inbox_of: Callable[[Id], bytes]) -> None:
        self.report: Callable[[Id], None] = lambda id: None
        self._route = route
        self._own_id = own_id
        self._inbox_of = inbox_of
        self._members: list[Id] = []  # Replaced, never mutated, because the thread compares it by identity.
        self._server: _Server | None = None  # A new value makes the thread connect again.
        self._to_count: deque[Id] = deque(maxlen=_MAX_TO_COUNT)  # The peers to check next.
        self._wires: list[Wire] = []  # The open connections, oldest first.  The last one is in use.
        # The background thread polls the first socket; the transport's thread writes to the second.
        self._wake_sockets: tuple[socket.socket, ...] = ()
        self._thread: threading.Thread | None = None
        self._last_channel_bit = 0  # The last subscription's channel, in case the server no longer counts it.
        self._is_locked_out = False  # Whether the server refuses the transport because of its client limit.
        self._closed = False

    def set_members(self, ids: Iterable[Id]) -> None:
        """Set the nodes whose subscriptions are monitored."""
        self._members = list(ids)
        self._wake_thread()

    def follow(self, link: Link, problem: str) -> None:
        """Subscribe on the server that `link` is connected to, and resubscribe whenever `link` has reconnected.

        Args:
            link: the transport's connection to the server that holds the directory.
            problem: why that connection is down; empty if it is up.
        """
        self._is_locked_out = _CLIENT_LIMIT in problem
        if self._is_locked_out and self._wires:
            self._wake_thread()
        if link.wire is None or not self._members or self._server == (link.address, link.opened_at):
            return
        self._server = _Server(link.address, link.opened_at)
        if self._thread is None:
            try:
                self._wake_sockets = self._wake_sockets or socket.socketpair()
                self._wake_sockets[1].setblocking(False)
                self._thread = threads.start("raftplug-presence", self._run)
            except (OSError, Unavailable):
                self._server = None  # So that the next call tries again.
        self._wake_thread()

    def check(self, id: Id) -> None:
        """Make the background thread check whether a peer whose messages are overdue is still subscribed."""
        if self._wires:
            self._to_count.append(id)
            self._wake_thread()

    def forked(self) -> None:
        """Close the sockets inherited by a forked child, so that the subscription does not outlive the parent."""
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
            self._thread.join(_JOIN_S)

    def _wake_thread(self) -> None:
        if self._wake_sockets:
            with contextlib.suppress(OSError):  # The socket's buffer is full, or the socket is closed.
                self._wake_sockets[1].send(b"!")

    def _close_wake(self) -> None:
        for end in self._wake_sockets:
            end.close()

    # ------------------------------------------------------------------ the thread

    def _run(self) -> None:
        """The background thread: maintain a subscription until `close` is called, backing off after failures."""
        failures = 0
        is_server_full = False
        while not self._closed and (server := self._server) is not None:
            began = time.monotonic()
            former_wires = self._wires[:]
            try:
                if is_server_full:
                    # Resubscribe only if there is ample room.  Each time the subscription is dropped again, peers
                    # mistake that for a crash.
                    self._require_room(server.address, 2 * _SPARE_CONNECTIONS)
                    is_server_full = False
                self._subscribe_and_watch(server)
            except Exception as error:
                _logger.debug("%s: no quick failover: %s", self._own_id, error)
                now = time.monotonic()
                if isinstance(error, _ServerFull) or _CLIENT_LIMIT in str(error):
                    is_server_full = True
                    self._disconnect(keep=0)
                elif self._wires and self._wires[-1] not in former_wires:
                    # Close only the failed connection.  An earlier one may still show peers that this node is alive.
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
        """Sleep until the time `until`, or until the transport reconnects or closes."""
        while self._server is server and not self._closed and time.monotonic() < until:
            self._wait(None, until)

    def _subscribe_and_watch(self, server: _Server) -> None:
        """Subscribe on `server`, then monitor the peers until the transport reconnects or closes."""
        began = time.monotonic()
        wire, suffix = self._connect(server.address)
        own_channels = self._count(wire, suffix, ())[self._own_id]
        connect_s = time.monotonic() - began
        sightings = Sightings(grace_s=max(_GRACE_S, 2 * connect_s))
        own_number = self._subscribe(wire, suffix, own_channels)

        members = None
        review_at = began + _FIRST_REVIEW_S * _JITTER.uniform(1, 2)
        while self._server is server and not self._closed:
            if self._is_locked_out:
                raise _ServerFull(_CLIENT_LIMIT)
            now = time.monotonic()
            if members is not self._members:
                members = self._members
                sightings.search(members, now)
            ids = sightings.wanted(now) | {self._to_count.popleft() for _ in range(len(self._to_count))}
            if ids:
                counts = self._count_peers(wire, suffix, own_number, ids)
                for id in sightings.take(counts, now, time.monotonic()):
                    self.report(id)
            elif now >= review_at:
                review_at = now + _REVIEW_S
                if now >= began + _REVIEW_S:
                    self._disconnect(keep=1)  # Close the old connection: all peers have moved to this server by now.
                self._require_room(server.address, _SPARE_CONNECTIONS)
                self._to_count.extend(self._members)
            elif self._wait(wire, min(review_at, sightings.due())):
                raise Lost(NO_REDIS)  # No command is outstanding, so a reply means that the connection is unusable.

    def _subscribe(self, wire: Wire, suffix: bytes, own_channels: int) -> int:
        """Subscribe to the next channel in this node's ring of channels, and return that channel's number."""
        number = (_newest_channel(own_channels | self._last_channel_bit) + 1) % _RING_SIZE
        name = self._channel_names(self._own_id, suffix)[number]
        # In RESP3, SUBSCRIBE is confirmed by a push notification, so it gets a reply only if it fails.
        wire.out += pack(b"SUBSCRIBE", name)
        self._count_peers(wire, suffix, number, ())  # Raises unless the subscription has taken effect.
        self._last_channel_bit = 1 << number
        return number

    def _require_room(self, address: str, connections: int) -> None:
        """Raise `_ServerFull` if the server refuses `connections` additional connections.

        This actually opens the connections, because asking the server would require ACL permission for INFO.
        """
        try:
            with contextlib.ExitStack() as stack:
                for _ in range(connections):
                    wire = Wire(self._route.connect(address))
                    stack.callback(wire.close)
                    self._call(wire, b"PING")
        except (Lost, OSError) as error:
            if isinstance(error, OSError) or any(part in str(error) for part in _TURNED_AWAY):
                raise _ServerFull(str(error)) from None

    def _connect(self, address: str) -> tuple[Wire, bytes]:
        """Open a new connection, and return it with the suffix for channel names.

        The suffix contains the database number, because pub/sub channels are shared by all databases of a server.
        """
        children_before = forks.children
        connection = self._route.connect(address)
        wire = Wire(connection)
        self._wires.append(wire)
        self._disconnect(keep=2)  # Keep the previous connection for a minute, for peers that switch servers later.
        if isinstance(connection, Bridge):
            raise _Unsupported("all users of fakeredis end together")
        if children_before != forks.children:
            # A child forked while connecting has inherited the socket, and would keep the subscription alive after
            # this process has ended.
            raise Lost("a child process may hold a copy of the socket")
        if str(getattr(connection, "protocol", 2)) != "3":  # RESP2 forbids PUBSUB NUMSUB while subscribed.
            self._call(wire, b"HELLO", b"3")
        return wire, b":%d" % int(getattr(connection, "db", 0) or 0)

    def _channel_names(self, id: Id, suffix: bytes) -> list[bytes]:
        """Return the names of a node's channels."""
        name = self._inbox_of(id) + suffix
        return [b"%b:%d" % (name, number) for number in range(_RING_SIZE)]

    def _count(self, wire: Wire, suffix: bytes, ids: Iterable[Id]) -> dict[Id, int]:
        """Run PUBSUB NUMSUB, and return a bitmask of the subscribed channels for this node and for each of `ids`."""
        rings = {id: self._channel_names(id, suffix) for id in (self._own_id, *ids)}
        reply = self._call(wire, b"PUBSUB", b"NUMSUB", *(name for ring in rings.values() for name in ring))
        try:
            subscribers = fields_of(reply)
            return {
                id: sum(1 << number for number, name in enumerate(ring) if int(subscribers[name]))
                for id, ring in rings.items()
            }
        except (TypeError, ValueError, KeyError):
            raise _Unsupported("unexpected reply format from the server") from None

    def _count_peers(self, wire: Wire, suffix: bytes, own_number: int, ids: Iterable[Id]) -> dict[Id, int]:
        """Return a bitmask of the subscribed channels for each peer in `ids`.

        Raises `_Unsupported` unless the reply also shows this node's subscription, since otherwise it is unreliable.
        """
        counts = self._count(wire, suffix, ids)
        own_channels = counts.pop(self._own_id)
        if not own_channels & (1 << own_number):
            raise _Unsupported("a proxy counts at another server than it subscribes")
        return counts

    def _call(self, wire: Wire, *words: bytes) -> Any:
        """Send a command, and return its reply."""
        wire.out += pack(*words)
        until = time.monotonic() + self._route.answer_s
        while not self._closed and time.monotonic() < until:
            for reply in self._wait(wire, until):
                if isinstance(reply, hiredis.ReplyError):
                    if reply_text(str(reply)) == _CLIENT_LIMIT:
                        raise _ServerFull(_CLIENT_LIMIT)
                    code = str(reply).partition(" ")[0]
                    kind = _Unsupported if code in ("ERR", "NOPERM", "NOPROTO") else Lost
                    raise kind(f"the server said {code}")
                return reply
        raise Lost("the server does not answer")

    def _wait(self, wire: Wire | None, until: float) -> list[Any]:
        """Flush `wire`, then wait until it is ready, the thread is woken, or the time `until`.  Returns any replies."""
        poll = system.poll()
        poll.register(self._wake_sockets[0], system.POLLIN)
        if wire is not None:
            wire.flush()
            poll.register(wire.fd, system.POLLIN | (system.POLLOUT if wire.out else 0))
        timeout_s = min(max(0.0, until - time.monotonic()), _REVIEW_S)
        ready = dict(poll.poll(math.ceil(1000 * timeout_s)))
        if self._wake_sockets[0].fileno() in ready:
            self._wake_sockets[0].recv(4096)
        return wire.read() if wire is not None and wire.fd in ready else []

    def _disconnect(self, *, keep: int) -> None:
        """Close all connections except the `keep` newest ones."""
        while len(self._wires) > keep:
            self._wires.pop(0).close()


def _pause_s(error: Exception, failures: int) -> float:
    """Return the retry delay after `error`, given the number of earlier failures.

    The first retry is usually immediate.
    """
    if isinstance(error, _Unsupported):
        return _REFUSED_S * _JITTER.uniform(0.8, 1)
    return min(_FIRST_BACKOFF_S * failures**3, _MAX_BACKOFF_S)
