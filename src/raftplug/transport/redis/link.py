"""A connection to one Redis server that is opened again after each loss, and the commands in flight on it.

A `Link` only keeps the books.  Commands are pipelined: `command` appends the bytes to the buffer of the open socket,
the `Wire`, and notes in `expected` which reply is owed.  dispatch.py matches the replies with these notes, and
connections.py decides when to connect and when to give a connection up.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Container
from typing import Any, Final

from raftplug import system
from raftplug._base.constants import COMMAND_BYTES
from raftplug.transport.redis.command_kinds import UNAWAITED, Command
from raftplug.transport.redis.errors import Lost
from raftplug.transport.redis.frames import Frame
from raftplug.transport.redis.routes import Route
from raftplug.transport.redis.wire import Wire, pack

FIRST_BACKOFF_S: Final = 0.05

_ASKING: Final = Command.ASKING  # On Python 3.11 each lookup of a member in its enum takes 0.3 µs.


class Link:
    """A connection that should exist: it is open, being opened, or due for another attempt.

    Only `connect` runs in another thread.  Times are seconds of the transport's clock.

    Args:
        address: host:port, the path of a socket, or the service that a sentinel knows.
        migrating_keys: in a Redis Cluster, the keys whose commands need ASKING first.  The route keeps it up to date.
    """

    def __init__(self, address: str, migrating_keys: Container[bytes] = ()) -> None:
        self.address = address
        self._migrating_keys = migrating_keys

        # Connecting.
        self.wire: Wire | None = None  # The open connection.
        self.opened_at = 0.0
        self.is_connecting = False
        self.connect_results: deque[Wire | str] = deque()  # From the thread: a connection, or why there is none.
        self.lacks_thread = False  # The last attempt could not start its thread.
        self.retry_at = 0.0
        self.backoff_s = FIRST_BACKOFF_S  # The pause after the next failure.
        self._is_closed = False

        # The commands in flight.
        self.expected: deque[tuple[Command, bytes, int]] = deque()  # Kind, key and size of each, oldest first.
        self.unanswered_bytes = 0  # The sum of these sizes.
        self.awaited = 0  # How many have a reply that must end a poll: those that are not in `UNAWAITED`.
        self.large_frames = 0  # How many are frames above `SMALL_BYTES`.
        self.sent_frames: deque[Frame] = deque()  # In a Redis Cluster: their frames, in case of a redirect.
        self.silent_since = 0.0  # The last sign of life, or when the link began to wait for a connection or reply.

        # Round trips on this connection, measured with awaited commands.
        self.round_trips = 0
        self.shortest_round_trip_s = math.inf
        self.last_round_trip_s = 0.0
        self._timed_since: float | None = None

        # Polling.
        self.poll_mask = 0
        self.mask_is_for: int | None = None  # The value of `awaited` that the mask suits; None if it must be updated.

    # ------------------------------------------------------------------ connecting

    def connect(self, route: Route, done: Callable[[], None]) -> None:
        """Connect and authenticate, put the outcome into `connect_results`, and call `done`.  Runs in a thread."""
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
        """Close the connection for good, and also one that a thread has opened or still opens."""
        self._is_closed = True
        if self.wire is not None:
            self.wire.close()
            self.wire = None
        self._close_connect_results()

    def _close_connect_results(self) -> None:
        while True:
            try:
                result = self.connect_results.popleft()
            except IndexError:  # Two threads may empty it at once, so its length cannot be tested first.
                return
            if isinstance(result, Wire):
                result.close()

    def update_poll_mask(self, poll: Any, wire: Wire, *, is_reader: bool) -> None:
        """Have `poll` watch for room while bytes are unsent, and for data while a reply is awaited."""
        mask = system.POLLOUT if wire.out else 0
        if is_reader or self.awaited:
            mask |= system.POLLIN
        self.mask_is_for = None if wire.out else self.awaited
        if mask != self.poll_mask:
            self.poll_mask = mask
            poll.modify(wire.fd, mask)

    # -------------------------------------------------------------------- commands

    def command(self, kind: Command, key: bytes, now: float, *words: bytes) -> None:
        """Queue a command about `key`.  It is dropped while there is no connection."""
        self.packed_command(kind, key, now, pack(*words))

    def packed_command(self, kind: Command, key: bytes, now: float, command: bytes) -> None:
        """As `command`, for one that is encoded already."""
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
            if not self.awaited:  # Then the next awaited reply is this command's, so it can be timed.
                self._timed_since = now
            self.awaited += 1

    def queue_asking_if_needed(self, key: bytes, now: float) -> None:
        """Queue ASKING if the next command, which is about `key`, needs it."""
        if key in self._migrating_keys:
            self.command(_ASKING, key, now, b"ASKING")

    def trim(self, key: bytes, first_kept: bytes, now: float) -> None:
        """Queue the removal of a stream's entries before the id `first_kept`."""
        self.command(Command.TRIM, key, now, b"XTRIM", key, b"MINID", first_kept)

    def expire(self, key: bytes, ttl_s: int, now: float) -> None:
        """Queue the setting of a key's time to live.  0 deletes the key, without needing the right to DEL."""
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
        """Stop expecting any reply, and reset the round trips.  Returns the keys of the unanswered commands."""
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
        return keys
