"""The lower layer of the storage: rows of bytes that change in atomic transactions.

A row has the key (table, name, number), where the name is usually a group's.  `Transactional` is all that
`RecordStorage` requires of a disk.  `journal.Journal` implements it in files, and `MemoryRows` in a dict.  `Planned`
holds back changes while a node starts.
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
"""The remedy at the end of each error about damaged data."""


def without_remedy(error: Exception | str) -> str:
    """Return an error's text without `REPLACE`, for damage that the node repairs by itself."""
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
    """Rows (table, name, number) -> bytes, changed in transactions: the interface of `RecordStorage` to a disk.

    All methods raise only StorageError.  One thread at a time calls `apply`.  Any thread calls the other methods, also
    during `apply`; they return durable rows only.
    """

    where: str
    """The file's path, for error messages."""

    lost: Sequence[int] = ()
    """Sequence numbers of damaged transactions: rows of the log and of snapshots may be missing."""

    outcome_file: OutcomeFile | None = None
    """Holds the record of outcomes beside these rows."""

    is_reclaiming = False
    """See `Storage.is_reclaiming`."""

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
        """`scan` of the table "log"; consecutive rows may be joined, under the number of the first."""
        return self.scan("log", name)

    @abstractmethod
    def apply(self, changes: Sequence[Put | Delete]) -> None:
        """Apply the changes in order, all or none; return when they are durable.

        Raises:
            DiskFull: no space; nothing was changed.
            StorageFailed: any other failure.
        """

    @abstractmethod
    def close(self) -> None:
        """Release all resources.  May be called again."""

    # The remaining methods matter only for files.  Their defaults suit any other store.

    def require_room(self, size: int) -> None:  # noqa: B027  (Memory has no such limit.)
        """Raise DiskFull unless `size` bytes of a snapshot fit in the next `apply`, and leave room for the log."""

    def seal_off(self) -> int:
        """Begin to remove the bytes of all rows that are deleted by now.  Return a mark for `purge`.

        Raises as `apply`, and is called by the same thread.
        """
        return 0

    def purge(self, mark: int) -> bool:
        """Return whether the rows that were deleted at `seal_off` are in no file.

        If they may still be, the following calls of `apply` work on removing them, and the caller asks again later.

        Raises as `apply`, and is called by the same thread.
        """
        return True

    def report_row(self, table: str, name: str, number: int) -> bool:
        """Note that a row has failed its own checksum.  Return whether it will be repaired: see `Journal.mend`."""
        return False

    def begin_tail(self, group: str, *state: Any) -> Any:
        """Enter a fast path for appends to a group's log, and return its encoder, or None: see `Journal.begin_tail`."""
        return None

    def write_tail(self, encoded: Any) -> None:
        """Apply a transaction that this encoder has encoded.  Raises as `apply`."""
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
    """Collects changes in `changes` instead of applying them, so that a start can still be refused without a write.

    Only `names` and `get` show the changes.  That is enough for a start, which only puts identity and new groups.

    Args:
        base: the stored rows; closed with this object.
    """

    def __init__(self, base: Transactional) -> None:
        self.where = base.where
        self.lost = base.lost
        self.changes: list[Put | Delete] = []
        self._base = base
        self._new = MemoryRows()  # Only names that `base` lacks, except for the node's own row.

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
