"""`Search`: the arguments of `find` and `count`, which callers and nodes check in the same way."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from raftplug._util.foreign import short, type_name
from raftplug.arguments import whole
from raftplug.classes.calls import MOST_KEYS
from raftplug.classes.indexes import order
from raftplug.classes.indexes.entries import cursor_in
from raftplug.errors import InvalidArgument

CONDITIONS: Final = ("equals", "at_least", "above", "at_most", "below", "prefix")
FLAGS: Final = ("count", "descending", "skip_failed", "as_text")

# A subclass precedes its base class, and float precedes the other numbers, which an index may mix with floats.
_PARSERS: Final[dict[type, Callable[[str], Any]]] = {
    bool: {"true": True, "false": False}.__getitem__,
    float: float,
    int: Decimal,
    Decimal: Decimal,
    str: str,
    bytes: bytes.fromhex,
    datetime: datetime.fromisoformat,
    date: date.fromisoformat,
    timedelta: lambda text: timedelta(seconds=float(text)),
    UUID: UUID,
}


class IndexNotReady(Exception):
    """The index does not cover all objects yet.  Callers repeat the search until their timeout."""


class IndexIncomplete(Exception):
    """An object's value cannot be computed, so a search might miss that object."""


class Search:
    """A checked search, made from the options of the request "raftplug.find", with its conditions decoded.

    Attributes:
        after: the part of an entry's name at which the previous page ended; None for the first page.
        as_text: whether the conditions are strings from a command line, which `parse` has yet to convert.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        for name in options:
            if name not in (*CONDITIONS, *FLAGS, "index", "after", "limit"):
                raise InvalidArgument(f"unknown condition {short(name)}: use {', '.join(CONDITIONS)}")
            if name in FLAGS and type(options[name]) is not bool:
                raise InvalidArgument(f"{name} must be True or False, not {short(options[name])}")
        index = options.get("index")
        if not isinstance(index, str):
            raise InvalidArgument(f"expected the name of an index, not {short(index)}")
        self.index = index
        self.conditions = {name: options[name] for name in CONDITIONS if name in options}
        self.counts, self.descending, self.skips_failed, self.as_text = (options.get(name, False) for name in FLAGS)
        self.limit = whole(options.get("limit", MOST_KEYS), "limit", 1, MOST_KEYS)
        self.after = None if options.get("after") is None else cursor_in(options["after"], index)

    def parse(self, samples: list[Any]) -> None:
        """Convert the conditions from text to the type of `samples`, which are values that the index holds."""
        samples = [*map(order.plain_value, samples)]
        if len({order.encode(each)[:1] for each in samples}) > 1:
            raise InvalidArgument(f"the index {self.index} has values of several types: search it in Python")
        kind = next((kind for kind in _PARSERS if any(isinstance(each, kind) for each in samples)), None)
        if kind is None:
            raise InvalidArgument(f"the index has values of type {type_name(samples[0])}: search it in Python")
        for name, text in self.conditions.items():
            try:
                self.conditions[name] = _PARSERS[kind](text)
            except (ArithmeticError, KeyError, TypeError, ValueError):
                raise InvalidArgument(f"the index has values of type {kind.__name__}, unlike {short(text)}") from None

    def range(self) -> tuple[bytes, bytes, bytes | None]:
        """Return the encoded values [low, high) that meet all conditions, and the family that the bounds belong to."""
        low, high, family = order.FIRST, order.AFTER, None
        for name, value in self.conditions.items():
            if value is None:
                raise InvalidArgument(f"None is not indexed, so it cannot be searched for with {name}")
            try:
                start = order.encode_prefix(value) if name == "prefix" else order.encode(value)
            except (TypeError, ValueError) as error:
                raise InvalidArgument(f"cannot search for {short(value)}: {error}") from None
            end = order.successor(start)
            if name not in ("at_most", "below"):
                low = max(low, end if name == "above" else start)
            if name not in ("at_least", "above"):
                high = min(high, start if name == "below" else end)
            if name != "equals":
                if family not in (None, start[:1]):
                    raise InvalidArgument(f"{name}={short(value)} cannot be compared with the other bound")
                family = start[:1]
        return low, high, family
