"""`Search`: the arguments of `find` and `count`, which callers and nodes check in the same way."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum, Flag
from typing import Any, Final
from uuid import UUID

from raftplug.arguments import whole
from raftplug.classes.calls import MOST_KEYS
from raftplug.classes.indexes import order
from raftplug.classes.indexes.entries import cursor_in
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import short, type_name

CONDITIONS: Final = ("equals", "at_least", "above", "at_most", "below", "prefix")
FLAGS: Final = ("count", "descending", "skip_failed", "as_text")

# A subclass precedes its base class.
_PARSERS: Final[dict[type, Callable[[str], Any]]] = {
    bool: {"true": True, "false": False}.__getitem__,
    float: Decimal,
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

    def parse(self, samples: list[Any], holds: Callable[[Any], bool]) -> None:
        """Convert the conditions from text to the type of `samples`, which are values that the index holds.

        `holds(value)` returns whether the index has that exact value.
        """
        first, *others = {type(each) for each in samples}
        members = first.__members__ if issubclass(first, Enum) and not others else {}
        samples = [*map(order.plain_value, samples)]
        if len({order.encode(each)[:1] for each in samples}) > 1:
            raise InvalidArgument(f"the index {self.index} has values of several types: search it in Python")
        kind = next((kind for kind in _PARSERS if any(isinstance(each, kind) for each in samples)), None)
        if kind is None:
            raise InvalidArgument(f"the index has values of type {type_name(samples[0])}: search it in Python")
        values = [member.value for member in members.values()]
        for name, text in self.conditions.items():
            if name != "prefix" and text in members and text not in values:
                self.conditions[name] = members[text].value
                continue
            value = self.conditions[name] = _parsed(text, kind, holds)
            # Flags can be combined, so a number that is no member's value may still occur.
            if name == "equals" and members and not (issubclass(first, Flag) or value in values or holds(value)):
                raise InvalidArgument(f"{short(text)} is no member of {first.__name__}: use one of {short([*members])}")

    def range(self) -> tuple[bytes, bytes, bytes | None]:
        """Return the encoded values [low, high) that meet all conditions, and the family that the bounds belong to."""
        low, high, family = order.FIRST, order.AFTER, None
        for name, value in self.conditions.items():
            if value is None:
                raise InvalidArgument("None is not indexed: index a property that returns whether the value is None")
            if isinstance(value, list | set | frozenset):
                raise InvalidArgument(f"cannot search for {short(value)}: search for one element at a time")
            try:
                start = order.encode_prefix(value) if name == "prefix" else order.encode(value)
            except (TypeError, ValueError) as error:
                raise InvalidArgument(f"cannot search for {short(value)}: {error}") from None
            end = order.successor(start)
            if name not in ("at_most", "below"):
                low = max(low, end if name == "above" else start)
            if name not in ("at_least", "above"):
                high = min(high, start if name == "below" else end)
            if name != "equals" or self.as_text:  # Text of the wrong type is a mistake, such as a missing time zone.
                if family not in (None, start[:1]):
                    raise InvalidArgument(f"{name}={short(value)} cannot be compared with the other bound")
                family = start[:1]
        return low, high, family


def _parsed(text: str, kind: type, holds: Callable[[Any], bool]) -> Any:
    """Return the value that a text stands for in an index with values of this type."""
    try:
        value = _PARSERS[kind](text)
    except (ArithmeticError, KeyError, TypeError, ValueError):
        raise InvalidArgument(f"the index has values of type {kind.__name__}, unlike {short(text)}") from None
    if not (isinstance(value, Decimal) and value.is_finite()):
        return value
    # The float 0.1 and Decimal("0.1") look alike but differ, and an index may have either.
    rounded = float(value)
    if Decimal(repr(rounded)) != value or Decimal.from_float(rounded) == value or not holds(rounded):
        return value
    if holds(value):
        raise InvalidArgument(f"the index has {short(text)} both as a float and as a Decimal: search it in Python")
    return rounded
