"""Encodes and decodes the state machine's snapshots.  A snapshot stream is a sequence of msgpack values.

The layouts of a stream are:

1. Each text key, followed by its value.
2. Layout 1, followed by None, `[time, leases]`, and the parts that `Store.snapshot` yields.
3. A header, `{"layout": 3, ...}`, followed by layout 2, except that the versions of one key may span several parts.
   Every later layout begins with such a header.
4. Like layout 3, but with the parts that `Store.raw_snapshot` yields.

As plain data, layout 1 is the dict of text keys, layout 2 is a dict with the keys "values", "leases" and "store", and
later layouts are `[header, layout 2 dict]`.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy
from itertools import chain
from typing import Any, Final, NamedTuple

from raftplug.kit.ops import short
from raftplug.kit.state import check_layout, packed, unpacked
from raftplug_kv.machine.store import Store

LAYOUT: Final = 4


class State(NamedTuple):
    """The contents of a snapshot.

    Attributes:
        header: the layout number and the state that later layouts added; empty before layout 3.
        values: the text keys with their values.
        leases: `[logged time, snapshot of the leases]`.
        store: the parts of the `Store`'s snapshot; can be iterated only once.
    """

    header: dict[str, Any]
    values: dict[str, Any]
    leases: list[Any]
    store: Iterator[Any]


def to_plain(state: State) -> Any:
    """Encode a snapshot as plain data."""
    data = {"values": state.values, "leases": state.leases, "store": [*state.store]}
    return [state.header, data] if state.header else data


def from_plain(data: Any) -> State:
    """Decode a snapshot of any layout from plain data.  Raises ValueError if it is invalid."""
    header = {}
    if type(data) is list and data and type(data[0]) is dict:
        header, data = _checked(data[0]), data[-1]
    if type(data) is not dict or any(type(key) is not str for key in data):
        raise ValueError("this is not a snapshot of a kv machine")
    match data:
        case {"values": dict(), "leases": [int(), list()], "store": [[int(), int(), int(), int()], *_]}:
            return State(header, dict(data["values"]), data["leases"], map(copy, data["store"]))
    return _text_only(header, dict(data))


def to_stream(state: State) -> Iterator[bytes]:
    """Encode a snapshot as a stream of pieces."""
    items = chain.from_iterable(state.values.items())
    return packed(chain([state.header] if state.header else [], items, [None, state.leases], state.store))


def from_stream(pieces: Iterator[bytes]) -> State:
    """Decode a snapshot stream of any layout.  Raises ValueError if it is invalid, or StopIteration if truncated."""
    found = unpacked(pieces)
    header: dict[str, Any] = {}
    values: dict[str, Any] = {}
    for key in found:
        if key is None:
            return State(header, values, next(found), found)
        if type(key) is str:
            values[key] = next(found)
        elif type(key) is dict and not header and not values:
            header = _checked(key)
        else:
            raise ValueError(f"the key {short(key)} is not a string")
    return _text_only(header, values)


def _checked(header: dict[str, Any]) -> dict[str, Any]:
    check_layout(header.get("layout"), "kv", LAYOUT)
    return header


def _text_only(header: dict[str, Any], values: dict[str, Any]) -> State:
    if header:
        raise ValueError("the kv snapshot is truncated")
    return State({}, values, [0, []], Store().snapshot())
