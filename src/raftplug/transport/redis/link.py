"""A reconnecting connection to one Redis server, and the commands in flight on it.

A `Link` only does bookkeeping.  Commands are pipelined: `command` appends the bytes to the buffer of the open socket
(the `Wire`), and records the pending reply in `expected`.  dispatch.py matches replies to those records, and
connections.py decides when to connect and when to drop a connection.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Container
from typing import Any, Final

from raftplug import system
from raftplug.base.constants import COMMAND_BYTES
from raftplug.transport.redis.command_kinds import UNAWAITED, Command
from raftplug.transport.redis.errors import Lost
from raftplug.transport.redis.frames import Frame
from raftplug.transport.redis.routes import Route
from raftplug.transport.redis.wire import Wire, pack

FIRST_BACKOFF_S: Final = 0.05

_ASKING: Final = Command.ASKING  # Cached: an enum member lookup takes 0.3 µs on Python 3.11.


class Link:
    """The state of one Redis connection across reconnects: it is open, connecting, or waiting to retry.

    Only `connect` runs in another thread.  Times are in seconds on the transport's clock.

    Args:
        address: host:port, a unix socket path, or a Sentinel service name.
        migrating_keys: with Redis Cluster, the keys whose commands must be preceded by ASKING.  The route keeps this
            container up to date.
    """

    def __init__(self, address: str, migrating_keys: Container[bytes] = ()) -> None:
        self.address = address
        self._migrating_keys = migrating_keys

        # Connecting.
        self.wire: Wire | None = None  # The open connection.
        self.opened_at = 0.0
        self.is_connecting = False
        # The connecting thread appends its result here: a connection, or an error message.
        self.connect_results: deque[Wire | str] = deque()
        self.lacks_thread = False  # The last attempt could not start its thread.
        self.retry_at = 0.0
        self.backoff_s = FIRST_BACKOFF_S  # The pause after the next failure.
        self._is_closed = False

        # The commands in flight.
        self.expected: deque[tuple[Command, bytes, int]] = deque()  # Kind, key and size of each, oldest first.
        self.unanswered_bytes = 0  # The sum of these sizes.
        self.awaited = 0  # How many replies must interrupt a poll, because their command is not in `UNAWAITED`.
        self.large_frames = 0  # How many of the commands carry a frame larger than `SMALL_BYTES`.
        self.sent_frames: deque[Frame] = deque()  # With Redis Cluster, the unanswered frames, in case of a redirect.
        self.silent_since = 0.0  # The last sign of life, or when the link began to wait for a connection or reply.

        # Round-trip times on this connection, measured with awaited commands.
        self.round_trips = 0
        self.shortest_round_trip_s = math.inf
        self.last_round_trip_s = 0.0
        self._timed_since: float | None = None

        # Polling.
        self.poll_mask = 0
        # The value of `awaited` for which `poll_mask` was computed; None if the mask must be recomputed.
        self.mask_is_for: int | None = None

    # ------------------------------------------------------------------ connecting

    def connect(self, route: Route, done: Callable[[], None]) -> None:
        """Connect and authenticate, append the result to `connect_results`, and call `done`.  Runs in a thread."""
        result: Wire | str
        try:
            result = Wire(route.connect(self.address))
        except Lost as error:
            result = str(error)
        except Exception as error:
            result = f"cannot connect ({type(error).__name__})"
        self.connect_results.append(result)
        if self._is_closed:  # Checked after the append, so either this thread or `close` finds the connection.
            self._close_connect_results()
        done()

    def close(self) -> None:
        """Close the link permanently, including any connection that a thread has just opened or is still opening."""
        self._is_closed = True
        if self.wire is not None:
            self.wire.close()
            self.wire = None
        self._close_connect_results()

    def _close_connect_results(self) -> None:
        while True:
            try:
                result = self.connect_results.popleft()
            except IndexError:  # Two threads may drain the deque concurrently, so a length check would race.
                return
            if isinstance(result, Wire):
                result.close()

    def update_poll_mask(self, poll: Any, wire: Wire, *, is_reader: bool) -> None:
        """Make `poll` watch for writability while bytes are unsent, and for readability while a reply is awaited."""
        mask = system.POLLOUT if wire.out else 0
        if is_reader or self.awaited:
            mask |= system.POLLIN
        self.mask_is_for = None if wire.out else self.awaited
        if mask != self.poll_mask:
            self.poll_mask = mask
            poll.modify(wire.fd, mask)

    # -------------------------------------------------------------------- commands

    def command(self, kind: Command, key: bytes, now: float, *words: bytes) -> None:
        """Queue a command that operates on `key`.  The command is dropped if there is no connection."""
        self.packed_command(kind, key, now, pack(*words))

    def packed_command(self, kind: Command, key: bytes, now: float, command: bytes) -> None:
        """Like `command`, but takes an already encoded command."""
        if self.wire is None:
            return
        if kind is not _ASKING:
            self.queue_asking_if_needed(key, now)
        if not self.expected:
            self.silent_since = now
        self.wire.out += command
        self.expected.append((kind, key, COMMAND_BYTES))
        self.unanswered_bytes += COMMAND_BYTES
        if kind not in UNAWAITED:
            if not self.awaited:  # The next awaited reply will be this command's, so time its round trip.
                self._timed_since = now
            self.awaited += 1

    def queue_asking_if_needed(self, key: bytes, now: float) -> None:
        """Queue ASKING if the slot of `key` is migrating.  Call this just before queuing a command on `key`."""
        if key in self._migrating_keys:
            self.command(_ASKING, key, now, b"ASKING")

    def trim(self, key: bytes, first_kept: bytes, now: float) -> None:
        """Queue an XTRIM that removes the stream's entries before the id `first_kept`."""
        self.command(Command.TRIM, key, now, b"XTRIM", key, b"MINID", first_kept)

    def expire(self, key: bytes, ttl_s: int, now: float) -> None:
        """Queue an EXPIRE for `key`.  A TTL of 0 deletes the key, without needing ACL permission for DEL."""
        self.command(Command.UPKEEP, key, now, b"EXPIRE", key, b"%d" % ttl_s)

    def expects(self, kind: Command) -> bool:
        """Return whether a command of this kind is unanswered."""
        return any(each is kind for each, _, _ in self.expected)

    def count_awaited_reply(self, now: float) -> None:
        """Count the reply to an awaited command, and record the round trip if that command was timed."""
        self.awaited -= 1
        if self._timed_since is not None:
            self.last_round_trip_s = now - self._timed_since
            self.shortest_round_trip_s = min(self.shortest_round_trip_s, self.last_round_trip_s)
            self.round_trips += 1
            self._timed_since = None

    def forget_commands(self) -> set[bytes]:
        """Forget all unanswered commands and return their keys.  Also reset the round-trip statistics."""
        keys = {key for _, key, _ in self.expected}
        self.expected.clear()
        for frame in self.sent_frames:
            frame.target.unanswered_frames = 0
        self.sent_frames.clear()
        self.unanswered_bytes = 0
        self.awaited = 0
        self.large_frames = 0
        self.round_trips = 0
        self.shortest_round_trip_s = math.inf
        self._timed_since = None
        return keys
