"""Calendar arithmetic on the strings in which Django stores dates and times.  Durations are in microseconds."""

import operator
import re
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from functools import cache
from importlib.resources import files
from io import BytesIO
from typing import Any, Final
from zoneinfo import ZoneInfo

_CLOCK: Final = r"(\d\d?):(\d\d?):(\d\d?)(?:\.(\d{0,6})\d{0,30})?"
_TIME: Final = re.compile(_CLOCK, re.ASCII)
_STAMP: Final = re.compile(rf"(\d{{1,4}})-(\d\d?)-(\d\d?)(?: {_CLOCK}(?:[+-][\d:]{{1,8}})?)?", re.ASCII)
_SHIFTED: Final = re.compile(r"(.{0,64})([+-])(\d\d|\d(?=:)):?(\d\d)?", re.ASCII)
_UNITS: Final = ("year", "month", "day", "hour", "minute", "second")
_PARTS: Final[dict[str, Callable[[Any], int]]] = {
    **{unit: operator.attrgetter(unit) for unit in (*_UNITS, "microsecond")},
    "quarter": lambda day: (day.month + 2) // 3,
    "iso_year": lambda day: day.isocalendar()[0],
    "week": lambda day: day.isocalendar()[1],
    "iso_week_day": lambda day: day.isocalendar()[2],
    "week_day": lambda day: day.toordinal() % 7 + 1,
}
_OPERATORS: Final = {"+": operator.add, "-": operator.sub, "*": operator.mul, "/": operator.truediv}


@cache
def zone_files() -> dict[str, bytes]:
    """Return the contents of the tzdata package's zone files, by zone name.

    All files are read up front, because the package may be upgraded while the node is running.
    """
    root = files("tzdata")
    return {name: (root / f"zoneinfo/{name}").read_bytes() for name in (root / "zones").read_text().split()}


@cache
def _zone(name: str) -> ZoneInfo:
    return ZoneInfo.from_file(BytesIO(zone_files()[name]))


def _parsed(pattern: re.Pattern[str], text: Any) -> Any:
    """Parse a string into a date, time or datetime.  Return None if it is invalid."""
    if not (match := type(text) is str and pattern.fullmatch(text)):
        return None
    *fields, fraction = match.groups("")
    numbers: list[Any] = [int(each) for each in (*fields, fraction and fraction.ljust(6, "0")) if each]
    try:
        return (time if pattern is _TIME else date if len(numbers) == 3 else datetime)(*numbers)
    except ValueError:
        return None


def _local(text: Any, zone: str | None, stored_in: str | None) -> Any:
    """Parse a stored date or datetime, and convert a datetime from the time zone `stored_in` to `zone`.

    `zone` is a zone name, an offset such as "+02:00", or a name followed by an offset.  Return None for invalid text.
    """
    value = _parsed(_STAMP, text)
    if type(value) is not datetime or not zone or not stored_in or zone == stored_in:
        return value
    if match := _SHIFTED.fullmatch(zone):
        zone = match[1] or stored_in
        value += timedelta(hours=int(match[2] + match[3]), minutes=int(match[2] + (match[4] or "0")))
    return value.replace(tzinfo=_zone(stored_in)).astimezone(_zone(zone)).replace(tzinfo=None)


def _start_of(unit: str, value: Any) -> datetime:
    if unit == "week":
        return datetime.fromordinal(value.toordinal() - value.weekday())
    if unit == "quarter":
        return datetime(value.year, 3 * _PARTS[unit](value) - 2, 1)
    kept = _UNITS[: _UNITS.index(unit) + 1]
    return datetime.min.replace(**{each: getattr(value, each) for each in kept if hasattr(value, each)})


def part(unit: str, text: Any, zone: str | None = None, stored_in: str | None = None) -> Any:
    return (value := _local(text, zone, stored_in)) and _PARTS[unit](value)


def part_of_time(unit: str, text: Any) -> Any:
    return (value := _parsed(_TIME, text)) and _PARTS[unit](value)


def truncated(unit: str, text: Any, zone: str | None, stored_in: str | None) -> Any:
    return (value := _local(text, zone, stored_in)) and str(_start_of(unit, value))


def truncated_date(unit: str, text: Any, zone: str | None, stored_in: str | None) -> Any:
    return (start := truncated(unit, text, zone, stored_in)) and start[:10]


def truncated_time(unit: str, text: Any, zone: str | None, stored_in: str | None) -> Any:
    return (value := _local(text, zone, stored_in) or _parsed(_TIME, text)) and str(_start_of(unit, value).time())


def date_of(text: Any, zone: str | None, stored_in: str | None) -> Any:
    return (value := _local(text, zone, stored_in)) and str(value)[:10]


def time_of(text: Any, zone: str | None, stored_in: str | None) -> Any:
    return (value := _local(text, zone, stored_in)) and str(value.time())


def difference(end: Any, start: Any) -> Any:
    return (_parsed(_STAMP, end) - _parsed(_STAMP, start)) // timedelta.resolution


def difference_of_times(end: Any, start: Any) -> Any:
    return difference("1-1-1 " + end, "1-1-1 " + start)


def combined(symbol: str, *operands: Any) -> Any:
    """Add or subtract dates and durations, or scale a duration."""
    operation = _OPERATORS[symbol.strip()]
    if operation in (operator.add, operator.sub):
        values = [each * timedelta.resolution if type(each) is int else _parsed(_STAMP, each) for each in operands]
        return None if None in values else str(operation(*values))
    return operation(*(each if type(each) is int else float(each) for each in operands))
