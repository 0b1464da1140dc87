"""Predicts whether `repr` would take too long for a value, so that raftplug can avoid formatting it.

A generated `__repr__` shows an object once for each path that leads to it.  For a few dozen objects that list each
other, that takes longer than any timeout, and blocks every replica.  A hand-written `__repr__` may show anything, so
its object counts as small.

The prediction decides which error text a method gets, and the method may store that text.  So the prediction depends
only on the value, and its limits must not change.
"""

from __future__ import annotations

from typing import Any, Final

from raftplug.inspection.foreign import short, type_name
from raftplug.inspection.reprs import shown_in
from raftplug.typed.kinds import is_model
from raftplug.typed.types import ATOMS

_MAX_OBJECTS: Final = 20_000
_MAX_DEPTH: Final = 300  # At Python's default recursion limit, `repr` overflows the stack at 333 nested dataclasses.
_SCALARS: Final = ATOMS | {int}


def has_huge_repr(value: Any) -> bool:
    """Return whether `repr(value)` would show over 20,000 objects and containers, or nest them over 300 deep."""
    parts_by_id: dict[int, list[Any] | None] = {}  # So that a shared list of a million numbers is read only once.
    pending: list[tuple[Any, tuple[int, ...]]] = [(value, ())]  # Each value, with the ids of those that enclose it.
    count = 0
    while pending:
        value, path = pending.pop()
        if id(value) not in parts_by_id:
            shown = shown_in(value)
            parts_by_id[id(value)] = None if shown is None else [each for each in shown if type(each) not in _SCALARS]
        parts = parts_by_id[id(value)]
        if parts is None:
            continue
        count += 1
        if count > _MAX_OBJECTS or len(path) > _MAX_DEPTH:
            return True
        # `repr` prints "..." for an object inside itself.  Only pydantic formats the object again.
        if id(value) not in path or is_model(type(value)):
            path += (id(value),)
            pending += [(part, path) for part in parts]
    return False


def brief(value: Any) -> str:
    """Return `short(value)` for an error message, or only the class name if the value's `repr` is huge."""
    return f"<{type_name(value)}>" if has_huge_repr(value) else short(value)
