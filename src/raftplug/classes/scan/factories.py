"""Finds the defaultdicts whose factory counts, as `defaultdict(itertools.count().__next__)` does.

A snapshot stores only the factory's name (names.py), and a load takes the factory from a new run of `__init__`.  So the
count starts again after a restart.  It is also not rolled back when a call fails.
"""

from __future__ import annotations

import dis
from collections import defaultdict
from contextlib import suppress
from functools import partial
from itertools import repeat
from random import Random
from types import BuiltinMethodType, FunctionType, MethodType, MethodWrapperType
from typing import Any

from raftplug.classes.bare import CONTAINERS
from raftplug.classes.refusals import refuse
from raftplug.classes.tracking.current import Tracked
from raftplug.errors import UnsafeCode
from raftplug.inspection.signatures import closure_of
from raftplug.inspection.sources import MUTATORS


def refuse_counters(kind: type, attributes: dict[str, Any]) -> None:
    """Raise UnsafeCode if such a defaultdict is among the `attributes` that the class's `__init__` has created."""
    for name, table in attributes.items():
        counts = False
        with suppress(Exception):  # Inspecting a factory may run the application's code.
            counts = type(table) is defaultdict and _counts(table.default_factory, table, attributes)
        if counts:
            text = (
                f"{kind.__name__}: the factory of self.{name} counts outside the state, so it would repeat values "
                "after a restart: make the factory a method that increments an attribute.  If the dict already has "
                "data, start that attribute above the dict's largest value, in migrate"
            )
            refuse(kind, UnsafeCode(text))


def _counts(factory: Any, table: Any, attributes: dict[str, Any], depth: int = 4) -> bool:
    """Return whether `factory`, which is the factory of `table` or a value that it holds, changes with each use."""
    kind: Any = type(factory)
    # The state holds copies of the containers that `__init__` created, so the length of an original never changes.
    if factory is table:
        return True
    if _advances(factory):
        return True
    if not depth or issubclass(kind, type | Tracked):  # The `Replicated` object itself is the right place to count.
        return False
    if kind in (BuiltinMethodType, MethodWrapperType):
        owner = factory.__self__
        if factory.__name__ == "__len__" and any(owner is value for value in attributes.values()):
            return True
        if factory.__name__ in MUTATORS and isinstance(owner, CONTAINERS):
            return True
        held = [owner]
    elif kind is partial:
        held = [factory.func, *factory.args, *factory.keywords.values()]
    elif kind is FunctionType:
        variables = closure_of(factory)
        if not _assigned(factory, "STORE_DEREF").isdisjoint(variables):
            return True
        held = [*variables.values(), *(factory.__defaults__ or ()), *(factory.__kwdefaults__ or {}).values()]
    elif kind is MethodType or type(getattr(kind, "__call__", None)) is FunctionType:  # noqa: B004
        owner, method = (factory.__self__, factory.__func__) if kind is MethodType else (factory, kind.__call__)
        fields = {} if isinstance(owner, type | Tracked) else getattr(owner, "__dict__", {})
        if _advances(owner) or not _assigned(method, "STORE_ATTR").isdisjoint(fields):
            return True
        held = [value for name, value in fields.items() if name in method.__code__.co_names]
    else:
        return False
    return any(_counts(value, table, attributes, depth - 1) for value in held)


def _advances(value: Any) -> bool:
    """Return whether `value` is an iterator or a random number generator, other than a constant `repeat`."""
    kind = type(value)
    return (hasattr(kind, "__next__") and kind is not repeat) or issubclass(kind, Random)


def _assigned(function: Any, opname: str) -> set[str]:
    """Return the names that a function assigns with the instruction `opname`."""
    return {step.argval for step in dis.get_instructions(function) if step.opname == opname}
