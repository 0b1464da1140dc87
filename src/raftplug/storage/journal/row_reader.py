"""Reads the rows of an open journal: the index says where a value is, and this module fetches it.

Small rows, such as a group's term and vote, are in the index itself.  Large rows, which hold log entries and snapshot
pieces, are read from the files.  No checksum is verified here, since each row carries its own.  The layer above
verifies that checksum, and calls `report_row` on a mismatch.
"""

from __future__ import annotations

import io
from collections import Counter
from collections.abc import Iterator
from typing import Final

from raftplug.inspection.foreign import is_interrupt
from raftplug.machine.failures import is_denial
from raftplug.storage.filesystem import os_error, os_errors
from raftplug.storage.journal.damage import Damage
from raftplug.storage.journal.files import Files
from raftplug.storage.journal.index import LARGE_TABLES, Column, Index, split_place
from raftplug.storage.journal.opening import name_of
from raftplug.storage.journal.pairs import Pairs
from raftplug.storage.journal.segment import TABLE

_JOINED_BYTES: Final = 32 << 20  # glibc returns a block of this size to the system as soon as it is freed.
_FEW_ROWS: Final = 1000  # Up to this many rows in a pair are faster to read one by one than via whole files.


class RowReader:
    """Implements the read methods of `Transactional` for a journal.  The caller must hold the journal's lock.

    Args:
        files, pairs, index: the journal's components.
        held: in-memory file contents, by pair and side, that override what is on the disk.  Empty once
            `Journal.begin` has written them.
        damage: where unreadable or corrupt rows are recorded.
    """

    def __init__(
        self, files: Files, pairs: Pairs, index: Index, held: dict[tuple[int, int], bytes], damage: Damage
    ) -> None:
        self._files = files
        self._pairs = pairs
        self._index = index
        self._held = held
        self._damage = damage

    def floor(self, table: str, name: str, number: int, *, is_strict: bool) -> tuple[int, bytes] | None:
        """Return the number and value of the row with the greatest number up to `number`; None if there is none.

        An unreadable value is recorded as corruption.  It then raises StorageFailed if `is_strict` is true, and is
        otherwise returned as empty bytes.
        """
        if table not in LARGE_TABLES:
            rows = self._index.small(TABLE[table], name.encode())
            found = max((each for each in rows if each <= number), default=None)
            return None if found is None else (found, rows[found])
        column = self._index.column(TABLE[table], name.encode())
        at = column.find(number)
        if at < 0:
            return None
        pair, side, offset = split_place(column.places[at])
        length = column.lengths[at]
        held = self._held.get((pair, side))
        if held is not None:
            return column.numbers[at], held[offset : offset + length]
        try:
            return column.numbers[at], self._files.read_at(name_of(pair, side), offset, length)
        except OSError as error:
            if is_denial(error) or is_interrupt(error):
                raise
            self._damage.note(pair, f"{name_of(pair, side)} cannot be read: {error}")
            if is_strict:
                raise os_error(error, self._pairs.path_of(pair, side), "read") from None
            return column.numbers[at], b""

    def scan(self, table: str, name: str) -> list[tuple[int, bytes]]:
        """Return the number and value of all rows of a name, in ascending order."""
        if table not in LARGE_TABLES:
            return sorted(self._index.small(TABLE[table], name.encode()).items())
        return list(self._read_column(self._index.column(TABLE[table], name.encode())))

    def scan_log(self, name: str) -> list[tuple[int, bytes]]:
        """Return the rows of a group's log.

        In a large log, rows are joined into big blocks, so that freeing them returns the memory to the OS.
        """
        column = self._index.column(TABLE["log"], name.encode())
        rows = self._read_column(column)
        if sum(column.lengths) <= _JOINED_BYTES:
            return list(rows)
        found = [next(rows)]  # Keep the first row separate: it may start below the snapshot, which is slow to verify.
        for number, block in rows:
            joined = io.BytesIO()
            joined.write(block)
            while joined.tell() < _JOINED_BYTES and (row := next(rows, None)):
                joined.write(row[1])
            found.append((number, joined.getvalue()))
        return found

    def _read_column(self, column: Column) -> Iterator[tuple[int, bytes]]:
        """Yield the number and value of each row.  A file is read as a whole if its pair has many of the rows."""
        cache: dict[tuple[int, int], bytes] = {}
        rows_per_pair = Counter(split_place(place)[0] for place in column.places)
        for number, place, length in zip(column.numbers, column.places, column.lengths, strict=True):
            pair, side, offset = split_place(place)
            data = self._held.get((pair, side)) or cache.get((pair, side))
            if data is None and rows_per_pair[pair] <= _FEW_ROWS:  # Snapshot pieces may fill the rest of the file.
                with os_errors(self._pairs.path_of(pair, side), "read"):
                    data = self._files.read_at(name_of(pair, side), offset, length)
                offset = 0
            elif data is None:
                if (pair, 1 - side) not in cache:
                    cache.clear()  # Caching one pair is enough: the files hold the rows in log order.
                with os_errors(self._pairs.path_of(pair, side), "read"):
                    data = self._files.read(name_of(pair, side))
                cache[pair, side] = data
            yield number, data[offset : offset + length]

    # --------------------------------------------------------------- lost rows

    def report_row(self, table: str, name: str, number: int) -> bool:
        """Record that a log or snapshot row is corrupt.  Return False if there is no such row."""
        column = self._index.column(TABLE[table], name.encode())
        at = column.position_of(number)
        if at is None:
            return False
        if (table, name, number) not in self._damage.lost_rows:  # Otherwise every read would trigger another copy.
            self._damage.lost_rows.add((table, name, number))
            pair, side, _ = split_place(column.places[at])
            self._damage.note(pair, f"{name_of(pair, side)} is damaged in a {table} row of group {name!r}")
        return True

    def lost_rows(self) -> list[tuple[str, str, int, int | None]]:
        """Return (table, name, number, next row's number) for each row reported as corrupt that still exists."""
        found = []
        for table, name, number in sorted(self._damage.lost_rows):
            column = self._index.column(TABLE[table], name.encode())
            at = column.position_of(number)
            if at is None:
                self._damage.lost_rows.remove((table, name, number))
            else:
                following = column.numbers[at + 1] if at + 1 < len(column.numbers) else None
                found.append((table, name, number, following))
        return found
