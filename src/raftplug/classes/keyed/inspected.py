"""Inspects a backup of keyed objects, for `raftplug rehearse` and `open_backup`.

A node rejects changed code outright if a stored object does not fit it.  Someone who is testing a code change wants a
list of all such objects, and wants to read the others.  So here each object is loaded and migrated separately, and only
in memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from raftplug.classes import local_keys
from raftplug.classes.evolution.history import recorded_types
from raftplug.classes.keyed.class_changes import Upgrade
from raftplug.classes.keyed.machine import KeyedMachine
from raftplug.classes.machine import ReplicatedMachine
from raftplug.classes.tracking.current import here
from raftplug.errors import MachineFailed
from raftplug.machine.apply_context import ApplyContext


class InspectedMachine(KeyedMachine):
    """A `KeyedMachine` that shows its objects as the running code would see them after a rollout.  It changes no row.

    The `at` argument of its methods is the log entry at which the class's version would take effect.
    """

    def _check_code(self, keys: Iterable[str], head: dict[str, Any]) -> None:
        """Skip the startup check of objects.  The caller loads each object itself, and so sees every failure."""
        super()._check_code((), head)

    @contextmanager
    def _migrated(self, key: str, at: ApplyContext) -> Iterator[None]:
        """Load the object `key` for the duration of the block, migrated to this code's attributes and version.

        `at` is the log entry at which that version would take effect.
        """
        outer_key = here.key
        here.key = key
        try:
            self._load(key, self._table.get(key), time_us=0)
            self._schema_versions.check_loaded()
            schema = self.state.apply_own_schema(at.time_us)
            upgrade = Upgrade(at.index, at.epoch, at.time_us, at.wall_us, seed=b"", machine_version=self.version)
            self._flyweight().migrate(key, schema, upgrade)
            yield
        finally:
            here.key = outer_key

    def has_recorded_types(self) -> bool:
        """Return whether the class description that the group logged last includes type annotations."""
        schema = self._class_changes.schema
        return schema is not None and recorded_types(schema.interface) is not None

    def rehearse(self, key: str, at: ApplyContext) -> list[bytes]:
        """Load an object, migrate it, encode it, load it again and index it, as a node would.  Return its snapshot."""
        with self._migrated(key, at):
            pieces = list(self.state.capture())
            self.state.load(iter(pieces), schema_follows=self.state.has_schema())
            if self.indexer is not None and (causes := self.indexer.causes(self.subject)):
                raise MachineFailed("; ".join(f"{name} cannot be indexed: {cause}" for name, cause in causes.items()))
        return pieces

    def copy(self, key: str, at: ApplyContext) -> Any:
        """Return a migrated copy of the object `key`.  The copy is not attached to any replica."""
        machine = ReplicatedMachine.around(type(self.subject), args=(), kwargs={})
        with self._migrated(key, at):
            # Reuse the class analysis: repeating it would cost several times as much as the copy.
            machine.state.shaper.code.reuse(self.state.shaper.code)
            machine.load_snapshot(at.index, term=0, pieces=self.state.capture())
        machine.detach(at)
        local_keys.assign(machine.subject, key)
        return machine.subject
