"""Applies log entries that change the class of all keyed objects: a new schema or version.

Such an entry does not rewrite any row.  It records a class change to be applied to the rows later (see
class_changes.py), schedules a sweep, and computes the *template*: the initial state of new objects.

During a rollout, the schema of the next version is logged before that version is in effect.  New objects then start
from `ClassChanges.base`, the initial state of the version in effect, plus the additions from the logged schema.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from raftplug.classes.evolution.schemas import ClassSchema, interface_at
from raftplug.classes.keyed import sweep
from raftplug.classes.keyed.class_changes import ClassChange, Upgrade
from raftplug.classes.keyed.execution import PREFIX
from raftplug.classes.keyed.flyweight import NEW_OBJECT, Flyweight, dump_as_template
from raftplug.classes.store.store import Table
from raftplug.classes.tracking.current import here
from raftplug.inspection.foreign import short
from raftplug.machine.adapters import MigrationFailed
from raftplug.machine.apply_context import ApplyContext


def _upgrade_at(at: ApplyContext) -> Upgrade:
    return Upgrade(at.index, at.epoch, at.time_us, at.wall_us, at.random().randbytes(8), at.version)


class Trial:
    """Selects the objects on which `migrate` is tried before an upgrade, and remembers where that failed.

    Attributes:
        key: the object that is being tried.  After a trial, the object on which it failed, or None.
    """

    def __init__(self) -> None:
        self.key: str | None = None

    def objects(self, flyweight: Flyweight, table: Table) -> Iterator[str]:
        """Load the first few objects in key order, and yield each key while it is loaded.

        The number and total size of the objects are limited, so that one log entry does not take long.
        """
        bytes_left = sweep.BYTES_PER_ENTRY
        for key in table.keys(prefix="", after="", limit=sweep.OBJECTS_PER_ENTRY):
            if bytes_left <= 0:
                break
            here.key = key
            self.key = key
            bytes_left -= flyweight.load_checked(key, table.get(key)).size
            yield key
        self.key = None


class SchemaChange:
    """Applies one log entry with a new schema or class version to the group's records.

    If a method raises, the caller must roll those records back.
    """

    def __init__(self, flyweight: Flyweight, table: Table, trial: Trial) -> None:
        self._flyweight = flyweight
        self._state = flyweight.state
        self._group = flyweight.group
        self._class_changes = flyweight.class_changes
        self._schema_versions = flyweight.schema_versions
        self._table = table
        self._trial = trial

    def adopt_schema(self, schema: ClassSchema, at: ApplyContext) -> None:
        """Make `schema`, from the log entry `at`, the group's schema.  Existing rows are converted later."""
        if not self._class_changes.base:  # This is the group's first schema.
            self._class_changes.base = self._group.initial
        if self._class_changes.changes_objects(schema):
            self._add_change(ClassChange(schema, at.time_us))
        self._start_objects_with(schema)

    def raise_version(self, at: ApplyContext, own_template: Callable[[], list[Any]]) -> None:
        """Upgrade the group to the class version that takes effect at the entry `at`.

        `own_template` returns the template that this code's `__init__` creates, for a group that has no schema.

        Raises:
            MigrationFailed: `migrate` failed in a trial on the first objects.
        """
        group = self._group
        definition = self._state.definition
        schema = self._class_changes.schema
        upgrade = _upgrade_at(at)
        new_version = at.version - 1  # The state machine's version is the class's version plus one.
        self._try_migration(schema, upgrade)
        # New objects are copied from a template, which must now have the new version.  A replica that replays its
        # log may pass through versions older than its code, whose initial state is not available.  In that case,
        # migrate the existing template like a stored object.
        latest_version = definition.version if schema is None else schema.version
        is_latest_version = new_version == latest_version
        if not is_latest_version:
            self._migrate_template(schema, upgrade)
        group.version = new_version
        group.needs_migrate = group.needs_migrate or definition.migrates
        self._record_upgrade(schema, upgrade)
        if not is_latest_version:
            group.initial = dump_as_template(self._state, self._schema_versions)
            if schema is not None:
                self._class_changes.base = group.initial
                self._class_changes.set_latest(schema, self._state.interface)
        elif schema is None:
            group.initial = own_template()
        else:
            self._start_objects_with(schema)

    def try_version(self, at: ApplyContext) -> None:
        """Dry-run an upgrade to this code's class version, by migrating copies of the first few objects.

        Raises MigrationFailed, with the object's key, if the upgrade would fail.
        """
        try:
            for key in self._trial.objects(self._flyweight, self._table):
                schema = self._state.apply_own_schema(at.time_us)
                self._flyweight.migrate(key, schema, _upgrade_at(at))
        except MigrationFailed as error:
            raise MigrationFailed(f"object {short(self._trial.key)}: {error}") from error

    def _try_migration(self, schema: ClassSchema | None, upgrade: Upgrade) -> None:
        """Migrate copies of the first few objects as a trial, and raise MigrationFailed if one fails.

        Success guarantees nothing about the other objects, each of which can still fail individually.  But an upgrade
        cannot be undone, so this is the last chance to keep a rollback possible when `migrate` is plainly broken.
        """
        for key in self._trial.objects(self._flyweight, self._table):
            self._flyweight.migrate(key, schema, upgrade)

    def _migrate_template(self, schema: ClassSchema | None, upgrade: Upgrade) -> None:
        """Load the template, and migrate it to the new version.

        The result stays in the flyweight as the currently loaded object.
        """
        here.key = NEW_OBJECT
        self._flyweight.load(NEW_OBJECT, None)
        # Use time 0, because the template's timers are relative: each new object adds its creation time to them.
        self._flyweight.migrate(NEW_OBJECT, schema, upgrade._replace(time_us=0))

    def _record_upgrade(self, schema: ClassSchema | None, upgrade: Upgrade) -> None:
        """Record a version upgrade as pending, until the sweep has converted all rows."""
        if schema is not None:
            self._add_change(ClassChange(schema, upgrade.time_us, upgrade))
            return
        # The group has no schema yet, so rows do not count the class changes that they have received.  Restart the
        # sweep from the first key, so that it applies this upgrade to every row.
        group = self._group
        group.upgrades.append(upgrade)
        group.sweep_due = upgrade.time_us + sweep.PAUSE_US
        group.sweep_cursor = ""
        group.sweep_failures = 0

    def _add_change(self, change: ClassChange) -> None:
        """Record a class change, and schedule the background sweep that applies it to all rows."""
        group = self._group
        changes = self._class_changes
        changes.add(change)
        if not group.object_count and not change.upgrade:
            # There are no rows to convert, so drop the change immediately.
            changes.count_at_sweep_start = changes.count
            changes.end_sweep()
            return
        # A sweep in progress continues from its cursor, so that frequent deployments cannot keep it from finishing.
        if group.sweep_due is None:
            group.sweep_cursor = ""
        due = change.time_us + sweep.PAUSE_US
        group.sweep_due = min(due, group.sweep_due or due)  # Do not postpone a batch that is due sooner.

    def _start_objects_with(self, schema: ClassSchema) -> None:
        """Build the template.

        It comes from the logged `schema`, not from this replica's code, so that it is the same on all replicas.
        """
        state = self._state
        group = self._group
        changes = self._class_changes
        known_fields = changes.common.get("fields", {})
        if schema.version == group.version:
            interface = interface_at({"fields": known_fields}, schema, keeps_ahead=False)
            body = PREFIX.pack(schema.chain) + schema.initial
            group.initial = [self._schema_versions.number(schema.version, interface), body]
            changes.base = group.initial
        else:
            # The schema's version is not in effect yet.  New objects will be migrated too, so they must start from
            # the old version's initial state.
            here.key = NEW_OBJECT
            self._flyweight.read_body(*changes.base)
            state.shaper.apply_schema(schema, time_us=0)
            interface = state.interface | {"fields": known_fields | state.interface["fields"]}
            group.initial = dump_as_template(state, self._schema_versions)
        changes.set_latest(schema, interface)
