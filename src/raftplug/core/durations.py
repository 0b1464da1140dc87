"""Latency histograms that are cheap enough to update on the hot path.

Like raft.py, this file is written in Cython's pure-Python mode, and is part of both cores.
"""

from typing import Any

from raftplug.core import _cy as cython
from raftplug.core import error_texts as refusals

_BUCKETS = cython.declare(cython.longlong, 25)  # The last bucket counts everything from about 8 s up.
_MAX_TOTAL_US = cython.declare(cython.longlong, 0x7FFF_FFFF_FFFF_FFFF)  # A larger sum would overflow in C.


@cython.cfunc
def _bit_length(value: cython.longlong) -> cython.longlong:
    bits: cython.longlong = 0
    if not cython.compiled:
        return int(value).bit_length()
    while value:
        value >>= 1
        bits += 1
    return bits


@cython.cclass
class Durations:
    """A histogram of durations, with one bucket for each power of two.

    Attributes:
        counts: `counts[k]` is the number of durations below 2^k µs, but at least half of that.
        total_us: the sum of all durations, in µs, up to 2^63 - 1.
    """

    counts: list[int] = cython.declare(list, visibility="readonly")
    total_us: int = cython.declare(cython.longlong, visibility="readonly")

    def __init__(self) -> None:
        self.counts = [0] * _BUCKETS
        self.total_us = 0

    def __reduce__(self) -> Any:
        raise refusals.copied(self)

    @cython.ccall
    def add(self, us: cython.longlong, times: cython.longlong = 1) -> None:
        """Record a duration of `us` µs, `times` times.  A negative argument counts as 0."""
        us, times = max(us, 0), max(times, 0)
        self.counts[min(_bit_length(us), _BUCKETS - 1)] += times
        room: cython.longlong = _MAX_TOTAL_US - self.total_us
        self.total_us += room if times and us > room // times else us * times

    def plain(self) -> dict[str, Any]:
        """Return the measurements as plain data."""
        return {"total_us": self.total_us, "counts": list(self.counts)}


@cython.final
@cython.cclass
class CommitLatency(Durations):
    """A histogram of the time that a leader needs to commit an entry.  It samples one entry at a time."""

    # The term and index of the entry that is being timed (index 0 if there is none), and when the timing began.
    _term: cython.longlong
    _index: cython.longlong
    _since: cython.longlong

    def __init__(self) -> None:
        Durations.__init__(self)
        self._term = self._index = self._since = 0

    @cython.ccall
    def look(self, now: cython.longlong, term: cython.longlong, last: cython.longlong, commit: cython.longlong) -> None:
        """Record the sampled entry's latency if it has been committed, and then sample the newest uncommitted entry.

        Call after each event loop iteration of a leader, with the time in µs, its term, last index and commit index.
        """
        if self._index and term == self._term:
            if commit < self._index:
                return
            self.add(now - self._since)
        self._term = term
        self._since = now
        self._index = last if last > commit else 0
