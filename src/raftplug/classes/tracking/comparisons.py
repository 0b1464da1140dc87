"""Lets a tracked record compare as an instance of the user's class does.

A record poses as that class through `__class__`, but `type(record)` is the generated subclass.  So a comparison that
calls `type` runs on *twins*: ordinary instances with the same fields.  All other comparisons run on the record itself,
which is faster and keeps its identity.

In `new == record`, Python asks the instance of the subclass first.  So the user's class needs no change.
"""

from __future__ import annotations

import dis
import inspect
import operator
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, suppress
from functools import cache
from types import CodeType, FunctionType
from typing import Any, Final

from raftplug.classes.tracking.current import has_faithful_records

_EQUALITY: Final = ("__eq__", "__ne__")
_ORDER: Final = ("__lt__", "__le__", "__gt__", "__ge__")

Twin = Callable[[Any], AbstractContextManager[Any]]


def comparisons_for(kind: type, twin: Twin) -> dict[str, Any]:
    """Return the special methods that the tracked subclass of a class must override."""
    members: dict[str, Any] = {"__hash__": kind.__hash__}  # A class that defines `__eq__` does not inherit it.
    for names in (_EQUALITY, _ORDER):  # Python answers one of a group by another, so they go together.
        if _needs_twin(kind, names):
            members.update({name: _comparison(kind, name, twin) for name in names})
    if members["__hash__"] is not None and _needs_twin(kind, ["__hash__"]):
        inherited_hash: Callable[[Any], int] = members["__hash__"]

        def hash_of_twin(record: Any) -> int:
            if not has_faithful_records():
                return inherited_hash(record)
            with twin(record) as ordinary:
                return hash(ordinary)

        members["__hash__"] = hash_of_twin
    return members


@cache
def posing_metaclass(meta: Any) -> type:
    """Return a metaclass with which `isinstance(x, type(record))` tests for the user's class."""

    def is_instance(cls: Any, value: Any) -> bool:
        if has_faithful_records():
            return isinstance(value, cls._shape_.kind)
        return bool(meta.__instancecheck__(cls, value))

    return type(meta.__name__, (meta,), {"__instancecheck__": is_instance})


def _comparison(kind: type, name: str, twin: Twin) -> Callable[[Any, Any], Any]:
    operation = getattr(operator, name)

    def compare(record: Any, other: Any) -> Any:
        if not has_faithful_records():
            return getattr(kind, name)(record, other)
        with twin(record) as left, twin(other) as right:
            # The whole operator, so that the reflected method gets the twins too.
            return operation(left, left if other is record else right)

    return compare


def _needs_twin(kind: type, methods: Iterable[str]) -> bool:
    """Return whether these methods, or the functions that they name, use `type` but not `id`, which a twin changes."""
    pending = [vars(base).get(name) for name in methods for base in kind.__mro__]
    seen = set()
    global_names: set[str] = set()
    while pending:
        function = pending.pop()
        if isinstance(function, property):
            function = function.fget
        elif isinstance(function, staticmethod | classmethod):
            function = function.__func__
        # pydantic compares by `__class__`, and uses `type` only to find the fields.
        if type(function) is not FunctionType or function in seen or function.__module__ == "pydantic.main":
            continue
        seen.add(function)
        for cell in function.__closure__ or ():  # What a decorator wraps.
            with suppress(ValueError):  # The cell is empty.
                pending.append(cell.cell_contents)
        codes = [function.__code__]
        for code in codes:  # It grows meanwhile.
            codes += [inner for inner in code.co_consts if isinstance(inner, CodeType)]
            loaded = {step.argval for step in dis.get_instructions(code) if step.opname == "LOAD_GLOBAL"}
            global_names |= loaded
            pending += map(function.__globals__.get, loaded)
            pending += [inspect.getattr_static(kind, name, None) for name in code.co_names]
    return "type" in global_names and "id" not in global_names
