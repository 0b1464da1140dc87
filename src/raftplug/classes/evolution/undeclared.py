"""Stored values whose names the class does not declare: not yet, or not any more.

An edit may declare a field that objects already hold, as an attribute from `__post_init__` or as a model's extra field.
That field is not early: `migrate` must see its values, and the earlier code goes on using them.

A place is *superseded* once a `migrate` has used it and a later edit has dropped it, as the old name in a rename, or
once a property has taken its name.  Its values stay in the state, but an export leaves them out.

Both hold only for a schema with the key `UNDECLARED`.  A keyed object takes a schema long after its entry, so the rules
of that later moment must not decide.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from raftplug.classes.evolution.history import HISTORY, USAGE, Interface, name_of, place_of, places_of
from raftplug.classes.tracking.carried import reached
from raftplug.typed.kinds import is_model
from raftplug.typed.types import Types

UNDECLARED: Final = "undeclared"
"""In the interface of a schema since protocol 6: the names that its methods mention, and that no place has."""
COMPUTED: Final = "computed"
"""In the interface of such a schema, if there are any: the places of the properties that store nothing."""
SUPERSEDED: Final = "superseded"
"""In the interface of a state: its superseded places."""
HAS_COPIES: Final = "has_copies"
"""In the interface of a state that awaits an upgrade: `copy_extra_fields` has found something."""
_READS_DICT: Final = frozenset({"__dict__", "vars"})


def among(names: Iterable[str], interface: Interface) -> set[str]:
    """Return those of the names that no place of an interface has."""
    return set(names).difference(map(name_of, places_of(interface)))


def assigned(interface: Interface) -> set[str]:
    """Return the undeclared names that the methods assign."""
    return among(interface.get(USAGE, {}).get("assigned", ()), interface)


def computed(classes: Mapping[str, type]) -> list[str]:
    """Return the places of the user's properties that store nothing."""
    places = []
    for owner, kind in classes.items():
        places += [place_of(owner, name) for name in dir(kind) if _computes(inspect.getattr_static(kind, name, None))]
    return sorted(places)


def _computes(member: object) -> bool:
    """Return whether a member of a class is a read-only property of the user's, and has no stored value."""
    if type(member) is not property or member.fset is not None or not inspect.isfunction(member.fget):
        return False
    # A schema must not depend on the installed releases of the base classes.
    if str(member.fget.__module__).startswith(("raftplug.", "pydantic.")):
        return False
    # A getter that reads its object's dict may find a value under the property's own name.
    return _READS_DICT.isdisjoint(member.fget.__code__.co_names)


def superseded(old: Interface, new: Interface) -> list[str]:
    """Return the superseded places of a state whose interface was `old`, and that takes the schema `new`."""
    if UNDECLARED not in new:
        return []
    history = old.get(HISTORY, {})
    moved = {*old.get(SUPERSEDED, ()), *history.get("moved", ())}
    unused = {place for place in moved if name_of(place) not in new[UNDECLARED]}
    ever_stored = moved.union(history.get("since", ()), history.get("dropped", ()))
    replaced = ever_stored.intersection(new.get(COMPUTED, ()))
    return sorted((unused | replaced).difference(places_of(new)))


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
