"""Applies an operator's manual edit (a *correction*) to a keyed object that cannot be loaded because `migrate` fails.

The correction applies to the row as stored, before migration.  It takes effect only if the object can then be migrated.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from raftplug._machine.apply_context import ApplyContext
from raftplug.classes import calls
from raftplug.classes.corrections.execution import correct
from raftplug.classes.corrections.preview import preview
from raftplug.classes.keyed.execution import LARGEST_OBJECT, PREFIX
from raftplug.classes.store.store import Row
from raftplug.classes.tracking.current import here
from raftplug.errors import InvalidArgument, QuotaExceeded, TooLarge

if TYPE_CHECKING:
    from raftplug.classes.keyed.machine import KeyedMachine


class Unmigrated:
    """Previews or applies a correction on the unmigrated row of one object."""

    def __init__(self, machine: KeyedMachine, key: Any) -> None:
        self._machine = machine
        self._key = calls.checked_key(key)

    def preview(self, text: str, as_is: bool, shows_secrets: bool) -> dict[str, Any]:
        """Return what a correction would change.  Raises MigrationFailed if the object would still fail to migrate.

        Args:
            text: a JSON object with the new attribute values.
            as_is: whether to store JSON unconverted where its intended type is unknown.
            shows_secrets: whether the result reveals the values of secrets.
        """
        with self._as_stored() as row:
            seen = preview(self._machine.state, text, as_is, shows_secrets, exists=True)
            self._corrected(row, seen | {"reason": ""}, quota=0)
        return seen

    def correct(self, correction: Any, at: ApplyContext) -> int:
        """Correct and migrate the object, or raise and change nothing.  Return the entry's index."""
        machine = self._machine
        with self._as_stored() as row:
            machine.state.enter(at.index)
            machine._table.put(self._key, *self._corrected(row, correction, at.max_state_bytes))
        machine.rewrite_object(self._key, at)
        machine._forget_failure(self._key)
        at.touch("/" + self._key)
        return at.index

    @contextmanager
    def _as_stored(self) -> Iterator[Row]:
        """Load the object for the duration of the block, as stored: without the class changes that it has missed."""
        machine = self._machine
        machine._cache.remove(self._key)  # It may be cached if fixed code has loaded it in the meantime.
        row = machine._table.get(self._key)
        if row is None:
            raise InvalidArgument("the object has been deleted: nothing was changed")
        here.key = self._key
        try:
            machine._read_body(row.tag, row.body)
            yield row
        finally:
            here.key = None
            machine.state.size = None

    def _corrected(self, row: Row, correction: Any, quota: int) -> Row:
        """Return the corrected row, still unmigrated.  Raise if it is too large, or cannot be migrated."""
        machine = self._machine
        state = machine.state
        size_before = state.measured().settle()
        state.size = None  # Turn off the usual size check at the end of a call; the size is checked below.
        state.atomically(lambda: correct(state, correction, exists=True))
        growth = state.measured().settle() - size_before
        if growth > 0 and row.size + growth > LARGEST_OBJECT:
            raise TooLarge(f"the object would exceed the limit of {LARGEST_OBJECT:,} bytes: nothing was changed")
        if growth > 0 and quota and machine._used() + growth > quota:
            raise QuotaExceeded("the objects would exceed their quota: delete some, or raise max_state_bytes")
        corrected = row._replace(body=PREFIX.pack(state.chain) + state.dump())
        machine._load_checked(self._key, corrected, 0)
        return corrected
