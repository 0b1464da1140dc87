"""Predicts whether formatting a value would take practically forever, without formatting it.

The `repr` that dataclasses, attrs and pydantic generate shows an object once for each path that leads to it.  So its
length is exponential in the size of a graph: a few dozen objects that list each other are too many.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import fields, is_dataclass
from types import SimpleNamespace
from typing import Any, Final

from raftplug._util.libraries import is_given, package_of
from raftplug._util.sources import loaded

_ATOMS: Final = frozenset({str, int, float, bool, bytes, type(None)})
# A `repr` is excessive if it shows more objects than this, and also shows the average object this many times.
_MAX_SHOWN: Final = 20_000
_MAX_REPEATS: Final = 20
_COLLECTIONS: Final[tuple[Any, ...]] = (list, tuple, set, frozenset, deque)
_END: Final = object()


def has_excessive_repr(value: object) -> bool:
    """Return whether `repr` would repeat the same objects excessively, or nest them beyond the recursion limit.

    An object with a handwritten `__repr__` counts as short.  Whatever reading an attribute raises is propagated.
    """
    pending: list[Iterator[Any]] = [iter([value])]
    path: dict[int, None] = {}  # The ids of the objects that enclose the current one, outermost first.
    distinct: dict[int, object] = {}  # Holds each object, so that its id is not reused.
    shown = 0
    while pending:
        part = next(pending[-1], _END)
        if part is _END:
            pending.pop()
            if path:
                path.popitem()
        elif type(part) not in _ATOMS:
            shown += 1
            distinct[id(part)] = part
            if shown > max(_MAX_SHOWN, _MAX_REPEATS * len(distinct)) or len(path) > sys.getrecursionlimit():
                return True
            if id(part) not in path:  # Otherwise `repr` shows "...".
                path[id(part)] = None
                pending.append(iter(_parts_of(part)))
    return False


def has_excessive_str(value: Any) -> bool:
    """Like `has_excessive_repr`, for `str`.  A built-in exception shows its arguments."""
    for _ in range(sys.getrecursionlimit()):  # An exception may be its own argument.
        owner = _owner_of("__str__", value)
        if not issubclass(owner, BaseException):
            return (owner is object or _is_pydantic(owner)) and has_excessive_repr(value)
        if owner.__module__ != "builtins":
            return False
        if len(value.args) != 1 or owner is KeyError:
            return has_excessive_repr(value.args)
        (value,) = value.args
    return False


def _parts_of(value: Any) -> Iterable[Any]:
    """Return the values that the `repr` of `value` shows, as far as that is known."""
    owner = _owner_of("__repr__", value)
    if _is_pydantic(owner):
        return [part for _, part in value.__repr_args__()]
    method = vars(owner)["__repr__"]
    source = getattr(getattr(getattr(method, "__wrapped__", method), "__code__", None), "co_filename", "")
    if is_dataclass(owner) and hasattr(method, "__wrapped__") and source.startswith("<"):
        return [getattr(value, field.name) for field in fields(owner) if field.repr]
    if source.startswith("<attrs generated"):
        return [getattr(value, field.name, None) for field in value.__attrs_attrs__ if field.repr is True]
    # A named tuple's class belongs to the application, but its `__repr__` comes from the standard library.
    if not is_given(getattr(method, "__globals__", None) or loaded(owner.__module__)):
        return ()
    if isinstance(value, BaseException):
        return value.args
    if isinstance(value, SimpleNamespace):
        return vars(value).values()
    if isinstance(value, dict):
        return [*dict.keys(value), *dict.values(value)]
    return next((kind.__iter__(value) for kind in _COLLECTIONS if isinstance(value, kind)), ())


def _owner_of(method: str, value: object) -> type:
    return next(kind for kind in type(value).__mro__ if method in vars(kind))


def _is_pydantic(kind: type) -> bool:
    return package_of({"__name__": kind.__module__}) == "pydantic"
