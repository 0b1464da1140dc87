"""Applies a correction to a keyed object that cannot be loaded because `migrate` fails.

The correction applies to the row as stored, before migration.  It takes effect only if the object can then be migrated.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from raftplug.classes.corrections.execution import correct
from raftplug.classes.corrections.preview import preview
from raftplug.classes.keyed.cache import Cache
from raftplug.classes.keyed.execution import LARGEST_OBJECT, PREFIX
from raftplug.classes.keyed.flyweight import Flyweight
from raftplug.classes.store.store import Row, Table
from raftplug.classes.tracking.current import here
from raftplug.errors import InvalidArgument, QuotaExceeded, TooLarge
from raftplug.machine.apply_context import ApplyContext


class Unmigrated:
    """Previews or applies a correction on the unmigrated row of one object."""

    def __init__(self, key: str, flyweight: Flyweight, cache: Cache, table: Table) -> None:
        self._key = key
        self._flyweight = flyweight
        self._state = flyweight.state
        self._cache = cache
        self._table = table

    def preview(self, text: str, as_is: bool, shows_secrets: bool) -> dict[str, Any]:
        """Return what a correction would change.  Raises MigrationFailed if the object would still fail to migrate.

        Args:
            text: a JSON object with the new attribute values.
            as_is: whether to store JSON unconverted where its intended type is unknown.
            shows_secrets: whether the result reveals the values of secrets.
        """
        with self._as_stored() as row:
            seen = preview(self._state, text, as_is, shows_secrets, exists=True)
            self._corrected(row, seen | {"reason": ""}, free_bytes=None)
        return seen

    def correct(self, correction: Any, at: ApplyContext, used_bytes: int) -> None:
        """Store the corrected row, still unmigrated, or raise and change nothing.

        `used_bytes` is how much of the quota the group has used so far.
        """
        free_bytes = at.max_state_bytes - used_bytes if at.max_state_bytes else None
        with self._as_stored() as row:
            self._state.enter(at.index)
            self._table.put(self._key, *self._corrected(row, correction, free_bytes))

    @contextmanager
    def _as_stored(self) -> Iterator[Row]:
        """Load the object for the duration of the block, as stored: without the class changes that it has missed."""
        self._cache.remove(self._key)  # It may be cached if fixed code has loaded it in the meantime.
        row = self._table.get(self._key)
        if row is None:
            raise InvalidArgument("the object has been deleted: nothing was changed")
        here.key = self._key
        try:
            self._flyweight.read_body(row.tag, row.body)
            yield row
        finally:
            here.key = None
            self._state.size = None

    def _corrected(self, row: Row, correction: Any, free_bytes: int | None) -> Row:
        """Return the corrected row, still unmigrated.  Raise if it is too large, or cannot be migrated.

        `free_bytes` is what is left of the quota; None if there is no quota.
        """
        state = self._state
        size_before = state.measured().settle()
        state.size = None  # Turn off the usual size check at the end of a call; the size is checked below.
        state.atomically(lambda: correct(state, correction, exists=True))
        growth = state.measured().settle() - size_before
        if growth > 0 and row.size + growth > LARGEST_OBJECT:
            raise TooLarge(f"the object would exceed the limit of {LARGEST_OBJECT:,} bytes: nothing was changed")
        if growth > 0 and free_bytes is not None and growth > free_bytes:
            raise QuotaExceeded("the objects would exceed their quota: delete some, or raise max_state_bytes")
        corrected = row._replace(body=PREFIX.pack(state.chain) + state.dump())
        self._flyweight.load_checked(self._key, corrected)
        return corrected
