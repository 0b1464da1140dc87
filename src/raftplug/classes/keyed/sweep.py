"""The sweep: a background pass that stores every keyed object with the group's present schema and version.

Objects are converted whenever they are loaded, so no call waits for the sweep.  But until all rows are converted, the
group must remember the pending steps (see steps.py), and the class must keep its `migrate`.

The sweep is part of the replicated state.  Each of its batches is a tick in the log, so all replicas convert the same
rows at the same index, and `GroupState` holds its progress.  An object that cannot be converted fails alone: the sweep
reports it, passes it, and starts over later, when corrected code may have been deployed.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftplug._base.protocol import PACES_SWEEPS
from raftplug._machine.adapters import MigrationFailed
from raftplug._machine.apply_context import ApplyContext
from raftplug._util.foreign import short

if TYPE_CHECKING:
    from raftplug.classes.keyed.machine import KeyedMachine

# The bounds of one entry's work on many objects, so that the calls behind it do not wait for long.
OBJECTS_PER_ENTRY: Final = 50
BYTES_PER_ENTRY: Final = 256 << 10

PAUSE_US: Final = 100_000
"""The time before the first batch; before protocol 6, also that between two batches."""
# Each object takes up a share of logged time, several times what its conversion costs, so that the rest is left to
# calls.  The share is estimated from its size, because replicas must agree on it.
_US_PER_OBJECT: Final = 4_000
_US_PER_BYTE: Final = 3
_US_PER_BATCH: Final = 50_000
_RETRY_OBJECT_US: Final = 5_000_000
_REPEAT_SWEEP_US: Final = 60_000_000


class Sweep:
    """Advances a machine's sweep within one log entry.  It has no state of its own."""

    def __init__(self, machine: KeyedMachine) -> None:
        self._machine = machine
        self._group = machine._group
        self._steps = machine._steps

    def advance(self, at: ApplyContext) -> None:
        """Convert the next batch of objects, and schedule the one after it."""
        group = self._group
        steps = self._steps
        if not group.sweep_cursor:  # A pass over all rows is about to begin.
            if steps.failed_key is not None and at.time_us < steps.full_sweep_at_us:
                # To retry one object is cheap, and tells soon after a deployment that the cause is corrected.
                # If it succeeds, the machine calls `resolve_failure`.
                group.sweep_due = at.time_us + _RETRY_OBJECT_US
                with suppress(MigrationFailed):
                    self._machine.rewrite_object(steps.failed_key, at)
                return
            steps.count_at_sweep_start = steps.count
        group.sweep_due = at.time_us + PAUSE_US
        has_more = self._convert_batch(at)
        if has_more:
            return
        if group.sweep_failures:
            self._schedule_repetition(at)
        else:
            self._finish()

    def _convert_batch(self, at: ApplyContext) -> bool:
        """Convert the objects after the cursor, as many as one entry may.  Return whether more may follow."""
        group = self._group
        bytes_left = BYTES_PER_ENTRY
        share_us = 0
        keys = self._machine._table.keys(prefix="", after=group.sweep_cursor, limit=OBJECTS_PER_ENTRY)
        for key in keys:
            group.sweep_cursor = key
            try:
                size = self._machine.rewrite_object(key, at)
            except MigrationFailed as error:
                group.sweep_failures += 1
                self._report(key, error)
                size = self.suspend_timers(key)
            bytes_left -= size
            if self._machine.protocol >= PACES_SWEEPS:
                share_us += _US_PER_OBJECT + size * _US_PER_BYTE
                group.sweep_due = at.time_us + max(share_us, _US_PER_BATCH)
            if bytes_left <= 0 or share_us >= _US_PER_BATCH:
                return True
        return len(keys) == OBJECTS_PER_ENTRY

    def _schedule_repetition(self, at: ApplyContext) -> None:
        """End a sweep that has left objects unconverted.  The steps stay pending, since those objects need them."""
        group = self._group
        group.sweep_cursor = ""
        group.sweep_failures = 0
        if self._steps.count:  # Only a group with a schema remembers the failed object, and can retry it alone.
            self._steps.full_sweep_at_us = at.time_us + _REPEAT_SWEEP_US
            group.sweep_due = at.time_us + _RETRY_OBJECT_US
        else:
            group.sweep_due = at.time_us + _REPEAT_SWEEP_US

    def _finish(self) -> None:
        """End a sweep that has converted every object, and forget what only unconverted ones needed."""
        group = self._group
        group.upgrades = []
        group.failure = None
        has_newer_steps = self._steps.end_sweep()
        group.sweep_cursor = ""  # A key that stayed here could not be erased.
        if not has_newer_steps:  # Otherwise the rows that were visited before those steps need another sweep.
            group.sweep_due = None
        group.needs_migrate &= self._steps.has_upgrades()
        self._machine._schema_versions.refresh()

    def suspend_timers(self, key: str) -> int:
        """Take an object that cannot be loaded out of the index of timers, and return its size.

        Otherwise it would stay due, and every tick would fail on it again.  The timers remain in its body, so they
        return to the index when a sweep converts it.
        """
        table = self._machine._table
        row = table.get(key)
        assert row is not None
        if row.due is not None:
            table.put(key, *row._replace(due=None))
        return row.size

    def revisit(self, key: str, error: MigrationFailed, at: ApplyContext) -> None:
        """Report an object whose timers were suspended, and make sure that a sweep returns to it."""
        group = self._group
        if group.sweep_due is None:
            group.sweep_cursor = ""
            group.sweep_due = at.time_us + _RETRY_OBJECT_US
            self._steps.full_sweep_at_us = at.time_us + _REPEAT_SWEEP_US
        elif not self._machine.state.rules.checks_objects:
            return  # Earlier releases leave the sweep alone, and its timing is part of the entries' outcomes.
        elif group.sweep_cursor:
            group.sweep_failures += 1  # The present sweep may have passed the object, so another must follow.
        self._report(key, error)

    def _report(self, key: str, error: MigrationFailed) -> None:
        self._group.failure = failure_text(key, error)
        # Before the first schema no snapshot holds `Steps`, so a restarted replica would not know the key.
        self._steps.failed_key = key if self._steps.count else None

    def resolve_failure(self, key: str, at: ApplyContext) -> None:
        """Note that an object is converted or deleted.  If its failure held up the sweep, resume that at once."""
        if key == self._steps.failed_key:
            self._steps.failed_key = None
            self._group.failure = None
            self._group.sweep_due = at.time_us + PAUSE_US


def failure_text(key: str, error: object) -> str:
    """Return the text with which `status` reports an object that cannot be loaded."""
    return f"object {short(key)}: {error}"
