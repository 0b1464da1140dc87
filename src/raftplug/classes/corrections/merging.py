"""Applies a correction in place, so that shared objects stay shared.

All changes are planned before any is made.  An object may be reachable by several paths, and the operator may have
edited only one of them.  If the other paths were compared after that edit was applied, their old values would undo it.
"""

from __future__ import annotations

import enum
from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial
from operator import is_
from typing import Any

from raftplug import codec
from raftplug.classes.corrections.alignment import aligned
from raftplug.classes.corrections.expectations import class_of
from raftplug.classes.tracking.current import Tracked, changing
from raftplug.classes.tracking.records import Record
from raftplug.errors import InvalidArgument
from raftplug.typed.kinds import is_model
from raftplug.typed.sets import in_order
from raftplug.typed.shapes import UNSET, shape_of
from raftplug.typed.types import Types


class Merge:
    """Plans the in-place changes that give an object's attributes their corrected values.  `apply` makes them.

    Attributes:
        edited: maps the `id` of each stored object that changes, directly or in a nested value, to its new encoding.
        displaced: stored items that are removed from a sequence to which other items are added.  The operator may
            have meant an added item as an edit of a removed one.

    Raises:
        InvalidArgument: a shared object would get two different values.
    """

    def __init__(self, types: Types, subject: Any, values: dict[str, Any]) -> None:
        self.edited: dict[int, bytes] = {}
        self.displaced: list[Any] = []
        self._types = types
        self._changes: list[Callable[[], object]] = []
        attributes = vars(subject)
        for name, value in values.items():
            self._plan_item(attributes, name, value)

    def apply(self) -> None:
        """Make the planned changes.  Must run inside `State.atomically`, which records changes in the undo log."""
        for change in self._changes:
            change()

    def _encoded(self, value: Any) -> bytes:
        return codec.encode(self._types.encode(value))

    def _merged(self, stored: Any, new: Any) -> Any:
        """Plan the changes that turn `stored` into `new`, and return the value that its parent should hold.

        Where possible, that is `stored` itself, so that other references to it see the correction.
        """
        encoded = self._encoded(new)
        if self._encoded(stored) == encoded:
            return stored
        if _kind_of(stored) != _kind_of(new):
            return new
        if not isinstance(stored, Tracked):
            return self._merged_immutable(stored, new)
        if id(stored) not in self.edited:
            self.edited[id(stored)] = encoded
            self._plan(stored, new)
        elif self.edited[id(stored)] != encoded:
            name = class_of(stored).__name__
            raise InvalidArgument(f"two places share one {name}, and are given different values: edit only one of them")
        return stored

    def _merged_immutable(self, stored: Any, new: Any) -> Any:
        """Return the corrected form of a value that cannot change in place, reusing its stored parts if possible."""
        kind = class_of(stored)
        if kind is tuple:
            items = self._merged_items(list(stored), list(new))
            return stored if _are_same(stored, items) else tuple(items)
        if isinstance(stored, enum.Enum) or self._types.stored_name(kind) or not self._types.name_of(kind):
            return new
        fields, changed_names = self._merged_fields(stored, new)
        if not changed_names:
            return stored
        # During a rollout, this code may declare fields that replicas with older code lack (`types.hidden`).  Take
        # those fields from the new object, not from the stored one, as if a method had constructed the object.
        shape = shape_of(kind)
        hidden = {name: value for name, value in shape.read(new).items() if name in self._types.hidden.get(kind, ())}
        return shape.build(self._types.visible(fields, kind) | hidden)

    def _plan(self, stored: Any, new: Any) -> None:
        if isinstance(stored, Record):
            self._changes.append(partial(_write_fields, stored, *self._merged_fields(stored, new)))
        elif isinstance(stored, dict):
            self._plan_mapping(stored, new)
        elif isinstance(stored, set):
            self._plan_set(stored, new)
        else:
            items = self._merged_items(list(stored), list(new))
            if not _are_same(stored, items):
                self._changes += [stored.clear, partial(stored.extend, items)]

    def _merged_items(self, stored: list[Any], new: list[Any]) -> list[Any]:
        origins = aligned([*map(self._encoded, stored)], [*map(self._encoded, new)])
        if len(origins) < len(new):
            kept = set(origins.values())
            self.displaced += [item for position, item in enumerate(stored) if position not in kept]
        return [
            self._merged(stored[origins[position]], item) if position in origins else item
            for position, item in enumerate(new)
        ]

    def _merged_fields(self, stored: Any, new: Any) -> tuple[dict[str, Any], list[str]]:
        """Merge the fields of the object `new` into those of `stored`, which has the same class, such as a dataclass.

        Returns all resulting fields, and the names of the fields that must be assigned or deleted.
        """
        kind = class_of(stored)
        fields = shape_of(kind).read(stored)
        given = self._types.visible(shape_of(kind).read(new), kind)
        changed_names = []
        # Sort the names, because replicas with different code may order the fields differently.
        for name in sorted({*self._types.visible(fields, kind), *given} - {UNSET}):
            if name in given:
                value = self._merged(fields[name], given[name]) if name in fields else given[name]
                if name not in fields or value is not fields[name]:
                    fields[name] = value
                    changed_names.append(name)
            # Never delete fields of a pydantic model: its encoding omits stored fields that its class has dropped.
            elif not is_model(kind):
                del fields[name]
                changed_names.append(name)
        if UNSET in fields:
            fields[UNSET] = tuple(name for name in fields[UNSET] if name not in changed_names)
        return fields, changed_names

    def _plan_item(self, mapping: Any, key: Any, new: Any) -> None:
        value = self._merged(mapping[key], new)
        if value is not mapping[key]:
            self._changes.append(partial(mapping.__setitem__, key, value))

    def _plan_mapping(self, stored: Any, new: Any) -> None:
        """Plan the changes that make the dict `stored` equal to `new`.

        If a key is removed and another key with an equal value is added, the stored value moves to the new key.
        """
        old_keys = {self._encoded(key): key for key in stored}
        new_keys = {self._encoded(key): key for key in new}
        # The operator's preview of the changes does not show key order.  So reorder the keys only if the two dicts
        # differ in nothing else.
        if {*map(self._encoded, stored.items())} == {*map(self._encoded, new.items())}:
            self._changes.append(stored.clear)
            for form in new_keys:
                self._changes.append(partial(stored.__setitem__, old_keys[form], stored[old_keys[form]]))
            return
        removed: dict[bytes, deque[Any]] = defaultdict(deque)
        for form, key in old_keys.items():
            if form in new_keys:
                self._plan_item(stored, key, new[new_keys[form]])
            else:
                removed[self._encoded(stored[key])].append(stored[key])
                self._changes.append(partial(stored.__delitem__, key))
        for form, key in new_keys.items():
            if form not in old_keys:
                renamed = removed[self._encoded(new[key])]
                self._changes.append(partial(stored.__setitem__, key, renamed.popleft() if renamed else new[key]))

    def _plan_set(self, stored: Any, new: Any) -> None:
        old_members = {self._encoded(member): member for member in in_order(stored)}
        new_members = {self._encoded(member): member for member in in_order(new)}
        self._changes += [partial(stored.remove, old_members[form]) for form in old_members if form not in new_members]
        self._changes += [partial(stored.add, new_members[form]) for form in new_members if form not in old_members]


def _kind_of(value: Any) -> tuple[type, int | None]:
    """Return the properties that cannot be changed in place: the value's class, and a deque's `maxlen`."""
    return class_of(value), value.maxlen if isinstance(value, deque) else None


def _are_same(stored: Any, items: list[Any]) -> bool:
    return len(stored) == len(items) and all(map(is_, stored, items))


def _write_fields(record: Record, fields: dict[str, Any], changed_names: list[str]) -> None:
    """Give a stored object these `fields`, and add an undo log entry for each of the `changed_names`.

    This bypasses the class's `__setattr__`, which could change other fields too.
    """
    for name in changed_names:
        changing(record).append((record, name, record._content_()))
        record._fill_(fields)
