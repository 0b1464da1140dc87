"""Predicts whether formatting a value would take practically forever, without formatting it.

The `repr` that dataclasses, attrs and pydantic generate shows an object once for each path that leads to it.  So its
length is exponential in the size of a graph: a few dozen objects that list each other are too many.
"""

from __future__ import annotations

import inspect
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import fields, is_dataclass
from functools import partial
from types import MethodType, SimpleNamespace
from typing import Any, Final

from raftplug.inspection.libraries import package_of

_ATOMS: Final = frozenset({str, int, float, bool, bytes, type(None)})
# A `repr` is excessive if it shows more objects than this, and also shows the average object this many times.
_MAX_SHOWN: Final = 20_000
_MAX_REPEATS: Final = 20
_CONTAINER_MODULES: Final = ("builtins", "collections", "raftplug.typed.sets")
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
                pending.append(iter(shown_in(part) or ()))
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


def shown_in(value: Any) -> Iterable[Any] | None:
    """Return the values that `repr(value)` formats in turn, or None unless Python or a known library wrote it.

    This also decides error texts that methods may have stored (classes/tracking/reprs.py), so it must not change.
    """
    kind: Any = type(value)
    if kind is MethodType:
        return [value.__self__]
    if kind is partial:
        return [value.func, *value.args, *value.keywords.values()]
    owner: Any = _owner_of("__repr__", value)
    if issubclass(owner, dict | list | tuple | set | frozenset | deque):
        # The `__repr__` of a named tuple is in the user's class, but comes from the module `collections`.
        if getattr(owner.__repr__, "__module__", owner.__module__) not in _CONTAINER_MODULES:
            return None
        return [*value, *value.values()] if issubclass(owner, dict) else value
    if owner is BaseException:
        return list(value.args)
    if owner is SimpleNamespace:
        return list(vars(value).values())
    if _is_pydantic(owner) and hasattr(kind, "model_fields"):
        if not str(getattr(kind.__repr_args__, "__module__", "")).startswith("pydantic."):
            return None
        shown = [vars(value).get(name) for name, field in kind.model_fields.items() if field.repr]
        return [field for field in (*shown, *(value.__pydantic_extra__ or {}).values()) if field is not value]
    code = getattr(inspect.unwrap(owner.__repr__), "__code__", None)
    if code and is_dataclass(owner) and code.co_qualname.startswith("__create_fn__."):  # It is generated.
        return [getattr(value, field.name, None) for field in fields(owner) if field.repr]
    if code and hasattr(owner, "__attrs_attrs__") and code.co_filename.startswith("<attrs generated"):
        return [getattr(value, field.name, None) for field in owner.__attrs_attrs__ if field.repr is True]
    return None


def _owner_of(method: str, value: object) -> type:
    return next(kind for kind in type(value).__mro__ if method in vars(kind))


def _is_pydantic(kind: type) -> bool:
    return package_of({"__name__": kind.__module__}) == "pydantic"
