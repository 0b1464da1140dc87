"""A *point* in a log, as a person names it: an entry's index, or a time."""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, timedelta
from typing import Final

from raftplug._util.foreign import short
from raftplug.errors import InvalidArgument

Point = int | datetime
"""An index, or a time with its zone."""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_INDEX: Final = re.compile(r"[0-9]{1,19}")
_TIME_OF_DAY: Final = re.compile(r"\d\d:")
_UTC_NAME: Final = re.compile(r" ?(UTC|GMT)$", re.IGNORECASE)
# `fromisoformat` alone takes any character after the date, so it would read "2026-03-01+02:00" as two o'clock.
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d($|[Tt ])")


def parse_point(text: str) -> Point:
    """Read digits as an index, and anything else as `parse_time` does."""
    return int(text) if _INDEX.fullmatch(text.strip()) else parse_time(text)


def parse_time(text: str) -> datetime:
    """Read a time in ISO 8601.  Without a zone it is local, and without a date it is today's.

    Raises:
        InvalidArgument: it is malformed, or a change of the clocks has repeated or skipped that local time.
    """
    text = text.strip()
    dated = f"{date.today()} {text}" if _TIME_OF_DAY.match(text) else text
    try:
        if not _DATE.match(dated):
            raise ValueError
        time = datetime.fromisoformat(_UTC_NAME.sub("Z", dated))
        first, second = (time.replace(fold=fold).astimezone() for fold in (0, 1))
    except (ValueError, OverflowError, OSError):
        forms = "14:05, 2026-03-01T14:05:30 or 2026-03-01T14:05:30+01:00"
        raise InvalidArgument(f"{short(text)} is not a time: write it like {forms}") from None
    if first != second:
        raise InvalidArgument(
            f"the local time {text} is ambiguous, because the clocks changed then: "
            f"write {first.isoformat()} or {second.isoformat()}"
        )
    return first


def microseconds(time: datetime) -> int:
    """Return a time as µs since 1970, without the rounding of a float."""
    return (time - _EPOCH) // timedelta(microseconds=1)


def shown_time(time_us: int) -> str:
    """Return µs since 1970 as local time with its zone, which `parse_time` reads back exactly."""
    return (_EPOCH + timedelta(microseconds=time_us)).astimezone().isoformat(timespec="microseconds")
