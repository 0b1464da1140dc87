"""The edits of a class that some keyed objects have yet to go through.

One log entry cannot rewrite millions of rows.  So an entry that changes every object, by a new schema or a new version,
is only recorded as a *step*.  Steps are numbered, and the schema version of each row says how many it has had.  An
object goes through its missing steps whenever it is loaded, as of their entries, so the result is the same on every
replica and at any time.  A step is forgotten once a sweep has taken all rows through it.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from raftplug.classes.evolution.history import plain_attributes, recorded_types
from raftplug.classes.evolution.schemas import ClassSchema, Interface
from raftplug.classes.evolution.timer_matching import identities

_COMMON_PARTS: Final = ("writes", "reads", "classes", "required", "private", "fields", "shape", "usage")
"""The parts of an interface that are equal for all objects of a group."""


class Upgrade(NamedTuple):
    """The log entry at which a version of the class took effect: all that `migrate` can see of it.

    Attributes:
        entry_index, epoch: the entry's place in the log, from which its serial number follows.
        time_us, wall_us: its logged time and wall clock.
        seed: for the random numbers of `migrate`.
        machine_version: the new version of the state machine, which is that of the class plus one.
    """

    entry_index: int
    epoch: int
    time_us: int
    wall_us: int
    seed: bytes
    machine_version: int


class Step(NamedTuple):
    """A log entry that changes every object.

    Attributes:
        schema: the schema that objects have after it.
        time_us: its logged time.
        upgrade: set if a version took effect there, so that `migrate` must run.
    """

    schema: ClassSchema
    time_us: int
    upgrade: Upgrade | None = None


class Steps:
    """A group's pending steps, and its latest schema.  Snapshots hold it only from the group's first schema on.

    Args:
        plain: the result of the method `plain`; None for a group without a schema.

    Attributes:
        count: the number of steps so far, including forgotten ones; 0 before the group's first schema.
        count_at_sweep_start: `count` when the present sweep began.  It takes every row at least that far.
        schema: the latest schema, which may have needed no step.
        common: the parts of the interface that are equal for all objects.
        base: the schema version and the body of a new object, without what a later version of the class adds; empty
            before the first schema.
        failed_key: the key of the object whose failed migration is reported.
        full_sweep_at_us: until this logged time the sweep retries only that object.
    """

    count: int
    count_at_sweep_start: int
    schema: ClassSchema | None
    common: Interface
    base: list[Any]
    failed_key: str | None
    full_sweep_at_us: int

    def __init__(self, plain: list[Any] | None = None) -> None:
        self.restore(plain or [0, 0, None, {}, [], [], None, 0])  # `restore` names these parts.

    def restore(self, plain: list[Any]) -> None:
        """Return to the state that the method `plain` has described."""
        count, count_at_sweep_start, schema, common, base, pending, failed_key, full_sweep_at_us = plain
        self.count = count
        self.count_at_sweep_start = count_at_sweep_start
        self.schema = schema and ClassSchema(*schema)
        self.common = common
        self.base = base
        self._pending = [
            Step(ClassSchema(*step_schema), time_us, upgrade and Upgrade(*upgrade))
            for step_schema, time_us, upgrade in pending
        ]
        self.failed_key = failed_key
        self.full_sweep_at_us = full_sweep_at_us

    def plain(self) -> list[Any]:
        """Return the state as plain data, for a snapshot."""
        pending = [[list(step.schema), step.time_us, step.upgrade and list(step.upgrade)] for step in self._pending]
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
        """Return whether a new schema changes existing objects, and so needs a step and a sweep over all rows.

        New initial values, defaults, methods, classes and Enum members need none: no stored object holds them.
        """
        if self.schema is None:
            return True  # The first sweep adds every row to the checksums.
        old = self.schema.interface
        new = schema.interface
        if _changes_plain_classes(old, new) or _changes_annotations(old, new):
            return True  # Each object's history must record the edit.
        if self.schema.version != schema.version:
            return True
        if set(old["given"]) != set(new["given"]):
            return True  # `__init__` makes other attributes.
        if identities(old) != identities(new):
            return True  # `__init__` sets other timers.
        return self._changes_fields(old, new)

    def _changes_fields(self, old: Interface, new: Interface) -> bool:
        """Return whether a class that objects may already hold has other fields, or requires other ones."""
        known_fields = self.common["fields"]
        for name, fields in new["fields"].items():
            if name in known_fields and set(known_fields[name]) != set(fields):
                return True
        for name, required in old["required"].items():
            if name in new["fields"] and required != new["required"].get(name):
                return True
        return False

    def set_latest(self, schema: ClassSchema, interface: Interface) -> None:
        """Record the latest schema, and the interface that a new object has with it."""
        self.schema = schema
        self.common = {part: interface[part] for part in _COMMON_PARTS if part in interface}

    def add(self, step: Step) -> None:
        """Append a step, which every existing row now lacks."""
        self._pending.append(step)
        self.count += 1
        self.full_sweep_at_us = 0  # One failing object must not delay the new step for the others.

    def passed(self) -> int:
        """Return the number of steps that every row has had."""
        return self.count - len(self._pending)

    def after(self, count: int) -> list[Step]:
        """Return the steps that a row lacks if it has had `count` of them."""
        return self._pending[max(0, count - self.passed()) :]

    def end_sweep(self) -> bool:
        """Forget the steps that the finished sweep has covered.  Return whether others were added meanwhile."""
        self._pending = self.after(self.count_at_sweep_start)
        return bool(self._pending)

    def has_upgrades(self) -> bool:
        """Return whether a pending step raises the version."""
        return any(step.upgrade for step in self._pending)


def _changes_annotations(old: Interface, new: Interface) -> bool:
    """Return whether an annotation is replaced or removed, so that a return to it must be known as a rollback."""
    types = recorded_types(new) or {}
    return any(types.get(place) != text for place, text in (recorded_types(old) or {}).items())


def _changes_plain_classes(old: Interface, new: Interface) -> bool:
    """Return whether a plain class that both interfaces declare has different attributes in them."""
    new_attributes = plain_attributes(new)
    return any(new_attributes.get(name, attributes) != attributes for name, attributes in plain_attributes(old).items())
