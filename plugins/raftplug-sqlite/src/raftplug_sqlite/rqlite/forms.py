"""rqlite's value conversions: of result values, by their column's declared type, and of hex blob parameters."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, Final

_TIME: Final = re.compile(
    r"(\d{4}-\d\d-\d\d)(?:[ T](\d\d:\d\d)(?::(\d\d)(\.\d+)?([+-]\d\d:\d\d)?)?)?Z?",
    re.ASCII,
)
_BLOB: Final = re.compile(r"\s*[xX]'([0-9a-fA-F]*)'\s*")
_EPOCH: Final = datetime(1970, 1, 1)
_MAX_SECONDS: Final = 10**12  # A larger timestamp is interpreted as milliseconds.


def as_time(value: Any) -> Any:
    """Format a timestamp as RFC 3339.  Return any other value unchanged."""
    with suppress(ValueError, OverflowError):
        if type(value) is int:
            since = timedelta(seconds=value) if abs(value) <= _MAX_SECONDS else timedelta(milliseconds=value)
            value = (_EPOCH + since).isoformat()
        if type(value) is str and (match := _TIME.fullmatch(value)):
            day, minute, second, fraction, zone = match.groups("")
            whole = datetime.fromisoformat(f"{day}T{minute or '00:00'}:{second or '00'}").isoformat()
            return whole + fraction[:10].rstrip("0").rstrip(".") + ("Z" if zone[1:] in ("", "00:00") else zone)
    return value


def _as_boolean(value: Any) -> Any:
    return value > 0 if type(value) is int else value


def conversion_of(declared: str) -> Callable[[Any], Any] | None:
    """Return the conversion function for a column with this declared type, or None."""
    if declared in ("date", "datetime", "timestamp"):
        return as_time
    return _as_boolean if declared == "boolean" else None


def parameter_of(text: str) -> str | bytes:
    """Convert a hex literal such as x'0aff' to bytes.  Return any other string unchanged."""
    match = _BLOB.fullmatch(text)
    return bytes.fromhex(match[1]) if match and len(match[1]) % 2 == 0 else text
