"""Validation of time, count and size arguments, with the same rules for every public function and for both cores.

A time is a number of seconds: an int, a float, or another number that `float` accepts (a Decimal, a NumPy number).
None, infinity and any number above 10^9 (31 years) mean no limit.  A bool, a string, NaN or a negative number raises
InvalidArgument before the function has any other effect.  As in the standard library, functions that only wait for an
operation that has already started (`Future.result`, `Subscription.get`, `Node.join`) treat a negative number as 0,
since it is the time remaining until a deadline that has passed.

A count or a size is an integer within bounds that each function specifies.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Mapping
from typing import Any, Final

from raftplug.base.constants import LEASE, LINEARIZABLE, STALE, Consistency
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import is_interrupt, short

__all__ = ["seconds", "whole"]

Seconds = float | None
"""The type of a time argument.  Compiled code would convert a literal `float | None` parameter before validation."""
LONGEST_S: Final = 1e9
"""Any time longer than this means no limit."""


def seconds(value: Any, what: str = "timeout", *, past: bool = False) -> float | None:
    """Validate a timeout, and return it in seconds, or None for no limit.

    Args:
        value: a number of seconds; None or infinity means no limit.
        what: the argument's name in the error message.
        past: whether to accept a negative number and treat it as 0.

    Raises:
        InvalidArgument: the value is not a valid time.
    """
    if value is None:
        return None
    number = _number(value)
    if number is None or (number < 0 and not past):
        least = "" if past else " (0 or more)"
        raise InvalidArgument(f"{what} must be a number of seconds{least}, or None for no limit, not {short(value)}")
    return None if number > LONGEST_S else max(number, 0.0)


def finite(value: Any, what: str, most_s: float = LONGEST_S) -> float:
    """Validate a time that must be finite, and return it in seconds; `what` is its name in the error message.

    Raises:
        InvalidArgument: the value is not a number of seconds above 0 and at most `most_s`.
    """
    number = _number(value)
    if number is None or not 0 < number <= most_s:
        most = f" and at most {most_s:,.0f}" if number is not None and number > most_s else ""
        raise InvalidArgument(f"{what} must be a number of seconds above 0{most}, not {short(value)}")
    return number


def whole(value: Any, what: str, least: int, most: int) -> int:
    """Validate a count or a size, and return it as an int; `what` is the argument's name in the error message.

    Raises:
        InvalidArgument: the value is not an integer in [least, most].
    """
    number = None
    if type(value) is not bool:
        try:
            number = int(operator.index(value))
        except Exception:
            number = None
    if number is None or not least <= number <= most:
        raise InvalidArgument(f"{what} must be a whole number from {least} to {most}, not {short(value)}")
    return number


def check_consistency(consistency: object) -> Consistency:
    """Validate the consistency level of a read, and return it.  Raises InvalidArgument for an unknown level."""
    if type(consistency) is str and consistency in (LINEARIZABLE, LEASE, STALE):
        return consistency  # type: ignore[return-value]
    raise InvalidArgument(f"consistency must be {LINEARIZABLE!r}, {LEASE!r} or {STALE!r}, not {short(consistency)}")


def refuse_one_value(values: object, what: str) -> None:
    """Raise InvalidArgument if `what`, an argument that takes several values, is a string, bytes or a mapping.

    Iterating over those yields characters, integers or keys, which is rarely what the caller wants.
    """
    for kind, part in ((str, "character"), (bytes | bytearray, "byte"), (Mapping, "key")):
        if isinstance(values, kind):
            raise InvalidArgument(
                f"{what} is a {type(values).__name__} object, so each {part} would count as one item: put a single "
                f"item in a list, or call list() on it if you mean its {part}s"
            )


def _number(value: Any) -> float | None:
    """Convert a number to a float, or to infinity if it is too large.  Return None for NaN or a non-number."""
    kind = type(value)
    if kind is not float:
        try:
            if kind is bool or not (hasattr(kind, "__float__") or hasattr(kind, "__index__")):
                return None  # `float` would accept a string.
            value = float(value)
        except OverflowError:
            return _infinity(value)
        except Exception as error:
            if is_interrupt(error):
                raise
            return None
    return None if math.isnan(value) else float(value)


def _infinity(value: Any) -> float | None:
    try:
        return math.inf if value > 0 else -math.inf
    except Exception:
        return None
