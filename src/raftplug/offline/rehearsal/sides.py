"""`Side` summarizes many stored values by their types, their sum and an example."""

from __future__ import annotations

import decimal
from collections import Counter
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, Final

from raftplug.classes.stored.json_forms import HIDDEN, to_json
from raftplug.classes.stored.values import Instance
from raftplug.offline.rehearsal.examples import Examples, type_of

ABSENT: Final = object()
_NUMBERS: Final = frozenset({"int", "float", "Decimal"})
_SUMS: Final = decimal.Context(prec=100, traps=[])  # Without traps, an infinity or a NaN shows in the sum.


@dataclass(slots=True)
class Side:
    """A summary of the values that a change affects, either before or after the change.

    Attributes:
        types: how many values have each type.
        sum: the sum of the numeric values, as a decimal string; None if there are none.
        example: the first value, as shortened JSON data.
    """

    types: dict[str, int] = field(default_factory=dict)
    sum: str | None = None
    example: Any = None


def counted(side: Side | None, value: Any, examples: Examples, is_secret: bool) -> Side | None:
    """Add a value to a `Side` and return it.  If `side` is None, a new one is created."""
    if value is ABSENT:
        return None
    if side is None:
        side = Side(example=HIDDEN if is_secret and value is not None else examples.of(value))
    name = type_of(value)
    side.types[name] = side.types.get(name, 0) + 1
    if name in _NUMBERS and type(value) is not Instance and not is_secret:
        if side.sum == HIDDEN or examples.is_secret(value):  # Omitting just the secret would give a wrong sum.
            side.sum = HIDDEN
        else:
            side.sum = str(_SUMS.add(Decimal(side.sum or 0), Decimal(str(to_json(value)))))
    return side


def merged(first: Side | None, second: Side | None) -> Side | None:
    """Return a side with the values of both, and the example of the first."""
    if first is None or second is None:
        return first or second
    if HIDDEN in (first.sum, second.sum):
        total: str | None = HIDDEN
    elif first.sum and second.sum:
        total = str(_SUMS.add(Decimal(first.sum), Decimal(second.sum)))
    else:
        total = first.sum or second.sum
    return Side(dict(Counter(first.types) + Counter(second.types)), total, first.example)
