"""Limits the memory of a long-lived (named) session: drops old results, but remembers which numbers were executed.

A client's watermark advances only over numbers that this client has seen executed.  So it gets stuck at a number that
was skipped, or was used before the process restarted, and all later results stay in the session table.  Forcing the
watermark up would wrongly report a skipped number as executed.

Instead the leader logs a `Trim`, which replaces the lowest results with ranges of executed sequence numbers.  A number
in a gap between two ranges can still be executed, once.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from itertools import pairwise
from struct import Struct
from typing import Any, Final, NamedTuple

from raftplug.base.constants import LIMIT

_ENTRY: Final = Struct("<QQQ")


class Trim(NamedTuple):
    """A log entry that makes a named session drop the cached results of its lowest sequence numbers.

    Attributes:
        session: the session's id.
        results: how many results to keep, those with the highest sequence numbers.
        ranges: how many ranges of executed sequence numbers to keep, likewise the highest.
    """

    session: int
    results: int
    ranges: int

    def encode(self) -> bytes:
        """Return the payload for this trim.  It is logged as a SESSION_CLOSE entry, recognized by its length."""
        return _ENTRY.pack(*self)

    @classmethod
    def in_close(cls, payload: bytes) -> Trim | None:
        """Return the trim in a SESSION_CLOSE entry's payload; None if the entry simply closes a session."""
        return cls(*_ENTRY.unpack(payload)) if len(payload) == _ENTRY.size else None


class Eviction(NamedTuple):
    """A log entry that makes a named session drop all its cached results, but keep their sequence numbers."""

    session: int

    def encode(self) -> bytes:
        """Return the payload of the SESSION_CLOSE entry.  The same payload closes an anonymous session."""
        return self.session.to_bytes(8, "little")


class Trimmed:
    """An immutable set of executed sequence numbers, stored as ranges.  Its `len` is the number of ranges.

    Args:
        horizon: for a lower sequence number that is not in the set, it is no longer known whether it was executed.
        edges: the start and the exclusive end of each range, in ascending order.
    """

    def __init__(self, horizon: int = 0, edges: Iterable[int] = ()) -> None:
        self.horizon = horizon
        self._edges = list(edges)

    def __len__(self) -> int:
        return len(self._edges) // 2

    def __contains__(self, sequence: int) -> bool:
        return bisect_right(self._edges, sequence) % 2 == 1

    def extended(self, sequences: Iterable[int], most_ranges: int) -> Trimmed:
        """Return a new set that also contains `sequences`.

        If it has more than `most_ranges` ranges, the lowest ones are dropped.  `horizon` is then raised past them:
        below it, a number that is not in the set may still have been executed.
        """
        new_edges = [edge for sequence in sequences for edge in (sequence, sequence + 1)]
        edges: list[int] = []
        for edge in sorted(self._edges + new_edges):
            if edges and edges[-1] == edge:
                edges.pop()  # One range ends where the next begins.
            else:
                edges.append(edge)
        excess = len(edges) - 2 * most_ranges
        if excess <= 0:
            return Trimmed(self.horizon, edges)
        return Trimmed(max(self.horizon, edges[excess - 1]), edges[excess:])

    def plain(self) -> list[int]:
        """Return the set as plain data, for a snapshot."""
        return [self.horizon, *self._edges]

    @classmethod
    def from_plain(cls, data: Any) -> Trimmed:
        """Build a set from the result of `plain`.  Raises TypeError or ValueError for invalid data."""
        horizon, *edges = data
        if not all(type(number) is int and 0 <= number <= LIMIT for number in data):
            raise ValueError
        if len(edges) % 2 or any(low >= high for low, high in pairwise(edges)):
            raise ValueError
        return cls(horizon, edges)
