"""Stand-ins for stored values whose classes this code lacks.  Only snapshots see them, and write them as they were."""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable
from functools import cache
from typing import Any, NamedTuple

from raftplug.classes.tracking.records import Record
from raftplug.typed.shapes import has_fields, shape_of


class CarriedValue(NamedTuple):
    """A frozen object or a member of an Enum: its tag in a snapshot, and its parts with tuples for lists."""

    tag: str
    parts: tuple[Any, ...]


class CarriedRecord:
    """The base of the classes that `carried_class` makes."""


@cache
def carried_class(name: str) -> type:
    """Return the stand-in for a mutable class."""
    return type(name, (CarriedRecord,), {})


def reached(roots: Iterable[Any], skipped: Container[int]) -> dict[int, Any]:
    """Return the containers and objects in these values by id, without entering the skipped ones."""
    found, pending = {}, list(roots)
    while pending:
        each = pending.pop()
        if id(each) in found or id(each) in skipped:
            continue
        if isinstance(each, dict):
            pending += [*each, *each.values()]
        elif isinstance(each, list | tuple | set | frozenset | deque):
            pending += each
        elif isinstance(each, Record | CarriedRecord) or has_fields(type(each)):
            pending += shape_of(each.__class__).read(each).values()
        else:
            continue
        found[id(each)] = each
    return found
