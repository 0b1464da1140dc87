"""Recognizes classes that a notebook has reloaded.  That happens in two ways:

- Running a cell again, or `importlib.reload`, *redefines* a class: its name then refers to a new class.
- IPython's `%autoreload` patches a class: it overwrites the functions in place, including raftplug's wrappers, and
  assigns the new methods.  For larger edits it redefines the class as well.

raftplug analyzes each class only once, and a running node relies on the result.  So a patched class is not analyzed
again.  Instead, new objects and proxies get a fresh subclass with the same name, which is checked like any new class.
"""

from __future__ import annotations

import operator
import sys
from dataclasses import dataclass, field
from types import FunctionType
from typing import Any
from weakref import WeakKeyDictionary

from raftplug.runtime import threads


@dataclass
class _Watched:
    """A class's functions at the time of its definition, and the patches that a reloader has made since.

    Attributes:
        functions: each function with its original `__dict__`.  A reloader replaces the `__dict__`, whereas profilers
            replace only `__code__`.
        added: the methods that were assigned to the class later.
        subclass: the subclass that new objects use in place of the patched class.
        subclass_patches: the value of `patches` for the class and its bases when `subclass` was created.
    """

    functions: list[tuple[FunctionType, dict[str, Any]]]
    added: list[object] = field(default_factory=list)
    subclass: type | None = None
    subclass_patches: list[object] = field(default_factory=list)

    def patches(self) -> list[object]:
        """Return one marker object per patched method.  Patching the method again gives a different object."""
        return [*self.added, *(vars(function) for function, first in self.functions if vars(function) is not first)]


_watched: WeakKeyDictionary[type, _Watched] = WeakKeyDictionary()


def watch(kind: type) -> None:
    """Record the functions of a newly defined class, so that later patches can be detected."""
    members = [member.fget if type(member) is property else member for member in vars(kind).values()]
    _watched.setdefault(kind, _Watched([(member, vars(member)) for member in members if type(member) is FunctionType]))


def note_added(kind: type, method: object) -> None:
    """Record that a method was assigned to a class after its definition."""
    if watched := _watched.get(kind):
        watched.added.append(method)


def with_patches(kind: type) -> type:
    """Return the class to use for a new object or proxy: `kind`, or a fresh subclass if `kind` was patched."""
    watched = _watched.get(kind)
    if watched is None or threads.here.is_own:  # A node keeps using the class that it started with.
        return kind
    patches = [patch for base in kind.__mro__ if base in _watched for patch in _watched[base].patches()]
    if not patches:
        return kind
    named = _named_as(kind)
    if named is not kind:
        return with_patches(named)
    known = watched.subclass_patches
    if watched.subclass is None or len(patches) != len(known) or not all(map(operator.is_, patches, known)):
        members = {"__module__": kind.__module__, "__qualname__": kind.__qualname__, "__doc__": kind.__doc__}
        watched.subclass = type(kind)(kind.__name__, (kind,), members)
        watched.subclass_patches = patches
    return watched.subclass


def newest(kind: type) -> type:
    """Return the class that replaces `kind` after it was redefined or patched, or `kind` if it was not reloaded."""
    return with_patches(_named_as(kind))


def _named_as(kind: type) -> type:
    """Return the class that is now bound to the name of `kind` in its module, or `kind` if there is none."""
    found: Any = sys.modules.get(kind.__module__)
    for name in kind.__qualname__.split("."):
        found = getattr(found, "__dict__", {}).get(name)
    return found if isinstance(found, type) and are_versions(found, kind) else kind


def are_versions(first: Any, second: Any) -> bool:
    """Return whether two classes or functions are identical, or are definitions of the same name in one module."""
    if first is second:
        return True
    name = getattr(first, "__qualname__", None)
    # Unrelated lambdas share a name, as do the local definitions that one function creates.
    if name is None or "<" in name:
        return False
    return bool(name == getattr(second, "__qualname__", None) and first.__module__ == second.__module__)


def advice_for_objects() -> str:
    """Return a hint to append to errors that may be caused by reloading a class.  Empty if no class was patched."""
    if threads.here.is_own:  # A replica's errors must be the same in every process.
        return ""
    names = sorted({kind.__name__ for kind, watched in list(_watched.items()) if watched.patches()})
    if not names:
        return ""
    return f"; if the object was made before {' or '.join(names)} was reloaded, make a new one"
