"""Finds the classes in which `self.name = value` does not do what it does in plain Python.

`Replicated.__setattr__` writes to the object's `__dict__`, which records the change in the undo log.  That goes wrong
in two ways:

* Another `__setattr__` comes first, and ends in `object.__setattr__`.  The change is then not recorded, so it is not
  rolled back, and a keyed object is not saved.
* The class has a `__setattr__` or a descriptor that `Replicated.__setattr__` does not call.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from types import FunctionType
from typing import Any, Final, TypeVar

from raftplug.classes.bare import class_body
from raftplug.classes.pitfalls.report import warn_once
from raftplug.classes.tracking.current import GONE, Entry
from raftplug.classes.tracking.nested import MACHINE

T = TypeVar("T")

ATTRS_ADVICE: Final = "on_setattr=attrs.setters.NO_OP, and convert and validate values in the methods"
_HOOKS: Final = ("__setattr__", "__delattr__")


def warn_of_class(kind: type) -> None:
    """Warn about what the definition of a `Replicated` subclass shows."""
    warn_once(kind, _lost_by_attrs(kind))
    warn_once(kind, _skipped_hooks(kind))
    warn_once(kind, _skipped_descriptors(kind))


def _lost_by_attrs(kind: type) -> Iterator[str]:
    if (owner := _attrs_owner(kind)) is not None:
        yield (
            f"assignments in {kind.__name__} can be lost, because the __setattr__ that attrs generates for validators, "
            f"converters and hooks bypasses change tracking: define {owner.__name__} with {ATTRS_ADVICE}"
        )


def _attrs_owner(kind: type) -> type | None:
    """Return the class that supplies the `__setattr__` of `kind`, if attrs has generated that method."""
    owner = next(base for base in kind.__mro__ if "__setattr__" in vars(base))
    return owner if vars(owner).get("__attrs_own_setattr__") else None


def _replicated_in(kind: type) -> int:
    """Return the position of `Replicated` in the class's method resolution order."""
    return next(position for position, base in enumerate(kind.__mro__) if MACHINE in vars(base))


def _skipped_hooks(kind: type) -> Iterator[str]:
    for base in kind.__mro__[_replicated_in(kind) + 1 :]:
        for name in _HOOKS:
            if type(vars(base).get(name)) is FunctionType:
                yield (
                    f"assignments in {kind.__name__} skip {base.__name__}.{name}, because {base.__name__} comes after "
                    f"Replicated: list it first if it calls super().{name}, or else do its work in the methods"
                )


def _descriptors(kind: type) -> dict[str, Any]:
    """Return the members of a class that intercept assignments, except Python's and raftplug's slots."""
    members = class_body(kind).items()
    ignored = ("__dict__", "__weakref__", "__class__", MACHINE)
    return {name: member for name, member in members if hasattr(type(member), "__set__") and name not in ignored}


def _skipped_descriptors(kind: type) -> Iterator[str]:
    for name in _descriptors(kind):
        found = None
        with suppress(Exception):
            found = getattr(kind, name)  # This is how `Replicated.__setattr__` looks for a descriptor.
        if not hasattr(type(found), "__set__"):
            yield (
                f"assignments bypass the descriptor {kind.__name__}.{name}: make its __get__ return the descriptor "
                "itself if the instance is None, or use a property"
            )


def warn_of_shadowed_descriptor(kind: type, name: str) -> None:
    """Warn that a descriptor has stored a value under its own name, which `Replicated.__setattr__` looks up first."""
    text = (
        f"assignments bypass the descriptor {kind.__name__}.{name} once it has stored a value under that name: "
        f"make it store the value as _{name}"
    )
    warn_once(kind, [text])


def needs_watching(kind: type) -> bool:
    """Return whether a class has code that runs on assignment, so that only a call shows whether it is tracked."""
    with suppress(Exception):
        has_hook = any(name in vars(base) for base in kind.__mro__[: _replicated_in(kind)] for name in _HOOKS)
        has_descriptor = any(type(member) is not property for member in _descriptors(kind).values())
        return (has_hook or has_descriptor) and _attrs_owner(kind) is None  # That has its own warning.
    return False


def watching(subject: Any, log: list[Entry], work: Callable[..., T], arguments: tuple[Any, ...]) -> T:
    """Call `work`, and warn if it has changed an attribute of `subject` without an entry in the undo log `log`."""
    attributes = vars(subject)
    before = dict.copy(attributes)
    try:
        return work(*arguments)
    finally:
        warn_once(type(subject), _untracked(type(subject), attributes, before, log))


def _untracked(kind: type, attributes: dict[str, Any], before: dict[str, Any], log: list[Entry]) -> Iterator[str]:
    changed = {name for name in {*before, *attributes} if before.get(name, GONE) is not attributes.get(name, GONE)}
    if changed and changed - {name for target, name, _ in log if target is attributes}:
        yield (
            f"assignments in {kind.__name__} can be lost, because its __setattr__, __delattr__ or a descriptor "
            "bypasses change tracking: use super().__setattr__ or setattr in place of object.__setattr__"
        )
