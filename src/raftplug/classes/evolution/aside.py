"""Stored fields of a later version that code must not see: the earlier class, or `migrate`.  Snapshots keep them."""

from __future__ import annotations

from typing import Any

from raftplug.classes.tracking.carried import reached
from raftplug.typed.shapes import rejoined, shape_of, without

Names = dict[type, frozenset[str]]


class Aside:
    """The fields that one load has taken from its objects.  It keeps these objects until the next load.

    Args:
        names: of those fields, by class.
        provisional: fields that the objects get, and for which snapshots have the stored values, or none.
    """

    def __init__(self, names: Names, provisional: Names | None = None) -> None:
        self._taken = {kind: each for kind, each in names.items() if each}
        self._provisional = provisional or {}
        self.names = self._taken | {kind: each.union(names.get(kind, ())) for kind, each in self._provisional.items()}
        self._stored: dict[int, tuple[Any, dict[str, Any]]] = {}

    def shown(self, kind: type, stored: dict[str, Any]) -> dict[str, Any]:
        """Return the other fields."""
        return without(stored, self._taken[kind]) if kind in self._taken else stored

    def has_provisional(self, kind: type, stored: dict[str, Any]) -> bool:
        """Whether an object has a stored value for a provisional field, as after a rollback."""
        return kind in self._provisional and not self._provisional[kind].isdisjoint(stored)

    def keep(self, made: Any, stored: dict[str, Any]) -> None:
        """Note all fields that the snapshot has for an object."""
        kind = made.__class__
        if kind in self._taken or self.has_provisional(kind, stored):
            self._stored[id(made)] = made, stored.copy()

    def whole(self, value: Any, content: Any) -> Any:
        """Return the content of an object with what was taken from it."""
        kept = self._stored.get(id(value))
        return content if kept is None else rejoined(content, kept[1], self.names[value.__class__])

    def places(self) -> dict[Any, tuple[type, str]]:
        """Return the class and the field to which a change belongs, by (id of a record, name) or the id of a part."""
        found: dict[Any, tuple[type, str]] = {}
        for key, (made, _) in self._stored.items():
            kind = made.__class__
            fields = shape_of(kind).read(made)
            for name in self._taken.get(kind, ()):
                owner = next(base for base in reversed(kind.__mro__) if name in self._taken.get(base, ()))
                found.update(dict.fromkeys([(key, name), *reached([fields.get(name)], ())], (owner, name)))
        return found

    def drop(self, owner: type, name: str) -> None:
        """Forget the stored values of a field."""
        self.names = {kind: each - {name} if issubclass(kind, owner) else each for kind, each in self.names.items()}
