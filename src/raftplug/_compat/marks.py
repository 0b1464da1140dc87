"""What the marks of a receipt count for by the rules of release 0.5.0."""

from __future__ import annotations

from typing import Any, Final

from raftplug import core

_MOST_MARK_BYTES: Final = 256


def counted_size(request: Any, marks: list[Any], are_sent: bool) -> int:
    """Return the bytes that count against the quota.  Marks that a node computes depend on its code, so they cannot."""
    if are_sent:
        return len(core.encode(marks))
    return min(len(core.encode(request)), _MOST_MARK_BYTES * len(marks))
