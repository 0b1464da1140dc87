"""Converts Decimal, UUID, dates, times and integers beyond 64 bits to plain data, and back.

`SCALARS` has a tag, a writer and a reader for each class.  A value travels as {tag: plain form}, such as
{"~date": "2024-02-29"}.  Only times are difficult: ISO 8601 keeps the offset from UTC, but not the zone that it came
from, and arithmetic across a change to summer time needs the zone.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from importlib import import_module
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

_LONG_ZONE_KEY: Final = 100  # No real zone has a name of this length.


def keeps_zone(value: datetime | time) -> bool:
    """Return whether the plain form has the value's time zone itself, and not merely its offset."""
    zone = value.tzinfo
    return zone is None or type(zone) is timezone or (type(zone) is ZoneInfo and zone.key is not None)


def is_parsed(value: datetime | time) -> bool:
    """Return whether its zone is a `TzInfo`: the fixed offset that pydantic gives to the times that it parses."""
    kind = type(value.tzinfo)
    return kind.__name__ == "TzInfo" and kind.__module__.startswith("pydantic_core")


def as_parsed(value: Any) -> Any:
    """Return a time with its fixed offset as a `TzInfo` again, as pydantic had parsed it."""
    return value.replace(tzinfo=import_module("pydantic_core").TzInfo(value.utcoffset().total_seconds()))


def reloads_zone(value: datetime | time) -> bool:
    """Return whether `keeps_zone` holds, and the time zone database knows the key of the zone."""
    try:
        return keeps_zone(value) and (type(value.tzinfo) is not ZoneInfo or _zone(value.tzinfo.key) is not None)
    except (KeyError, ValueError):
        return False


def _write_time(value: datetime | time) -> Any:
    """Return ISO 8601 text; if that would lose something, [text, `fold`, key of a ZoneInfo, name of a fixed offset]."""
    zone = value.tzinfo
    key = zone.key if type(zone) is ZoneInfo else None
    has_own_name = type(zone) is timezone and zone.tzname(None) != timezone(zone.utcoffset(None)).tzname(None)
    if key is None and not has_own_name and not value.fold:
        return value.isoformat()
    return [value.isoformat(), value.fold, key, value.tzname() if has_own_name else None]


def _time_reader(kind: Any) -> Callable[[Any], Any]:
    """Return the inverse of `_write_time` for `datetime` or `time`."""

    def read(plain: Any) -> Any:
        if type(plain) is str:
            return kind.fromisoformat(plain)
        text, fold, key, name = plain
        value = kind.fromisoformat(text)
        zone = value.tzinfo
        if key:
            zone = _zone(key)
        elif name:
            zone = timezone(value.utcoffset(), name)
        return value.replace(fold=fold, tzinfo=zone)

    return read


def _zone(key: str) -> ZoneInfo:
    """Load a time zone.

    A zone is a file, so a bad key can cause an OSError.  That would stop the replica, as a broken disk must.  Where the
    key is to blame, raise ValueError instead, which only fails the request.
    """
    try:
        return ZoneInfo(key)
    except (IsADirectoryError, NotADirectoryError):
        pass  # The ValueError is raised below, since an OSError as its context would stop the replica too.
    except OSError:
        if len(key) < _LONG_ZONE_KEY:  # Otherwise the file name may be too long.
            raise
    raise ValueError(f"unknown time zone {key[:_LONG_ZONE_KEY]!r}")


def _text_reader(parse: Callable[[str], Any]) -> Callable[[Any], Any]:
    """Return a reader that raises TypeError for anything but text.  `Decimal` alone would also take a float."""
    return lambda plain: parse(str.__str__(plain))


def _write_timedelta(value: timedelta) -> list[int]:
    return [value.days, value.seconds, value.microseconds]


SCALARS: Final[dict[type, tuple[str, Callable[[Any], Any], Callable[[Any], Any]]]] = {
    Decimal: ("~decimal", str, _text_reader(Decimal)),
    UUID: ("~uuid", str, _text_reader(UUID)),
    datetime: ("~datetime", _write_time, _time_reader(datetime)),
    time: ("~time", _write_time, _time_reader(time)),
    date: ("~date", date.isoformat, date.fromisoformat),
    timedelta: ("~timedelta", _write_timedelta, lambda parts: timedelta(*parts)),
    # Python limits the number of decimal digits that it converts, but not that of hexadecimal ones.
    int: ("~int", hex, _text_reader(lambda text: int(text, 16))),
}
"""By class: the tag, and the functions that write and read the plain form."""

READERS: Final = {tag: read for tag, _, read in SCALARS.values()}
"""The functions that read, by tag."""
