"""Loads a row into the flyweight, and converts the loaded object.

A request loads its object through the cache (execution.py).  Checks, trial migrations and corrections need a row as it
is stored, or only partly converted, so they use this module instead.  Nothing here stores an object.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Final

from raftplug.classes.evolution.schemas import ClassSchema
from raftplug.classes.evolving import EvolvingState
from raftplug.classes.keyed.cache import Loaded
from raftplug.classes.keyed.class_changes import ClassChange, ClassChanges, Upgrade
from raftplug.classes.keyed.execution import PREFIX
from raftplug.classes.keyed.group import GroupState
from raftplug.classes.keyed.schema_versions import SchemaVersions
from raftplug.classes.store.store import Row
from raftplug.machine.apply_context import ApplyContext, Tick

NEW_OBJECT: Final = ""
"""The key of the template for new objects.  No real object has an empty key."""


@dataclass(slots=True)
class Flyweight:
    """The loaded object, and the group's records that determine how a row is decoded and converted.

    Do not keep an instance beyond one log entry or query: a snapshot or a rollback replaces those records.

    Attributes:
        state: the state of the object that was loaded last.
        group, class_changes, schema_versions: the group's records.
        read_body: decodes (schema version, body) as stored, without the class changes that the row has missed.
        load: decodes (key, row), and applies those changes.  The row None yields a new object, created at time 0.
        load_checked: like `load`, but raises MigrationFailed if the object does not fit this code.
        upgrade: runs the user's `migrate` with (schema, log entry).
    """

    state: EvolvingState
    group: GroupState
    class_changes: ClassChanges
    schema_versions: SchemaVersions
    read_body: Callable[[int, bytes], object]
    load: Callable[[str, Row | None], Loaded]
    load_checked: Callable[[str, Row | None], Loaded]
    upgrade: Callable[[ClassSchema | None, ApplyContext], None]

    def catch_up(self, key: str, schema_version: int) -> None:
        """Apply to the loaded object the class changes that a row with this schema version has missed."""
        for upgrade in self.group.upgrades:
            self.migrate(key, None, upgrade)  # These upgrades precede the group's first schema.
        changes_done = self.schema_versions.header(schema_version)["steps"]
        self._apply_changes(key, self.class_changes.after(changes_done))

    def _apply_changes(self, key: str, changes: list[ClassChange]) -> None:
        """Apply to the loaded object the class changes that were logged since its row was written.

        Each change is a new schema or a version upgrade, and sees the time of the log entry that introduced it.
        """
        shaper = self.state.shaper
        for position, change in enumerate(changes):
            if change.upgrade is None:
                shaper.apply_schema(change.schema, change.time_us, is_fresh=not (position or self.group.upgrades))
                continue
            # Before running `migrate`, apply all later schemas too.  A later deployment may have fixed `migrate`, and
            # the fixed code may need the attributes that those schemas add.
            for later_change in changes[position:]:
                shaper.apply_schema(later_change.schema, change.time_us)
            self.migrate(key, change.schema, change.upgrade)
        if changes:
            shaper.describe(self.class_changes.common)

    def migrate(self, key: str, schema: ClassSchema | None, upgrade: Upgrade) -> None:
        """Run the user's `migrate` on the loaded object, unless the object already has the version of `upgrade`.

        `schema` is the one that the group had at the time of the upgrade.  `migrate` sees the time and random seed of
        the upgrade's log entry, not the current entry's.  Otherwise the result would depend on when a replica loads the
        object, and a read could see a different state than the next call.
        """
        if self.state.version >= upgrade.machine_version - 1:
            return
        at = ApplyContext()
        at.index = upgrade.entry_index
        at.epoch = upgrade.epoch
        # Give each object a different seed, so that objects do not all generate the same ids.
        object_seed = blake2b(upgrade.seed + key.encode(), digest_size=8).digest()
        at.set_tick(Tick(upgrade.time_us, upgrade.wall_us, object_seed, upgrade.machine_version))
        self.upgrade(schema, at)


def dump_as_template(state: EvolvingState, schema_versions: SchemaVersions) -> list[Any]:
    """Encode the loaded object as a template from which new objects are copied.

    Like a row, the template has the number of its class description (the schema version) and a body.
    """
    return [schema_versions.current(), PREFIX.pack(state.chain) + schema_versions.dump()]
