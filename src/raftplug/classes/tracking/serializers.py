"""Makes the serializers that go by a value's exact class treat a stored value like a plain one.

A call that was logged before protocol 10 must have its old outcome, so each adjustment is off during such a call.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from functools import cache
from importlib import import_module
from typing import Any, Final, TypeVar

from raftplug.classes.tracking.current import Tracked, current_rules
from raftplug.typed.sets import SortedFrozenSet, SortedSet
from raftplug.typed.types import STANDS_FOR

T = TypeVar("T")
_FIELDS: Final = "__dataclass_fields__"
_dataclasses: dict[type, Any] = {}  # The fields of each tracked class that stands for a dataclass.


@cache
def teach_yaml() -> None:
    """Give PyYAML's dumpers a representer for stored values.

    This imports PyYAML if it is installed.  Otherwise a method that imports it would get a different text at first.
    """
    try:
        dumpers = [import_module("yaml.representer").SafeRepresenter]
    except ImportError:
        return
    for dumper in dumpers:  # The loop appends to this list.
        dumpers += dumper.__subclasses__()
        if dumper is dumpers[0] or "yaml_multi_representers" in vars(dumper):  # The others inherit a table.
            for kind in (Tracked, SortedSet, SortedFrozenSet):
                dumper.add_multi_representer(kind, _represent)


def _represent(dumper: Any, value: Any) -> Any:
    """Return the YAML node for `value`, by the representer that PyYAML would choose for a plain value."""
    kind = type(value)
    exact = dumper.yaml_representers.get(STANDS_FOR[kind]) if kind in STANDS_FOR else None
    if exact is not None and current_rules().acts_as_plain:
        return exact(dumper, copy(value))  # The copy has the plain class.  PyYAML finds aliases by the original.
    by_base = [dumper.yaml_multi_representers.get(base) for base in (*kind.__mro__, None)]
    others = (each for each in (*by_base, dumper.yaml_representers[None]) if each not in (None, _represent))
    return next(others)(dumper, value)


def show_fields(tracked: type, kind: type) -> None:
    """Let orjson recognize the tracked subclass of a dataclass.  It does not look at base classes."""
    if _FIELDS in vars(kind):
        _dataclasses[tracked] = vars(kind)[_FIELDS]
        type.__setattr__(tracked, _FIELDS, _dataclasses[tracked])


def hiding_fields(work: Callable[..., T], arguments: tuple[Any, ...]) -> T:
    """Call `work(*arguments)` as if `show_fields` had never been called."""
    hidden = [tracked for tracked in list(_dataclasses) if _FIELDS in vars(tracked)] if "orjson" in sys.modules else []
    for tracked in hidden:
        with suppress(AttributeError):  # Another group's thread may have been faster.
            type.__delattr__(tracked, _FIELDS)
    try:
        return work(*arguments)
    finally:
        for tracked in hidden:
            type.__setattr__(tracked, _FIELDS, _dataclasses[tracked])
