"""Recognizes classes that a notebook has reloaded.  That happens in two ways:

- A cell that runs again, or `importlib.reload`, *redefines* a class: its name then stands for a new one.
- IPython's `%autoreload` *patches* a class: it overwrites the functions in place, raftplug's wrappers included, and
  assigns the new methods.  For larger edits it redefines the class as well.

What raftplug knows of a class is computed once, and a running node relies on it.  So a patched class is not examined
again: new objects and proxies get a fresh subclass of the same name, which is checked like any new class.
"""

from __future__ import annotations

import operator
import sys
from dataclasses import dataclass, field
from types import FunctionType
from typing import Any
from weakref import WeakKeyDictionary

from raftplug._util import threads


@dataclass
class _Watched:
    """A class as it was defined, and what has become of it.

    Attributes:
        functions: each with its first `__dict__`.  A reloader replaces that; profilers replace only `__code__`.
        added: the methods that were assigned to the class later.
        subclass: stands for the patched class.
        subclass_patches: the patches from which `subclass` was made.
    """

    functions: list[tuple[FunctionType, dict[str, Any]]]
    added: list[object] = field(default_factory=list)
    subclass: type | None = None
    subclass_patches: list[object] = field(default_factory=list)

    def patches(self) -> list[object]:
        """Return one object for each patched method.  A further patch of it gives another object."""
        return [*self.added, *(vars(function) for function, first in self.functions if vars(function) is not first)]


_watched: WeakKeyDictionary[type, _Watched] = WeakKeyDictionary()


def watch(kind: type) -> None:
    """Note the functions of a class that has just been defined."""
    members = [member.fget if type(member) is property else member for member in vars(kind).values()]
    _watched.setdefault(kind, _Watched([(member, vars(member)) for member in members if type(member) is FunctionType]))


def note_added(kind: type, method: object) -> None:
    """Note that a method was assigned to a complete class."""
    if watched := _watched.get(kind):
        watched.added.append(method)


def with_patches(kind: type) -> type:
    """Return the class for a new object or proxy: `kind` itself, unless it was patched."""
    watched = _watched.get(kind)
    if watched is None or threads.here.is_own:  # A node keeps the class with which it has started.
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
    """Return the class that has taken the place of `kind` in either way, or else `kind`."""
    return with_patches(_named_as(kind))


def _named_as(kind: type) -> type:
    """Return the class that now has the name of `kind` in its module; `kind` if there is none."""
    found: Any = sys.modules.get(kind.__module__)
    for name in kind.__qualname__.split("."):
        found = getattr(found, "__dict__", {}).get(name)
    return found if isinstance(found, type) and are_versions(found, kind) else kind


def are_versions(first: Any, second: Any) -> bool:
    """Return whether two classes or functions are the same, or definitions of the same name in one module."""
    if first is second:
        return True
    name = getattr(first, "__qualname__", None)
    if name is None or "<" in name:  # Lambdas, and the products of one factory, share a name.
        return False
    return bool(name == getattr(second, "__qualname__", None) and first.__module__ == second.__module__)


def advice_for_objects() -> str:
    """Return an addition to the errors that objects of a patched class meet; usually it is empty."""
    if threads.here.is_own:  # A replica's errors must be the same in every process.
        return ""
    names = sorted({kind.__name__ for kind, watched in list(_watched.items()) if watched.patches()})
    if not names:
        return ""
    return f"; if the object was made before {' or '.join(names)} was reloaded, make a new one"
