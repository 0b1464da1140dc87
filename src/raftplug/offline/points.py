"""Parses and formats a *point* in a log, which a user specifies as an entry's index or as a time."""

from __future__ import annotations

import re
from datetime import UTC, datetime, time, timedelta
from typing import Final

from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import short

Point = int | datetime
"""A log index, or a timezone-aware time."""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_INDEX: Final = re.compile(r"[0-9]{1,19}")
_UTC_NAME: Final = re.compile(r" *(UTC|GMT|Z)$", re.IGNORECASE)
_SHORT_HOUR: Final = re.compile(r"(^|[Tt ])(\d:)")
# The accepted time formats.  `fromisoformat` accepts more, but misreads some: "14.05" as 14:00:00.05, "14-05" as 14:00
# in the zone -05:00, and "2026-03-01+02:00" as two o'clock.
_TIME: Final = re.compile(
    r"""
    (?: (?P<date> \d{4}-\d\d-\d\d ) (?: $ | [Tt\ ](?=\d) ) | (?=\d\d:) )
    (?P<time>
        (?! \d\d-\d+$ )
        \d\d (?: :?\d\d (?: :?\d\d (?: [.,]\d+ )? )? )?
        (?: Z | \ ?[+-] \d\d (?: :?[0-5]\d ){0,2} )?
    )?
    """,
    re.VERBOSE,
)


def parse_point(text: str) -> Point:
    """Parse a string of digits as a log index, and anything else as a time; see `parse_time`."""
    return int(text) if _INDEX.fullmatch(text.strip()) else parse_time(text)


def parse_time(text: str) -> datetime:
    """Parse an ISO 8601 time.  The zone defaults to local time, and the date to today in the time's zone.

    Raises:
        InvalidArgument: `text` is malformed, or is a local time that a daylight saving change repeated or skipped.
    """
    text = text.strip()
    try:
        moment = _as_written(text)
        first, second = (moment.replace(fold=fold).astimezone() for fold in (0, 1))
    except (ValueError, OverflowError, OSError):
        forms = "14:05, 2026-03-01T14:05:30 or 2026-03-01T14:05:30+01:00"
        raise InvalidArgument(f"{short(text)} is not a time: write it like {forms}") from None
    if first != second:
        raise InvalidArgument(
            f"the local time {text} is ambiguous, because the clocks changed then: "
            f"write {first.isoformat()} or {second.isoformat()}"
        )
    return first


def _as_written(text: str) -> datetime:
    """Parse a time, which is naive unless `text` names a zone.  Raise ValueError if it is malformed."""
    parts = _TIME.fullmatch(_SHORT_HOUR.sub(r"\g<1>0\2", _UTC_NAME.sub("Z", text)))
    if parts is None:
        raise ValueError
    time_of_day = (parts["time"] or "00:00").replace(" ", "")
    day = parts["date"] or datetime.now(time.fromisoformat(time_of_day).tzinfo).date()
    return datetime.fromisoformat(f"{day}T{time_of_day}")


def microseconds(moment: datetime) -> int:
    """Convert a time to µs since 1970, without floating-point rounding."""
    return (moment - _EPOCH) // timedelta(microseconds=1)


def shown_time(time_us: int) -> str:
    """Format µs since 1970 as local time with its UTC offset, which `parse_time` reads back exactly."""
    return (_EPOCH + timedelta(microseconds=time_us)).astimezone().isoformat(timespec="microseconds")
