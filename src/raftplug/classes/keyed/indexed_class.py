"""`IndexedClass`: tells which indexes of a keyed class stay right through a restart, an edit or a migration."""

from __future__ import annotations

from enum import Enum
from typing import Any

from raftplug.classes.indexes.build import Names
from raftplug.classes.indexes.declaration import indexes_of, kept_indexes, stored_indexes
from raftplug.classes.indexes.saved import Stamp
from raftplug.classes.keyed.flyweight import Flyweight
from raftplug.classes.state import State


class IndexedClass:
    """The indexes that the running code declares.  `state` must hold a new object, and `code` is the code's id.

    Attributes:
        names: all indexes.
        declared: those in `migrate_keeps`.
    """

    def __init__(self, state: State, code: bytes) -> None:
        self.names = indexes_of(state.subject)
        self.declared = kept_indexes(state.subject)
        self._all = frozenset(self.names)
        self._stored = stored_indexes(state.subject)
        self._definition = state.definition
        self._kept = self.declared if state.definition.migrates else self._stored
        # With `stable_transitions`, the code's id stays the same through an edit.
        self._code = None if getattr(type(state.subject), "stable_transitions", False) else code

    def kept_from(self, version: int) -> Names:
        """Return the indexes that stay right when objects of that class version are migrated by this code."""
        return self._kept if version == self._definition.version - 1 else frozenset()

    def computable(self, version: int, awaits_migration: bool) -> Names:
        """Return the indexes that this code may compute for objects of that class version."""
        return self.kept_from(version) if awaits_migration else self._all

    def logged(self, flyweight: Flyweight, is_migrating: bool) -> Names:
        """Return the indexes of attributes that get no value from this code's `__init__` or `migrate`."""
        group, schema_versions = flyweight.group, flyweight.schema_versions
        if not flyweight.class_changes.count:
            return frozenset()
        of_new_objects = schema_versions.header(group.initial[0])["interface"]["attributes"]
        names = self._stored.intersection(of_new_objects)
        return names & self.kept_from(schema_versions.lowest_version()) if is_migrating else names

    def stamp(self, digest: bytes, logged: Names) -> Stamp:
        from raftplug.base.version import VERSION  # Slow to import.

        enums: list[Any] = [item for item in self._definition.types.classes().items() if issubclass(item[1], Enum)]
        members = [f"{title}.{member.name}={member.value!r}" for title, kind in enums for member in kind]
        return Stamp([VERSION, digest], self._code, members, sorted(self._stored), sorted(logged))
