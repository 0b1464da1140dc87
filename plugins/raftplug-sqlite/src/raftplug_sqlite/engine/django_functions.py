"""The SQL functions that Django's SQLite queries call.  They run on the nodes, so their results must never change."""

import hashlib
import math
import operator
from collections.abc import Callable
from fractions import Fraction
from functools import partial
from typing import Any, Final

from raftplug_sqlite.engine import django_times as times
from raftplug_sqlite.libraries import Function

_MAX_CHARACTERS: Final = 2 << 20


def _cycled(text: Any, length: int) -> Any:
    if length > _MAX_CHARACTERS:
        raise ValueError("string or blob too big")
    return text and (text * (length // len(text) + 1))[:length]


def _padded(is_left: bool, text: Any, length: int, fill: Any) -> Any:
    padding = _cycled(fill, length - len(text))
    return (padding + text if is_left else text + padding)[:length]


def _digest(name: str, text: str) -> str:
    return hashlib.new(name, text.encode(), usedforsecurity=False).hexdigest()


def _unless_null(call: Callable[..., Any], *arguments: Any) -> Any:
    return None if None in arguments else call(*arguments)


class _Spread:
    """An aggregate for the variance or the standard deviation.

    It uses exact sums, so the order of the rows does not matter and the rows need not be stored.
    """

    def __init__(self, is_sample: bool, is_root: bool) -> None:
        self._is_sample, self._is_root, self._count = is_sample, is_root, 0
        self._sum: int | Fraction = 0
        self._squares: int | Fraction = 0

    def step(self, value: Any) -> None:
        if value is not None:
            exact = value if type(value) is int else Fraction(float(value))
            self._count, self._sum, self._squares = self._count + 1, self._sum + exact, self._squares + exact * exact

    def final(self) -> float | None:
        if (freedom := self._count - self._is_sample) <= 0:
            return None
        variance = float((self._count * self._squares - self._sum**2) / (self._count * freedom))
        return math.sqrt(variance) if self._is_root else variance


class _Fold:
    """An aggregate that reduces the non-NULL values with a binary function."""

    def __init__(self, combine: Callable[[Any, Any], Any]) -> None:
        self._combine = combine
        self._result: Any = None

    def step(self, value: Any) -> None:
        if value is not None:
            self._result = value if self._result is None else self._combine(self._result, value)

    def final(self) -> Any:
        return self._result


_Table = dict[str, tuple[int, Callable[..., Any]]]
_STRICT: Final[_Table] = {
    "django_time_diff": (2, times.difference_of_times),
    "django_timestamp_diff": (2, times.difference),
    "django_format_dtdelta": (3, times.combined),
    "bitxor": (2, operator.xor),
    "cot": (1, lambda angle: 1 / math.tan(angle)),
    "lpad": (3, partial(_padded, True)),
    "rpad": (3, partial(_padded, False)),
    "repeat": (2, lambda text, count: _cycled(text, len(text) * operator.index(count))),
    "reverse": (1, lambda text: text[::-1]),
    **{name: (1, partial(_digest, name)) for name in ("md5", "sha1", "sha224", "sha256", "sha384", "sha512")},
}
_SCALARS: Final[_Table] = {
    "django_date_extract": (2, times.part),
    "django_time_extract": (2, times.part_of_time),
    "django_datetime_extract": (4, times.part),
    "django_date_trunc": (4, times.truncated_date),
    "django_time_trunc": (4, times.truncated_time),
    "django_datetime_trunc": (4, times.truncated),
    "django_datetime_cast_date": (3, times.date_of),
    "django_datetime_cast_time": (3, times.time_of),
    **{name: (count, partial(_unless_null, call)) for name, (count, call) in _STRICT.items()},
}
_AGGREGATES: Final[dict[str, Callable[[], Any]]] = {
    "var_pop": partial(_Spread, is_sample=False, is_root=False),
    "var_samp": partial(_Spread, is_sample=True, is_root=False),
    "stddev_pop": partial(_Spread, is_sample=False, is_root=True),
    "stddev_samp": partial(_Spread, is_sample=True, is_root=True),
    "any_value": partial(_Fold, lambda first, _: first),
    "bit_and": partial(_Fold, operator.and_),
    "bit_or": partial(_Fold, operator.or_),
    "bit_xor": partial(_Fold, operator.xor),
}
FUNCTIONS: Final = [
    *(Function(name, *each) for name, each in _SCALARS.items()),
    *(Function(name, 1, start, aggregate=True) for name, start in _AGGREGATES.items()),
]
