"""The lower layer of the storage: rows of bytes that change in atomic transactions.

A row has the key (table, name, number), where the name is usually a group name.  `Transactional` is everything that
`RecordStorage` requires of a disk.  `journal.Journal` implements it with files, and `MemoryRows` with a dict.
`Planned` defers changes while a node starts.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from bisect import bisect_left, bisect_right, insort
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from raftplug.storage.outcome_file import OutcomeFile

REPLACE: Final = (
    "if other nodes have a quorum, replace this node's data: start it with the same id on an empty directory; "
    "if it is the only node, restore a backup; "
    "keep this directory until the data is safe elsewhere"
)
"""The advice that ends every error message about corrupt data."""


def without_remedy(error: Exception | str) -> str:
    """Return an error's text without the `REPLACE` advice, for corruption that the node repairs by itself."""
    return str(error).removesuffix(f": {REPLACE}")


class Put(NamedTuple):
    """Write a row, replacing an existing one."""

    table: str
    name: str
    number: int
    value: bytes


class Delete(NamedTuple):
    """Remove the rows of `name` whose numbers lie in [low, high]."""

    table: str
    name: str
    low: int
    high: int


class Transactional(ABC):
    """A transactional map from (table, name, number) to bytes.  This is `RecordStorage`'s interface to the disk.

    The methods raise only StorageError.  One thread at a time may call `apply`.  Any thread may call the other methods,
    even during `apply`; they return only durable rows.
    """

    where: str
    """The file's path, for error messages."""

    lost: Sequence[int] = ()
    """The sequence numbers of corrupt transactions.  If there are any, log and snapshot rows may be missing."""

    outcome_file: OutcomeFile | None = None
    """The file that holds the outcome record that accompanies these rows."""

    is_reclaiming = False
    """See `Storage.is_reclaiming`."""

    scarce_bytes: int | None = None
    """See `Storage.scarce_bytes`."""

    @abstractmethod
    def names(self, table: str) -> list[str]:
        """Return every name that has a row with number 0 in `table`, sorted."""

    @abstractmethod
    def get(self, table: str, name: str, number: int) -> bytes | None:
        """Return a row's value; None if the row does not exist."""

    @abstractmethod
    def floor(self, table: str, name: str, number: int) -> tuple[int, bytes] | None:
        """Return the row with the greatest number up to `number` as (number, value); None if there is none."""

    @abstractmethod
    def scan(self, table: str, name: str) -> list[tuple[int, bytes]]:
        """Return all rows of a name as (number, value), in ascending order."""

    def scan_log(self, name: str) -> list[tuple[int, bytes]]:
        """Like `scan` on the "log" table, but consecutive rows may be joined under the first row's number."""
        return self.scan("log", name)

    @abstractmethod
    def apply(self, changes: Sequence[Put | Delete]) -> None:
        """Apply the changes atomically and in order, and return once they are durable.

        Raises:
            DiskFull: no space; nothing was changed.
            StorageFailed: any other failure.
        """

    @abstractmethod
    def close(self) -> None:
        """Release all resources.  Safe to call more than once."""

    # The remaining methods matter only for files.  Their defaults suit any other store.

    def require_room(self, size: int) -> None:  # noqa: B027  (Memory has no such limit.)
        """Raise DiskFull unless `size` bytes of snapshot data fit in the next `apply` and leave space for the log.

        It may write in order to free space.  So it is called by the same thread as `apply`, and raises the same errors.
        """

    def seal_off(self) -> int:
        """Start physically erasing all rows that have been deleted so far.  Return a marker to pass to `purge`.

        Called by the same thread as `apply`, and raises the same errors.
        """
        return 0

    def purge(self, mark: int) -> bool:
        """Return whether the rows deleted before the `seal_off` that returned `mark` are gone from all files.

        If they may still exist, the following `apply` calls work on removing them, and the caller asks again later.

        Called by the same thread as `apply`, and raises the same errors.
        """
        return True

    def report_row(self, table: str, name: str, number: int) -> bool:
        """Record that a row has failed its checksum.  Return whether it will be repaired: see `Journal.mend`."""
        return False

    def begin_tail(self, group: str, *state: Any) -> Any:
        """Enter a fast path for appends to a group's log, and return its encoder, or None: see `Journal.begin_tail`."""
        return None

    def write_tail(self, encoded: Any) -> None:
        """Apply a transaction that the encoder from `begin_tail` produced.  Raises the same errors as `apply`."""
        raise NotImplementedError

    def end_tail(self) -> None:  # noqa: B027  (Nothing was begun.)
        """Leave the fast path.  Call it before `apply`."""


class MemoryRows(Transactional):
    """Rows in a dict; they are lost with the object."""

    def __init__(self) -> None:
        self.where = "memory"
        self.outcome_file = OutcomeFile()
        self._values: dict[tuple[str, str], dict[int, bytes]] = {}
        self._numbers: dict[tuple[str, str], list[int]] = {}  # The keys of each dict in `_values`, sorted.
        self._lock = threading.Lock()

    def names(self, table: str) -> list[str]:
        with self._lock:
            return sorted(name for (of, name), rows in self._values.items() if of == table and 0 in rows)

    def get(self, table: str, name: str, number: int) -> bytes | None:
        with self._lock:
            return self._values.get((table, name), {}).get(number)

    def floor(self, table: str, name: str, number: int) -> tuple[int, bytes] | None:
        with self._lock:
            numbers = self._numbers.get((table, name), [])
            at = bisect_right(numbers, number)
            return (numbers[at - 1], self._values[table, name][numbers[at - 1]]) if at else None

    def scan(self, table: str, name: str) -> list[tuple[int, bytes]]:
        with self._lock:
            rows = self._values.get((table, name), {})
            return [(number, rows[number]) for number in self._numbers.get((table, name), [])]

    def apply(self, changes: Sequence[Put | Delete]) -> None:
        with self._lock:
            for change in changes:
                rows = self._values.setdefault((change.table, change.name), {})
                numbers = self._numbers.setdefault((change.table, change.name), [])
                if isinstance(change, Put):
                    if change.number not in rows:
                        insort(numbers, change.number)
                    rows[change.number] = change.value
                else:
                    low = bisect_left(numbers, change.low)
                    high = bisect_right(numbers, change.high)
                    for number in numbers[low:high]:
                        del rows[number]
                    del numbers[low:high]

    def close(self) -> None:
        pass


class Planned(Transactional):
    """Collects changes in `changes` instead of applying them, so that startup can still be refused without a write.

    Only `names` and `get` reflect the collected changes.  That is enough for startup, which writes only the node's
    identity and new groups.

    Args:
        base: the stored rows; closed with this object.
    """

    def __init__(self, base: Transactional) -> None:
        self.where = base.where
        self.lost = base.lost
        self.changes: list[Put | Delete] = []
        self._base = base
        self._new = MemoryRows()  # Only names that `base` lacks, except for the node's identity row.

    def names(self, table: str) -> list[str]:
        return sorted({*self._base.names(table), *self._new.names(table)})

    def get(self, table: str, name: str, number: int) -> bytes | None:
        found = self._new.get(table, name, number)
        return self._base.get(table, name, number) if found is None else found

    def floor(self, table: str, name: str, number: int) -> tuple[int, bytes] | None:
        return self._base.floor(table, name, number)

    def scan(self, table: str, name: str) -> list[tuple[int, bytes]]:
        return self._base.scan(table, name)

    def scan_log(self, name: str) -> list[tuple[int, bytes]]:
        return self._base.scan_log(name)

    def apply(self, changes: Sequence[Put | Delete]) -> None:
        self._new.apply(changes)
        self.changes += changes

    def close(self) -> None:
        self._base.close()
