"""The kinds of settings.  A kind defines how a string is parsed into a value, and which values are valid.

A field of `Settings` declares its kind with one of the functions here, as in `window_bytes: int = size(1024, least=1)`.
"""

from __future__ import annotations

import contextlib
import os
import re
from dataclasses import Field, dataclass, field
from enum import Enum
from typing import Any, Final

from raftplug import reading
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import short

MOST: Final = (1 << 40) - 1
"""The largest value that any numeric setting can have."""


class Default(int):
    """A setting's default value.  The type distinguishes it from an equal value that was set explicitly."""


class Unit(Enum):
    COUNT = "count"
    BYTES = "bytes"
    MILLISECONDS = "ms"
    MICROSECONDS = "us"
    SWITCH = "0 or 1"


_PER_SECOND: Final = {Unit.MILLISECONDS: 10**3, Unit.MICROSECONDS: 10**6}
_DAY_MS: Final = 86_400_000
_MINUTES_OR_MONTHS: Final = re.compile(r"\s*\+?([0-9._]+)\s*m(?![a-z])", re.IGNORECASE)
# What a shell would have removed from a path.  Docker's --env-file keeps it, and so does an exec-form command.
_SHELL_SYNTAX: Final = {
    "quotes": re.compile(r"""(^|/)["'\u2018\u201c]|["\u2019\u201d]/?$"""),
    "a comment": re.compile(r"\s#"),
    "a variable that is not expanded (in a file, write ${NAME})": re.compile(r"(^|/)\$[A-Za-z_]"),
}


@dataclass(frozen=True)
class Number:
    """The kind of a setting whose value is an integer in some unit.

    Attributes:
        least, most: the smallest and the largest valid value.
        most_text: `most` with its unit, for error messages.
        can_be_off: whether 0 disables a feature, in which case `false` or "off" is accepted for 0.
    """

    unit: Unit
    least: int = 0
    most: int = MOST
    most_text: str = ""
    can_be_off: bool = False

    def parse(self, text: str) -> int:
        """Parse a string, which may include a unit, into a number.  Raise InvalidArgument if it is malformed."""
        if self.unit is Unit.SWITCH and not text.strip().isdecimal():
            return int(reading.boolean(text))
        with contextlib.suppress(InvalidArgument):
            if self.can_be_off and not reading.boolean(text):
                return 0
        if self.unit in _PER_SECOND:
            return self._parse_duration(text)
        return reading.size(text) if self.unit is Unit.BYTES else reading.integer(text)

    def _parse_duration(self, text: str) -> int:
        seconds = reading.duration(text, self.unit.value)
        if not text.strip()[-1].isalpha():
            return reading.integer(text)
        number = round(seconds * _PER_SECOND[self.unit])
        if number / _PER_SECOND[self.unit] != seconds:
            raise InvalidArgument(f"{short(text)} is not a whole number of {self.unit.value}")
        return number

    def unmet(self, value: Any) -> str | None:
        """Return None if `value` is valid, or else the requirement that it violates, such as "at least 1"."""
        if self.unit is Unit.SWITCH and type(value) is bool:
            return None
        if type(value) not in (int, Default) or not 0 <= value <= MOST:
            return f"a whole number from 0 to {MOST}"
        if value < self.least:
            return f"at least {self.least}"
        if value > self.most:
            return f"at most {self.most_text or self.most}"
        return None


class Retention(Number):
    """The kind of a duration after which data is deleted, so that a misread unit would lose that data."""

    def unmet(self, value: Any) -> str | None:
        """Like `Number.unmet`, but also reject less than a second, which is probably meant as a number of days."""
        if (requirement := super().unmet(value)) is None and 0 < value < _PER_SECOND[self.unit]:
            return "0, or at least 1000 milliseconds (a day has 86_400_000)"
        return requirement

    def refuse_ambiguous(self, written: object) -> None:
        """Raise InvalidArgument if a value from a file or a variable probably means more time than it says."""
        text = str(written)
        if found := _MINUTES_OR_MONTHS.match(text):
            raise InvalidArgument(
                f'{short(written)} means minutes, not months: write days, as in "180d", or "{found[1]}min"'
            )
        if not text.strip()[-1:].isalpha() and 0 < (number := self.parse(text)) < _DAY_MS:
            raise InvalidArgument(f'{number} means milliseconds, not days: write a unit, as in "21d" or "6min"')


def check_directory(path: str) -> None:
    """Raise InvalidArgument if a directory's path has shell syntax, which would put the data outside its volume."""
    for what, pattern in _SHELL_SYNTAX.items():
        if pattern.search(path):
            raise InvalidArgument(
                f"the path {path} contains {what}, which would become part of the directory's name: correct the path, "
                "and move the directory there if it exists"
            )


class Directory:
    """The kind of a setting whose value is a directory path.  An empty path disables the feature."""

    def parse(self, text: str) -> str:
        """Parse a string into a path.  A word such as "off" gives the empty path."""
        try:
            is_on = reading.boolean(text)
        except InvalidArgument:
            is_on = None
        if is_on is None:
            check_directory(text.strip())
            return os.path.expanduser(text.strip())
        if is_on:
            raise InvalidArgument(f"expected the path of a directory, not {short(text)}")
        return ""

    def unmet(self, value: Any) -> str | None:
        """Return None if `value` is valid, or else the requirement that it violates."""
        is_path = isinstance(value, str | os.PathLike) and "\0" not in os.fsdecode(value)
        return None if is_path else "a path, or empty"


def kind_of(setting: Field[Any]) -> Number | Directory:
    """Return the kind that a field of `Settings` has declared."""
    kind: Number | Directory = setting.metadata["kind"]
    return kind


def count(default: int, **limits: Any) -> int:
    return _number(default, Unit.COUNT, limits)


def size(default: int, **limits: Any) -> int:
    return _number(default, Unit.BYTES, limits)


def milliseconds(default: int, **limits: Any) -> int:
    return _number(default, Unit.MILLISECONDS, limits)


def microseconds(default: int, **limits: Any) -> int:
    return _number(default, Unit.MICROSECONDS, limits)


def retention() -> int:
    return field(default=0, metadata={"kind": Retention(Unit.MILLISECONDS, can_be_off=True)})


def switch(default: int) -> int:
    return _number(default, Unit.SWITCH, {})


def directory() -> str:
    return field(default="", metadata={"kind": Directory()})


def _number(default: int, unit: Unit, limits: dict[str, Any]) -> int:
    return field(default=default, metadata={"kind": Number(unit, **limits)})
