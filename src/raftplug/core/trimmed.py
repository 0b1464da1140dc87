"""What a named session still knows of the sequences whose results it has dropped.

A client's watermark passes only sequences that this client has seen executed.  So it stops for good at a number that
was skipped, or was used before the process restarted, and all later results stay in the table.  Raising the watermark
by force would report a skipped sequence as executed.  Instead the leader logs a `Trim`, which replaces the lowest
results by ranges of executed sequences.  A gap between two ranges can still be filled, once.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from itertools import pairwise
from struct import Struct
from typing import Any, Final, NamedTuple

from raftplug._base.constants import LIMIT

_ENTRY: Final = Struct("<QQQ")


class Trim(NamedTuple):
    """The entry that shrinks a named session, which then keeps so many of its highest results and ranges."""

    session: int
    results: int
    ranges: int

    def encode(self) -> bytes:
        """Return the payload of the SESSION_CLOSE entry."""
        return _ENTRY.pack(*self)

    @classmethod
    def in_close(cls, payload: bytes) -> Trim | None:
        """Return the content of a SESSION_CLOSE entry; None if it is an ordinary one."""
        return cls(*_ENTRY.unpack(payload)) if len(payload) == _ENTRY.size else None


class Trimmed:
    """An immutable set of executed sequences.  Its length is the number of its ranges.

    Args:
        horizon: of a sequence below this that is not in the set, it is no longer known whether it was executed.
        edges: the first sequence of each range and the one after its last, in ascending order.
    """

    def __init__(self, horizon: int = 0, edges: Iterable[int] = ()) -> None:
        self.horizon = horizon
        self._edges = list(edges)

    def __len__(self) -> int:
        return len(self._edges) // 2

    def __contains__(self, sequence: int) -> bool:
        return bisect_right(self._edges, sequence) % 2 == 1

    def extended(self, sequences: Iterable[int], most_ranges: int) -> Trimmed:
        """Return the set with these new sequences.  The lowest ranges beyond `most_ranges` fall below the horizon."""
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
        """Return the set that `plain` has described.  Raises TypeError or ValueError for other data."""
        horizon, *edges = data
        if not all(type(number) is int and 0 <= number <= LIMIT for number in data):
            raise ValueError
        if len(edges) % 2 or any(low >= high for low, high in pairwise(edges)):
            raise ValueError
        return cls(horizon, edges)
