"""The gauges that a state machine publishes with its optional method `state_gauges()`."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from itertools import islice
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import described, short_or_type

__all__ = ["Gauge", "read_gauges"]

MAX_GAUGES: Final = 1_000
"""The maximum number of gauges per group."""
_MAX_LABELS: Final = 8
_MAX_CHARACTERS: Final = 256  # The maximum length of a label value or a help text.
_NAME: Final = re.compile(r"[a-z][a-z0-9_]{0,63}")
_RESERVED: Final = ("group", "node")


class Gauge(NamedTuple):
    """One measurement of a state machine, such as `Gauge("queue_ready_jobs", 3, {"tube": "mail"})`.

    Args:
        name: up to 64 lowercase letters, digits and underscores, starting with a letter.  The metric is
            `raftplug_machine_NAME`.
        value: a finite number.
        labels: up to 8 labels.  Their names follow the same rules as `name`, and must not be "group" or "node".  Their
            values are strings of up to 256 characters.
        help: a description of the gauge, of up to 256 characters.
    """

    name: str
    value: float
    labels: Mapping[str, str] = MappingProxyType({})
    help: str = ""


def read_gauges(machine: Any) -> tuple[list[Gauge], str | None]:
    """Return a state machine's valid gauges and the first error, if any.  Pass this function to `Node.read`."""
    found: dict[object, Gauge] = {}
    error = None
    try:
        method = getattr(getattr(machine, "_raftplug_machine", machine), "state_gauges", tuple)
        for count, given in enumerate(islice(method(), MAX_GAUGES + 1)):
            if count == MAX_GAUGES:
                raise InvalidArgument(f"more than {MAX_GAUGES:,} gauges; the rest is omitted")
            try:
                gauge = _checked(given)
                # Prometheus treats a label with an empty value as absent.
                series = gauge.name, frozenset(pair for pair in gauge.labels.items() if pair[1])
                if found.setdefault(series, gauge) is not gauge:
                    raise InvalidArgument(f"gauge {gauge.name} occurs twice with the same labels")
            except (InvalidArgument, OverflowError) as invalid:
                error = error or described(invalid)
    except BaseException as raised:  # Even SystemExit: monitoring must not stop a node.
        error = error or described(raised)
    return list(found.values()), error


def _checked(given: object) -> Gauge:
    if not isinstance(given, Gauge):
        raise InvalidArgument(f"expected a raftplug.Gauge, not {short_or_type(given)}")
    name = _name(given.name)
    if not isinstance(given.value, int | float) or not math.isfinite(given.value):
        raise InvalidArgument(f"gauge {name} needs a finite number, not {short_or_type(given.value)}")
    labels = given.labels
    if not isinstance(labels, Mapping) or len(labels) > _MAX_LABELS or any(each in labels for each in _RESERVED):
        raise InvalidArgument(
            f"gauge {name} needs a dict of at most {_MAX_LABELS} labels; the names 'group' and 'node' are reserved"
        )
    return Gauge(name, float(given.value), {_name(key): _text(text) for key, text in labels.items()}, _text(given.help))


def _name(given: object) -> str:
    if not isinstance(given, str) or not _NAME.fullmatch(given):
        raise InvalidArgument(f"invalid name {short_or_type(given)}: it must match {_NAME.pattern}")
    return _text(given)


def _text(given: object) -> str:
    if not isinstance(given, str) or len(given) > _MAX_CHARACTERS:
        raise InvalidArgument(f"expected a string of at most {_MAX_CHARACTERS} characters, not {short_or_type(given)}")
    return str.encode(given, errors="backslashreplace").decode()
