"""Stand-ins for stored values whose classes this code lacks.

After a rollback, a snapshot may hold instances of a class that only the later code has, in attributes that this code
never uses.  To drop them would lose data when the later code returns.  So the state *carries* them: a load makes these
stand-ins, and the next snapshot writes them as they were.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable
from functools import cache
from typing import Any, NamedTuple

from raftplug.classes.tracking.records import Record
from raftplug.typed.kinds import has_fields
from raftplug.typed.shapes import shape_of


class CarriedValue(NamedTuple):
    """Stands for a frozen object or a member of an Enum.

    Attributes:
        tag: the kind of value, as the snapshot names it.
        parts: its stored form, with tuples in place of lists, so that it can still be a key.
    """

    tag: str
    parts: tuple[Any, ...]


class CarriedRecord:
    """The base of the classes that `carried_class` makes."""


@cache
def carried_class(name: str) -> type:
    """Return the stand-in for the mutable class of this name."""
    return type(name, (CarriedRecord,), {})


def reached(roots: Iterable[Any], skipped: Container[int]) -> dict[int, Any]:
    """Return the containers and objects that `roots` reach, by id, without entering those in `skipped`."""
    found: dict[int, Any] = {}
    pending = list(roots)
    while pending:
        value = pending.pop()
        if id(value) in found or id(value) in skipped:
            continue
        if isinstance(value, dict):
            pending += [*value, *value.values()]
        elif isinstance(value, list | tuple | set | frozenset | deque):
            pending += value
        elif isinstance(value, Record | CarriedRecord) or has_fields(type(value)):
            pending += shape_of(value.__class__).read(value).values()
        else:
            continue
        found[id(value)] = value
    return found
