"""`Traces`: a bounded summary of the changes that compaction removed, to tell whether a watch has missed any."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from itertools import pairwise
from operator import itemgetter
from typing import Any, Final

_MAX_SPANS: Final = 2_048
_KEY_BYTES: Final = 128


def common_prefix(one: bytes, other: bytes) -> bytes:
    """Return the longest prefix of both keys."""
    for at, byte in enumerate(one[: len(other)]):
        if byte != other[at]:
            return one[:at]
    return one[: len(other)]


class Traces:
    """A summary of compacted changes: disjoint key intervals, each with the revision of its latest removed change.

    To bound the size, long keys are truncated and intervals with similar keys are merged.  So the summary can report a
    change that did not happen, but never hides one.

    Attributes:
        horizon: nothing is known about the changes in revisions below this one.
        spans: the sorted intervals, each `[lowest key, highest key, revision]`.  The list is replaced rather than
            modified, so that snapshots can share it.
    """

    def __init__(self, horizon: int = 0, spans: Iterable[list[Any]] = ()) -> None:
        self.horizon = horizon
        self.spans = list(spans)

    def add(self, changes: Iterable[tuple[bytes, int]]) -> None:
        """Record keys with the revisions at which they changed."""
        spans = list(self.spans)
        for whole, revision in changes:
            key = whole[:_KEY_BYTES]
            place = bisect_left(spans, key, key=itemgetter(1))
            if place < len(spans) and spans[place][0] <= key:
                spans[place] = [*spans[place][:2], max(spans[place][2], revision)]
            else:
                spans.insert(place, [key, key, revision])
        # If there are too many intervals, merge the neighbours with the longest common prefixes.  That visits all
        # intervals, so shrink the list well below the limit, or every later call would have to merge again.
        if len(spans) > _MAX_SPANS:
            shared = [-1, *(len(common_prefix(a[1], b[0])) for a, b in pairwise(spans))]
            starts = set(sorted(range(len(spans)), key=shared.__getitem__)[: _MAX_SPANS - _MAX_SPANS // 4])
            fine, spans = spans, []
            for place, span in enumerate(fine):
                _append(spans, span, place not in starts)
        self.spans = spans

    def may_have_changed(self, key: bytes, end: bytes | None, since: int) -> bool:
        """Return whether compaction may have removed a change to a key in [key, end) from revision `since` or later.

        An `end` of None means no upper bound.
        """
        low = bisect_left(self.spans, key[:_KEY_BYTES], key=lambda span: span[1])
        high = len(self.spans) if end is None else bisect_left(self.spans, end, key=lambda span: span[0])
        return since < self.horizon or any(span[2] >= since for span in self.spans[low:high])


def _append(spans: list[list[Any]], span: list[Any], merge: bool) -> None:
    if merge:
        low, high, revision = spans.pop()
        span = [low, max(high, span[1]), max(revision, span[2])]
    spans.append(span)
