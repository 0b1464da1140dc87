"""Keeps the stored fields that the running code must not see, so that snapshots can write them again.

During a rollout, the state may have fields that only a later version declares.  The earlier class may have no room for
them, yet its snapshots must keep them, or it would lose data and differ from the other replicas.  `migrate`, too, must
see the defaults of such fields, not what calls have stored there.  So a load takes them from the objects, and keeps
them here.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from raftplug.classes.tracking.carried import reached
from raftplug.typed.shapes import rejoined, shape_of, without

FieldsByClass = dict[type, frozenset[str]]


class Aside:
    """The fields that one load has set aside from its objects.

    Args:
        names: the fields that the objects do not get from the snapshot.
        provisional: fields that only this code has.  The objects get them, but a snapshot has for them what the
            loaded one had: usually nothing, and after a rollback the stored value.

    Attributes:
        names: the fields of both kinds.
    """

    def __init__(self, names: FieldsByClass, provisional: FieldsByClass | None = None) -> None:
        self._withheld = {kind: fields for kind, fields in names.items() if fields}
        self._provisional = provisional or {}
        self.names = dict(self._withheld)
        for kind, fields in self._provisional.items():
            self.names[kind] = fields.union(names.get(kind, ()))
        self._kept: dict[int, _Kept] = {}  # By the `id` of the object.

    def shown(self, kind: type, stored: dict[str, Any]) -> dict[str, Any]:
        """Return those stored fields of an object that the code may see."""
        if kind in self._withheld:
            return without(stored, self._withheld[kind])
        return stored

    def has_provisional(self, kind: type, stored: dict[str, Any]) -> bool:
        """Return whether an object has a stored value for a provisional field, as after a rollback."""
        return kind in self._provisional and not self._provisional[kind].isdisjoint(stored)

    def keep(self, instance: Any, stored: dict[str, Any]) -> None:
        """Remember the fields that the snapshot has for an object, if some of them must be written again."""
        kind = instance.__class__
        if kind in self._withheld or self.has_provisional(kind, stored):
            self._kept[id(instance)] = _Kept(instance, stored.copy())

    def whole(self, instance: Any, content: Any) -> Any:
        """Return what a snapshot stores for an object: its present content, with the fields that were set aside."""
        kept = self._kept.get(id(instance))
        if kept is None:
            return content
        return rejoined(content, kept.fields, self.names[instance.__class__])

    def places(self) -> dict[Any, tuple[type, str]]:
        """Return a table that tells to which class and withheld field a change by `migrate` belongs.

        An assignment to a field is found under (`id` of the record, name).  A change inside the field's value is
        found under the `id` of the changed object.
        """
        places: dict[Any, tuple[type, str]] = {}
        for instance_id, kept in self._kept.items():
            kind = kept.instance.__class__
            fields = shape_of(kind).read(kept.instance)
            for name in self._withheld.get(kind, ()):
                # An inherited field is one field: if `migrate` assigns it in one subclass, that counts for all.
                owner = next(base for base in reversed(kind.__mro__) if name in self._withheld.get(base, ()))
                places[instance_id, name] = (owner, name)
                for part_id in reached([fields.get(name)], skipped=()):
                    places[part_id] = (owner, name)
        return places

    def drop(self, owner: type, name: str) -> None:
        """Forget the stored values of a field in a class and its subclasses, because `migrate` has replaced them."""
        names = dict(self.names)
        for kind in names:
            if issubclass(kind, owner):
                names[kind] -= {name}
        self.names = names


class _Kept(NamedTuple):
    """The stored fields of one object.  Holding the object keeps its `id` from being reused."""

    instance: Any
    fields: dict[str, Any]
