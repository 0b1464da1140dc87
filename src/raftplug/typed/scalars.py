"""The plain form of Decimal, UUID, dates, times and large integers."""

from __future__ import annotations

from collections.abc import Callable
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from importlib import import_module
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo


def keeps_zone(value: datetime | time) -> bool:
    """Whether the plain form has the time zone itself; of any other zone it has the offset."""
    zone = value.tzinfo
    return zone is None or type(zone) is timezone or (type(zone) is ZoneInfo and zone.key is not None)


def is_parsed(value: datetime | time) -> bool:
    """Whether its zone is the fixed offset that pydantic gives to the times that it parses."""
    kind = type(value.tzinfo)
    return kind.__name__ == "TzInfo" and kind.__module__.startswith("pydantic_core")


def as_parsed(value: Any) -> Any:
    """Give a time with a fixed offset that zone again."""
    return value.replace(tzinfo=import_module("pydantic_core").TzInfo(value.utcoffset().total_seconds()))


def reloads_zone(value: datetime | time) -> bool:
    """Whether `keeps_zone` holds, and the key of the zone is one that the time zone database knows."""
    try:
        return keeps_zone(value) and (type(value.tzinfo) is not ZoneInfo or _zone(value.tzinfo.key) is not None)
    except (KeyError, ValueError):
        return False


def _clock_text(value: datetime | time) -> Any:
    """ISO 8601; or a list of that, `fold`, the key of a ZoneInfo, and the name of a fixed offset."""
    zone = value.tzinfo
    key = zone.key if type(zone) is ZoneInfo else None
    is_named = type(zone) is timezone and zone.tzname(None) != timezone(zone.utcoffset(None)).tzname(None)
    if key is None and not is_named and not value.fold:
        return value.isoformat()
    return [value.isoformat(), value.fold, key, value.tzname() if is_named else None]


def _clock_reader(kind: Any) -> Callable[[Any], Any]:
    def read(plain: Any) -> Any:
        if type(plain) is str:
            return kind.fromisoformat(plain)
        text, fold, key, name = plain
        value = kind.fromisoformat(text)
        zone = _zone(key) if key else timezone(value.utcoffset(), name) if name else value.tzinfo
        return value.replace(fold=fold, tzinfo=zone)

    return read


def _zone(key: str) -> ZoneInfo:
    try:
        return ZoneInfo(key)
    except (IsADirectoryError, NotADirectoryError):
        pass  # Raised below, without this context: an OSError would stop the replica.
    except OSError:
        if len(key) < 100:
            raise
    raise ValueError(f"unknown time zone {key[:100]!r}")


def _text(read: Callable[[str], Any]) -> Callable[[Any], Any]:
    return lambda plain: read(str.__str__(plain))


SCALARS: Final[dict[type, tuple[str, Callable[[Any], Any], Callable[[Any], Any]]]] = {
    Decimal: ("~decimal", str, _text(Decimal)),
    UUID: ("~uuid", str, _text(UUID)),
    datetime: ("~datetime", _clock_text, _clock_reader(datetime)),
    time: ("~time", _clock_text, _clock_reader(time)),
    date: ("~date", date.isoformat, date.fromisoformat),
    timedelta: ("~timedelta", lambda each: [each.days, each.seconds, each.microseconds], lambda it: timedelta(*it)),
    int: ("~int", hex, _text(lambda text: int(text, 16))),
}
"""By class: the tag, and the functions that write and read the plain form."""

READERS: Final = {tag: read for tag, _, read in SCALARS.values()}
