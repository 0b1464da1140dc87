"""Stored values whose names the class does not declare: not yet, or not any more.

An edit may declare a field that objects already hold, as an attribute from `__post_init__` or as a model's extra field.
That field is not early: `migrate` must see its values, and the earlier code goes on using them.

A place is *superseded* once a `migrate` has used it and a later edit has dropped it, as the old name in a rename.  Its
values stay in the state, but an export leaves them out.

Both hold only for a schema with the key `UNDECLARED`.  A keyed object takes a schema long after its entry, so the rules
of that later moment must not decide.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

from raftplug.classes.evolution.history import HISTORY, USAGE, Interface, name_of, places_of
from raftplug.classes.tracking.carried import reached
from raftplug.typed.kinds import is_model
from raftplug.typed.types import Types

UNDECLARED: Final = "undeclared"
"""In the interface of a schema since protocol 6: the names that its methods mention, and that no place has."""
SUPERSEDED: Final = "superseded"
"""In the interface of a state: its superseded places."""
HAS_COPIES: Final = "has_copies"
"""In the interface of a state that awaits an upgrade: `copy_extra_fields` has found something."""


def among(names: Iterable[str], interface: Interface) -> set[str]:
    """Return those of the names that no place of an interface has."""
    return set(names).difference(map(name_of, places_of(interface)))


def assigned(interface: Interface) -> set[str]:
    """Return the undeclared names that the methods assign."""
    return among(interface.get(USAGE, {}).get("assigned", ()), interface)


def superseded(old: Interface, new: Interface) -> list[str]:
    """Return the superseded places of a state whose interface was `old`, and that takes the schema `new`."""
    if UNDECLARED not in new:
        return []
    moved = {*old.get(SUPERSEDED, ()), *old.get(HISTORY, {}).get("moved", ())}
    return sorted(place for place in moved.difference(places_of(new)) if name_of(place) not in new[UNDECLARED])


def copy_extra_fields(subject: Any, types: Types, added: dict[str, set[str]]) -> bool:
    """Give the models' new fields the values of their extra fields with these names.  Return whether there were any."""
    has_copied = False
    for model in _models_with_extra(subject, types):
        for name in sorted(added.get(types.name_of(model.__class__) or "", ())):
            if name in model.__pydantic_extra__:
                vars(model)[name] = model.__pydantic_extra__[name]
                has_copied = True
    return has_copied


def drop_copied_extra_fields(subject: Any, types: Types) -> None:
    """After `migrate`, which may still look for them: remove the extra fields that have become declared ones."""
    for model in _models_with_extra(subject, types):
        for name in vars(model):
            dict.pop(model.__pydantic_extra__, name, None)


def _models_with_extra(subject: Any, types: Types) -> Iterator[Any]:
    classes: Iterable[Any] = types.classes().values()
    kinds = {kind for kind in classes if is_model(kind) and kind.model_config.get("extra") == "allow"}
    if kinds:
        parts = reached(list(vars(subject).values()), skipped=()).values()
        yield from (part for part in parts if part.__class__ in kinds)
