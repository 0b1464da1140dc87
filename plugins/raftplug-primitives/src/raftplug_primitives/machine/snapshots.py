"""Converts the state to and from the two snapshot formats: plain data, and a stream with one record per item.

Both are built from a `State`, which maps each section name to an iterable of rows.  In the sections "maps", "items" and
"staged", the last field of each row is itself an iterable of rows.  In a stream, a None record ends each iterable.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

from raftplug.kit.state import copied

State = dict[str, Iterable[Any]]
_SECTIONS: Final = ("leases", "tickets", "counters", "maps", "groups", "items")  # Of layouts 1 and 2.
_NESTED: Final = ("maps", "items", "staged")


def to_plain(state: State) -> dict[str, Any]:
    """Convert the captured state, which maps section names to lazy rows, to the plain data of a `Snapshot`."""
    data: dict[str, Any] = {section: list(rows) for section, rows in state.items()}
    for section in state.keys() & _NESTED:
        data[section] = [[*head, [copied(list(row)) for row in rows]] for *head, rows in data[section]]
    return {**data, "counters": dict(data["counters"])}


def to_records(state: State) -> Iterator[Any]:
    """Convert the captured state, which maps section names to rows, to the records of a snapshot stream.

    Each row is a record, and None ends a section.  Some rows end in nested rows, such as a map's items.  Such a row
    becomes one record with its other fields, then one record per nested row, then None.
    """
    for section in state:
        if section in _NESTED:
            for *head, rows in state[section]:
                yield head
                yield from rows
                yield None
        else:
            yield from state[section]
        yield None


def from_records(records: Iterator[Any], layout: int) -> State:
    """Read the records of a snapshot stream lazily, as a dict that maps each section name to its rows.

    All sections read from the same iterator, so they must be consumed in order.  `layout` is the snapshot's format
    version, which determines the sections that exist.
    """

    def rows() -> Iterator[Any]:
        for record in records:
            if record is None:
                return
            yield record
        raise ValueError("the primitives snapshot is truncated")

    sections = _SECTIONS if layout < 3 else (*_SECTIONS, "staged")
    return {section: ([*head, rows()] for head in rows()) if section in _NESTED else rows() for section in sections}
