"""The two forms of a snapshot: plain data, and a stream with one record per item.

Both are made of a `State`: for each section, an iterable of rows.  The last field of a row of "maps", "items" or
"staged" is an iterable of rows.  In a stream None ends each of these.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

from raftplug.kit.state import copied

State = dict[str, Iterable[Any]]
_SECTIONS: Final = ("leases", "tickets", "counters", "maps", "groups", "items")  # Of layouts 1 and 2.
_NESTED: Final = ("maps", "items", "staged")


def to_plain(state: State) -> dict[str, Any]:
    """The data of a `Snapshot`."""
    data: dict[str, Any] = {section: list(rows) for section, rows in state.items()}
    for section in state.keys() & _NESTED:
        data[section] = [[*head, [copied(list(row)) for row in rows]] for *head, rows in data[section]]
    return {**data, "counters": dict(data["counters"])}


def to_records(state: State) -> Iterator[Any]:
    """The records of a stream."""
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
    """The state in a stream.  Its sections must be consumed in their order."""

    def rows() -> Iterator[Any]:
        for record in records:
            if record is None:
                return
            yield record
        raise ValueError("the primitives snapshot is truncated")

    sections = _SECTIONS if layout < 3 else (*_SECTIONS, "staged")
    return {section: ([*head, rows()] for head in rows()) if section in _NESTED else rows() for section in sections}
