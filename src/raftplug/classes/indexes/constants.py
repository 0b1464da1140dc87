"""Identifies the values outside the objects that indexed properties use.

A constant may come from an environment variable or a file, and so change while the code stays the same.  An index that
was saved for other values would be wrong.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Collection, Iterable
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from hashlib import sha256
from types import BuiltinMethodType, FunctionType, MemberDescriptorType, MethodType, ModuleType, NoneType
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from raftplug.classes.scan.scan import UNCHECKED, Scan

_SCALARS: Final = frozenset(
    {NoneType, bool, int, float, str, bytes, range, Decimal, UUID, date, datetime, time, timedelta, timezone, ZoneInfo}
)
# The scan itself follows these to the values that they use.
_CODE: Final = (FunctionType, ModuleType, MemberDescriptorType, property, staticmethod, classmethod)


def constants_digest(kind: type, names: Iterable[str], declared: Collection[type]) -> bytes | None:
    """Return a hash of the constants that the indexes `names` depend on; None if they cannot all be identified."""
    try:
        scan = Scan(kind, names, declared, is_thorough=True, is_latest=True)
        enums = [[*each] for each in (*declared, *scan.named) if issubclass(each, Enum)]
        constants = [(name, _used(value)) for name, value in scan.outside_values.values()]
        return None if scan.is_partial else sha256(repr([constants, _plain(enums)]).encode()).digest()
    except Exception:  # The scan and `_plain` inspect the application's objects.  A rebuild is always right.
        return None


def _used(value: Any) -> Any:
    """Like `_plain`, for a value that the scan has met, which may also be code."""
    if isinstance(value, FunctionType) and getattr(value, UNCHECKED, False):
        raise TypeError("the scan does not see what an unchecked function uses")
    if isinstance(value, MethodType | BuiltinMethodType):
        owner = value.__self__
        return value.__name__, None if inspect.isclass(owner) else _used(owner)
    if isinstance(value, FunctionType | ModuleType):
        return value.__name__
    return None if isinstance(value, _CODE) else _plain(value)


def _plain(value: Any) -> Any:
    """Return data whose `repr` identifies a value in every process.  Raise TypeError if there is none."""
    kind = type(value)
    if kind in _SCALARS or value is NotImplemented:
        return value
    if isinstance(value, Enum):
        return value.name, _plain(value.value)
    if kind is re.Pattern:
        return value.pattern, value.flags
    if kind in (set, frozenset):
        return sorted(repr(_plain(each)) for each in value)
    if kind is dict:
        return _plain([*value.items()])
    if kind is list or isinstance(value, tuple):
        return kind.__name__, [*map(_plain, value)]
    if is_dataclass(kind):
        return kind.__name__, _plain(value.__getstate__())
    raise TypeError(f"a {kind.__name__} cannot be identified")
