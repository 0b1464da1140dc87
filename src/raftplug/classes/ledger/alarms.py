"""`Alarms`: the keyed objects that have timers on the wall clock, in the order of those.

An object's own row is ordered by logged time, which drifts from the wall clock.  So such an object has a second row, in
the table of the receipts, where its name and its deadline lie beyond those of any receipt.
"""

from __future__ import annotations

from typing import Final

from raftplug.classes.store import Store, Table

BEYOND: Final = 1 << 62
_PREFIX: Final = "@"


class Alarms:
    """The alarms of one group.  An object may have cancelled the timer of its alarm.

    Attributes:
        due: the wall clock of the first one, µs since 1970.
    """

    def __init__(self, store: Store, due: int | None = None) -> None:
        self._table, self.due = Table(store, "receipts"), due

    def get(self, key: str) -> int | None:
        row = None if self.due is None else self._table.get(_PREFIX + key)
        return None if row is None else (row.due or 0) - BEYOND

    def set(self, key: str, wall_us: int | None) -> None:
        """Wake this object by then, if that is a time."""
        if wall_us is not None and ((had := self.get(key)) is None or wall_us < had):
            self._table.put(_PREFIX + key, BEYOND + wall_us, 0, 0, b"")
            self.due = wall_us if self.due is None else min(self.due, wall_us)

    def remove(self, key: str) -> None:
        if self.due is not None:
            self._table.delete(_PREFIX + key)
            first = self._table.first_due(BEYOND)
            self.due = None if first is None else first - BEYOND

    def ringing(self, wall_us: int, limit: int) -> list[str]:
        """The keys of the first objects to wake by then."""
        if self.due is None or self.due > wall_us:
            return []
        return [name.removeprefix(_PREFIX) for name in self._table.due(BEYOND + wall_us, limit, BEYOND)]
