"""Stored fields of a later version that code must not see: the earlier class, or `migrate`.  Snapshots keep them."""

from __future__ import annotations

from typing import Any

from raftplug.classes.tracking.carried import reached
from raftplug.typed.shapes import rejoined, shape_of, without


class Aside:
    """The fields that one load has taken from its objects.  It keeps these objects until the next load.

    Args:
        names: of those fields, by class.
    """

    def __init__(self, names: dict[type, frozenset[str]]) -> None:
        self.names = {kind: each for kind, each in names.items() if each}
        self._stored: dict[int, tuple[Any, dict[str, Any]]] = {}

    def shown(self, kind: type, stored: dict[str, Any]) -> dict[str, Any]:
        """Return the other fields."""
        return without(stored, self.names[kind]) if kind in self.names else stored

    def keep(self, made: Any, stored: dict[str, Any]) -> None:
        """Note all fields that the snapshot has for an object."""
        if made.__class__ in self.names:
            self._stored[id(made)] = made, stored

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
            for name in self.names[kind]:
                owner = next(base for base in reversed(kind.__mro__) if name in self.names.get(base, ()))
                found.update(dict.fromkeys([(key, name), *reached([fields.get(name)], ())], (owner, name)))
        return found

    def drop(self, owner: type, name: str) -> None:
        """Forget the stored values of a field."""
        self.names = {kind: each - {name} if issubclass(kind, owner) else each for kind, each in self.names.items()}
