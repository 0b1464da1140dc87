"""Validates the arguments that the client classes share."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Mapping
from datetime import timedelta
from functools import wraps
from typing import Any, TypeVar, cast

from raftplug import Client
from raftplug.errors import InvalidArgument
from raftplug.reading import duration
from raftplug_primitives.machine.fields import LEAST_TTL_S, MOST_TTL_S

Duration = float | str | timedelta
"""A number of seconds, a timedelta, or a string such as "500ms" or "5m"."""
_Method = TypeVar("_Method", bound=Callable[..., Any])


def check_place(client: Any, name: Any) -> None:
    """Raise InvalidArgument unless `client` is a `Client` and `name` is a string."""
    if not isinstance(client, Client):
        raise InvalidArgument(f"client must be a raftplug.Client, not {type(client).__name__}")
    if type(name) is not str:
        raise InvalidArgument(f"name must be text, not {type(name).__name__}")


def refuse_one_value(values: object, method: str) -> None:
    """Raise InvalidArgument if `method` got a string, bytes or a mapping, whose parts it would store one by one."""
    if isinstance(values, str | bytes | bytearray | Mapping):
        raise InvalidArgument(
            f"{method} takes several values, not one {type(values).__name__}: put it in a list, or pass list(…) of it "
            "to store its parts"
        )


def holder_of(holder: Any) -> str:
    """Validate a holder name and return it; None gives the default, "HOSTNAME:PID".  Raises InvalidArgument."""
    if holder is None:
        return f"{socket.gethostname()}:{os.getpid()}"
    if type(holder) is not str:
        raise InvalidArgument(f"holder must be text, not {type(holder).__name__}")
    return holder


def ttl_of(ttl: Any) -> float:
    """Convert a TTL to seconds.  Raises InvalidArgument if it is not a duration of 1 to 86,400 seconds."""
    seconds = _seconds(ttl)
    if seconds is None or not LEAST_TTL_S <= seconds <= MOST_TTL_S:
        raise InvalidArgument(f"ttl must be 1 to 86,400 seconds, not {ttl!r}")
    return float(seconds)


def seconds_of(timeout: Any) -> float | None:
    """Convert a timeout to seconds; None stays None.  Raises InvalidArgument if it is not a non-negative duration."""
    if timeout is None:
        return None
    seconds = _seconds(timeout)
    if seconds is None or not seconds >= 0:
        raise InvalidArgument(f"timeout must be a non-negative duration, or None for no limit, not {timeout!r}")
    return float(seconds)


def _seconds(value: Any) -> float | None:
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, str):
        try:
            return duration(value)
        except InvalidArgument:
            return None
    return value if type(value) in (int, float) else None


def leading_flag(name: str) -> Callable[[_Method], _Method]:
    """Return a method decorator that turns a leading bool argument into the keyword argument `name`.

    This makes calls in the standard library's style, such as `acquire(True, 5)`, work too.
    """

    def decorate(method: _Method) -> _Method:
        @wraps(method)
        def call(self: Any, *arguments: Any, **options: Any) -> Any:
            if arguments and type(arguments[0]) is bool:
                return method(self, *arguments[1:], **{name: arguments[0]}, **options)
            return method(self, *arguments, **options)

        return cast(_Method, call)

    return decorate
