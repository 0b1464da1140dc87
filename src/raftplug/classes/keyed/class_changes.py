"""Tracks the logged class changes that keyed objects receive lazily, or from the sweep.

One log entry cannot rewrite millions of rows.  So an entry that changes every object, with a new schema or a new
version, is only recorded as a *class change*.  These are numbered, and each row's schema version says how many have
been applied to it.  Whenever an object is loaded, its missing changes are applied as of their log entries, so the
result is the same on every replica and at any time.  A change is dropped once a background sweep has applied it to all
rows.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from raftplug.classes.evolution.history import plain_attributes, recorded_types
from raftplug.classes.evolution.schemas import ClassSchema, Interface
from raftplug.classes.evolution.timer_matching import identities

_COMMON_PARTS: Final = ("writes", "reads", "classes", "required", "private", "fields", "shape", "usage")
"""The parts of an interface that are equal for all objects of a group."""


class Upgrade(NamedTuple):
    """The log entry at which a class version took effect, reduced to what `migrate` can observe.

    Attributes:
        entry_index, epoch: the entry's index and the cluster's epoch, which together give the entry's serial number.
        time_us, wall_us: the entry's logged time and wall-clock time.
        seed: the seed for random numbers in `migrate`.
        machine_version: the state machine's new version, which is the class's version plus one.
    """

    entry_index: int
    epoch: int
    time_us: int
    wall_us: int
    seed: bytes
    machine_version: int


class ClassChange(NamedTuple):
    """A log entry that changes every object.

    Attributes:
        schema: the schema that objects have after this change.
        time_us: the entry's logged time.
        upgrade: set if a new version took effect at this entry, so that `migrate` must run.
    """

    schema: ClassSchema
    time_us: int
    upgrade: Upgrade | None = None


class ClassChanges:
    """A group's latest schema, and the schemas and version upgrades that some rows still lack.

    Snapshots include this state only once the group has logged a schema.

    Args:
        plain: the state to restore, as returned by `plain()`; None for a group without a schema.

    Attributes:
        count: the number of changes so far, including completed ones; 0 before the group's first schema.
        count_at_sweep_start: `count` when the current sweep began.  The sweep brings every row at least that far.
        schema: the latest schema, even if it did not need a change.
        common: the parts of the interface that are equal for all objects.
        base: [schema version, body] of a new object, without the additions of any version that is not in effect yet;
            empty before the first schema.
        failed_key: the key of the object whose migration failure is being reported.
        full_sweep_at_us: the logged time until which the sweep retries only `failed_key`, instead of all rows.
    """

    count: int
    count_at_sweep_start: int
    schema: ClassSchema | None
    common: Interface
    base: list[Any]
    failed_key: str | None
    full_sweep_at_us: int

    def __init__(self, plain: list[Any] | None = None) -> None:
        self.restore(plain or [0, 0, None, {}, [], [], None, 0])  # See `restore` for the meaning of each item.

    def restore(self, plain: list[Any]) -> None:
        """Restore the state from a result of `plain()`."""
        count, count_at_sweep_start, schema, common, base, pending, failed_key, full_sweep_at_us = plain
        self.count = count
        self.count_at_sweep_start = count_at_sweep_start
        self.schema = schema and ClassSchema(*schema)
        self.common = common
        self.base = base
        self._pending = [
            ClassChange(ClassSchema(*change_schema), time_us, upgrade and Upgrade(*upgrade))
            for change_schema, time_us, upgrade in pending
        ]
        self.failed_key = failed_key
        self.full_sweep_at_us = full_sweep_at_us

    def plain(self) -> list[Any]:
        """Return the state as plain data, for a snapshot."""
        pending = [
            [list(change.schema), change.time_us, change.upgrade and list(change.upgrade)] for change in self._pending
        ]
        return [
            self.count,
            self.count_at_sweep_start,
            self.schema and list(self.schema),
            self.common,
            self.base,
            pending,
            self.failed_key,
            self.full_sweep_at_us,
        ]

    def changes_objects(self, schema: ClassSchema) -> bool:
        """Return whether a new schema changes existing objects, and so needs a `ClassChange` and a sweep over all rows.

        New initial values, defaults, methods, classes and Enum members need none, since no stored object holds
        them.
        """
        if self.schema is None:
            return True  # The first sweep must rewrite every row, so that the group's checksums cover them all.
        old = self.schema.interface
        new = schema.interface
        if _changes_plain_classes(old, new) or _changes_annotations(old, new):
            return True  # Each object keeps a history of class changes, which must include this one.
        if self.schema.version != schema.version:
            return True
        if set(old["given"]) != set(new["given"]):
            return True  # `__init__` creates different attributes.
        if identities(old) != identities(new):
            return True  # `__init__` sets different timers.
        return self._changes_fields(old, new)

    def _changes_fields(self, old: Interface, new: Interface) -> bool:
        """Return whether the fields, or the required fields, differ for a class that objects may already hold."""
        known_fields = self.common["fields"]
        for name, fields in new["fields"].items():
            if name in known_fields and set(known_fields[name]) != set(fields):
                return True
        for name, required in old["required"].items():
            if name in new["fields"] and required != new["required"].get(name):
                return True
        return False

    def set_latest(self, schema: ClassSchema, interface: Interface) -> None:
        """Record the latest schema.  `interface` is the class description that a new object stores under that schema.

        Only the parts of `interface` that are equal for all objects are kept.
        """
        self.schema = schema
        self.common = {part: interface[part] for part in _COMMON_PARTS if part in interface}

    def add(self, change: ClassChange) -> None:
        """Append a change that is pending for every existing row."""
        self._pending.append(change)
        self.count += 1
        # After a failure, the sweep retries only the failed object for a while.  End that wait, so that one failing
        # object does not delay the new change for the others.
        self.full_sweep_at_us = 0

    def passed(self) -> int:
        """Return the number of changes that have been applied to every row."""
        return self.count - len(self._pending)

    def after(self, count: int) -> list[ClassChange]:
        """Return the changes that are still pending for a row to which `count` changes have been applied."""
        return self._pending[max(0, count - self.passed()) :]

    def end_sweep(self) -> bool:
        """Drop the changes that the finished sweep has applied.  Return whether more were added during the sweep."""
        self._pending = self.after(self.count_at_sweep_start)
        return bool(self._pending)

    def has_upgrades(self) -> bool:
        """Return whether a pending change raises the version."""
        return any(change.upgrade for change in self._pending)


def _changes_annotations(old: Interface, new: Interface) -> bool:
    """Return whether a type annotation in the class description `old` is replaced or removed in `new`.

    Each object must record such a change in its history, so that restoring the old annotation later is recognized as a
    rollback.
    """
    types = recorded_types(new) or {}
    return any(types.get(place) != text for place, text in (recorded_types(old) or {}).items())


def _changes_plain_classes(old: Interface, new: Interface) -> bool:
    """Return whether a stored class without declared fields gets different attributes from its constructor.

    `old` and `new` are the class descriptions before and after a code change.  Only classes that both list count.
    """
    new_attributes = plain_attributes(new)
    return any(new_attributes.get(name, attributes) != attributes for name, attributes in plain_attributes(old).items())
