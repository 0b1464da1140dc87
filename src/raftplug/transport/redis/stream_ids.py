"""The ids of a Redis stream's entries, and the replies that carry them.

An id is b"MILLISECONDS-SEQUENCE".  The server normally takes the first part from its clock, and ids only grow within a
stream.  A reader relies on that, so this module detects the two cases in which ids mislead it: a new stream whose ids
are below the reader's cursor (`Cursor`), and an id that a writer has chosen far in the future (`FarFuture`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

START: Final = b"0-0"
"""The id before all entries."""
TTL_S: Final = 600
"""The time to live of every stream.  The processes that use it renew that while they run."""

_MAX_SKEW_MS: Final = 3_600_000  # The clocks of a server and its clients differ by less.
_BEYOND_ANY_CLOCK_MS: Final = 1 << 53  # 285,000 years after 1970.
_MAX_SEQUENCE: Final = (1 << 64) - 1
_RECREATE_S: Final = 1.0


class Cursor:
    """The id up to which a stream was read; None before the first read.

    A server that lost its data, or a successor with a slower clock, gives new entries ids below the cursor.  XREAD then
    returns nothing and no error, so a reader compares the cursor with the stream's last id when it is idle.
    """

    def __init__(self, id: bytes | None = None) -> None:
        self.id = id

    def compare(self, last: bytes) -> None:
        """Return to the start if `last`, the stream's last id, is below the cursor.  Receivers drop repeated frames."""
        if self.id is not None and number(last) < number(self.id):
            self.id = START


class FarFuture:
    """Finds ids that no server's clock gave: the writer of an entry can choose its id.

    The server counts on from such an id, so that later ids say nothing about time; after the last possible id the
    stream takes no more entries.  The owner of such a stream deletes it and creates it again.

    Args:
        wall_ms: returns the wall-clock time, milliseconds since 1970.
    """

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._trusts_clock = True
        self._limit = b""  # The latest plausible time at the last reading of the clock, in decimal digits.
        self._recreate_at: dict[bytes, float] = {}

    def holds(self, entry_id: bytes) -> bool:
        """Return whether an id is of the far future."""
        limit = self._limit
        if entry_id < limit and entry_id.find(b"-") == len(limit):
            return False  # The common case needs no parsing: numbers of equal length compare as their digits do.
        entry_ms = time_ms(entry_id)
        limit_ms = self._wall_ms() + _MAX_SKEW_MS
        if entry_ms >= _BEYOND_ANY_CLOCK_MS or (self._trusts_clock and entry_ms > limit_ms):
            return True
        self._limit = b"%d" % limit_ms
        return False

    def check_clock(self, first_id: bytes) -> None:
        """Compare the local clock with the id that the server gave the first entry of a stream that was created again.

        If that id is of the far future as well, the local clock is wrong.  It is not used any more, or the stream would
        be created again for ever.
        """
        self._trusts_clock = self._trusts_clock and not self.holds(first_id)

    def may_recreate(self, key: bytes, now: float) -> bool:
        """Return whether the stream `key` may be created again now: once a second, `now` being monotonic seconds."""
        if now < self._recreate_at.get(key, 0.0):
            return False
        self._recreate_at[key] = now + _RECREATE_S
        return True


def number(entry_id: bytes) -> tuple[int, int]:
    """Return an id as (milliseconds, sequence), which compare in the order of the stream."""
    milliseconds, _, sequence = entry_id.partition(b"-")
    return int(milliseconds), int(sequence)


def time_ms(entry_id: bytes) -> int:
    """Return when an entry was added, in milliseconds of the server's clock."""
    milliseconds, _ = number(entry_id)
    return milliseconds


def after(entry_id: bytes) -> bytes:
    """Return the next id of the same millisecond; `entry_id` itself if there is none."""
    milliseconds, sequence = number(entry_id)
    return b"%d-%d" % (milliseconds, min(sequence + 1, _MAX_SEQUENCE))


def entries_of(reply: Any) -> list[Any]:
    """Return the entries in an XREAD reply for one stream: a map in RESP3, a list of pairs in RESP2, nil when idle."""
    if not reply:
        return []
    entries: list[Any] = next(iter(reply.values())) if isinstance(reply, dict) else reply[0][1]
    return entries


def fields_of(reply: Any) -> dict[bytes, Any]:
    """Return the pairs in a reply such as that of XINFO: a map in RESP3, a flat list in RESP2."""
    return reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True))


def last_id_of(reply: Any) -> bytes:
    """Return last-generated-id from an XINFO STREAM reply."""
    return bytes(fields_of(reply)[b"last-generated-id"])
