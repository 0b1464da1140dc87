"""Tracks what a `Replicated` class's own `__setattr__`, `__delattr__` and descriptors change.

Such a *hook* may end in `object.__setattr__`, as the one that attrs generates does.  That would write to the object's
tracked `__dict__` without recording the change.  So a hook runs on an ordinary copy of the attributes, and its changes
are then repeated on the tracked ones.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from types import MappingProxyType
from typing import Any, Final

from raftplug import codec
from raftplug.classes import scratch
from raftplug.classes.bare import class_body
from raftplug.classes.rules import Rules
from raftplug.classes.tracking.containers import TrackedDict
from raftplug.classes.tracking.current import GONE, changing, current_rules, here
from raftplug.classes.tracking.nested import MACHINE
from raftplug.machine.code_walk import REPLACED
from raftplug.typed.scalars import SCALARS
from raftplug.typed.types import ATOMS

INTERCEPTED: Final = "_raftplug_intercepted"
"""The class attribute that contains the names whose assignment must continue past `Replicated`."""
_HOOKS: Final = ("__setattr__", "__delattr__")
_SLOTS: Final = ("__dict__", "__weakref__", "__class__", MACHINE)


class _EveryName:
    def __contains__(self, name: object) -> bool:
        return True


def wrap_hooks(kind: type) -> None:
    """Track the hooks that come before `Replicated` in the method resolution order of `kind`.

    Also tell `Replicated.__setattr__` for which names it must continue with a later hook or a descriptor.
    """
    # The code fingerprint must not see the wrappers.  A dict would be taken for an initial value of the state.
    type.__setattr__(kind, REPLACED, MappingProxyType({name: vars(kind).get(name) for name in _HOOKS}))
    for name in _HOOKS:
        if any(name in vars(base) for base in kind.__mro__[: _position_of_replicated(kind)]):
            type.__setattr__(kind, name, _wrapped(getattr(kind, name)))
    has_later_hook, descriptors = _interceptors(kind)
    type.__setattr__(kind, INTERCEPTED, _EveryName() if has_later_hook else descriptors)


def _wrapped(hook: Callable[..., None]) -> Callable[..., None]:
    @wraps(hook)
    def call(self: Any, name: str, *value: Any) -> None:
        run(self, hook.__get__(self), name, *value)

    return call


def are_run_for(name: str) -> bool:
    """Return whether the current log entry runs and tracks the hooks for the attribute `name`."""
    return current_rules().tracks_hooks and name != scratch.WRAPT_LOCK


def changes_init(kind: type, before: Rules, after: Rules) -> bool:
    """Return whether `__init__` may create another state under the rules `after` than under the rules `before`."""
    return before.tracks_hooks != after.tracks_hooks and any(_interceptors(kind))


def _interceptors(kind: type) -> tuple[bool, frozenset[str]]:
    """Return whether a base class after `Replicated` has a hook, and the names of the class's data descriptors."""
    later_bases = kind.__mro__[_position_of_replicated(kind) + 1 : -1]
    descriptors = {name for name, member in class_body(kind).items() if _is_assignable(member)}
    return any(name in vars(base) for base in later_bases for name in _HOOKS), frozenset(descriptors - {*_SLOTS})


def _is_assignable(member: Any) -> bool:
    """Return whether a member of a class is a data descriptor, other than a read-only property."""
    if type(member) is property:
        return bool(member.fset or member.fdel)
    return hasattr(type(member), "__set__")


def _position_of_replicated(kind: type) -> int:
    return next(position for position, base in enumerate(kind.__mro__) if MACHINE in vars(base))


def run(subject: Any, hook: Callable[..., None], name: str, *value: Any) -> None:
    """Call `hook(name, *value)`, which assigns or deletes an attribute of `subject`, and track its changes."""
    attributes = subject.__dict__
    if type(attributes) is not TrackedDict or not are_run_for(name):
        hook(name, *value)
        return
    changing(attributes)
    before = dict.copy(attributes)
    changed = before.copy()
    object.__setattr__(subject, "__dict__", changed)
    try:
        hook(name, *value)
    finally:
        object.__setattr__(subject, "__dict__", attributes)
        for key in [key for key in before if key not in changed]:
            del attributes[key]
        for key, new in changed.items():
            old = before.get(key, GONE)
            if key == name or (old is not new and not _is_same(old, new)):
                attributes[key] = new


def _is_same(old: Any, new: Any) -> bool:
    """Return whether replacing `old` by `new` changes nothing.

    `is` would not give the same answer on all replicas: two equal strings may be one object until a snapshot is loaded.
    """
    kind = type(old)
    if old is new or kind is not type(new):
        return old is new
    if kind is str or kind is bytes or kind is int:
        return bool(old == new)
    if kind is tuple:
        return len(old) == len(new) and all(map(_is_same, old, new))
    types = here.state.types
    is_value = kind in ATOMS or kind in SCALARS or isinstance(old, frozenset) or types.stored_name(kind)
    return bool(is_value) and codec.encode(types.encode(old)) == codec.encode(types.encode(new))
