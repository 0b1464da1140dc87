"""Predicts whether `repr` would take too long for a value, so that raftplug can avoid formatting it.

A generated `__repr__` shows an object once for each path that leads to it.  For a few dozen objects that list each
other, that takes longer than any timeout, and blocks every replica.  A hand-written `__repr__` may show anything, so
its object counts as small.

The prediction decides which error text a method gets, and the method may store that text.  So the prediction depends
only on the value, and its limits must not change.
"""

from __future__ import annotations

import dataclasses
import inspect
from collections import deque
from collections.abc import Iterable
from functools import partial
from types import MethodType
from typing import Any, Final

from raftplug._util.foreign import short, type_name
from raftplug.typed.kinds import is_model
from raftplug.typed.types import ATOMS

_MAX_OBJECTS: Final = 20_000
_MAX_DEPTH: Final = 300  # At Python's default recursion limit, `repr` overflows the stack at 333 nested dataclasses.
_SCALARS: Final = ATOMS | {int}
_CONTAINER_MODULES: Final = ("builtins", "collections", "raftplug.typed.sets")


def has_huge_repr(value: Any) -> bool:
    """Return whether `repr(value)` would show over 20,000 objects and containers, or nest them over 300 deep."""
    parts_by_id: dict[int, list[Any] | None] = {}  # So that a shared list of a million numbers is read only once.
    pending: list[tuple[Any, tuple[int, ...]]] = [(value, ())]  # Each value, with the ids of those that enclose it.
    count = 0
    while pending:
        value, path = pending.pop()
        if id(value) not in parts_by_id:
            shown = _shown_in(value)
            parts_by_id[id(value)] = None if shown is None else [each for each in shown if type(each) not in _SCALARS]
        parts = parts_by_id[id(value)]
        if parts is None:
            continue
        count += 1
        if count > _MAX_OBJECTS or len(path) > _MAX_DEPTH:
            return True
        # `repr` prints "..." for an object inside itself.  Only pydantic formats the object again.
        if id(value) not in path or is_model(type(value)):
            path += (id(value),)
            pending += [(part, path) for part in parts]
    return False


def brief(value: Any) -> str:
    """Return `short(value)` for an error message, or only the class name if the value's `repr` is huge."""
    return f"<{type_name(value)}>" if has_huge_repr(value) else short(value)


def _shown_in(value: Any) -> Iterable[Any] | None:
    """Return the values that `repr(value)` formats in turn, or None unless Python or a known library wrote it."""
    kind: Any = type(value)
    if kind is MethodType:
        return [value.__self__]
    if kind is partial:
        return [value.func, *value.args, *value.keywords.values()]
    owner: Any = next(base for base in kind.__mro__ if "__repr__" in vars(base))
    if issubclass(owner, dict | list | tuple | set | frozenset | deque):
        # The `__repr__` of a named tuple is in the user's class, but comes from the module `collections`.
        if getattr(owner.__repr__, "__module__", owner.__module__) not in _CONTAINER_MODULES:
            return None
        return [*value, *value.values()] if issubclass(owner, dict) else value
    if is_model(kind):
        modules = (str(getattr(method, "__module__", "")) for method in (kind.__repr__, kind.__repr_args__))
        if not all(module.startswith("pydantic.") for module in modules):
            return None
        fields = [vars(value).get(name) for name, field in kind.model_fields.items() if field.repr]
        return [field for field in (*fields, *(value.__pydantic_extra__ or {}).values()) if field is not value]
    code = getattr(inspect.unwrap(owner.__repr__), "__code__", None)
    if code and dataclasses.is_dataclass(owner) and code.co_qualname.startswith("__create_fn__."):  # It is generated.
        return [getattr(value, field.name, None) for field in dataclasses.fields(owner) if field.repr]
    if code and hasattr(owner, "__attrs_attrs__") and code.co_filename.startswith("<attrs generated"):
        return [getattr(value, field.name, None) for field in owner.__attrs_attrs__ if field.repr is True]
    return None
