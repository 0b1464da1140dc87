"""Finds damage in the SQLite file of a store, whose pages have no checksums.

A row's own `crc` says nothing about a row that is missing, or that a lost write has left at an older value.  So:

- A search that finds nothing is confirmed by the two entries of the index between which it has ended.  If a damaged
  key has misled a binary search, that key is one of them.
- Each commit stores a *running sum* of all rows (`rows.sum_of`).  A write adds the new row, and subtracts the old one
  as the file gave it.  If that was wrong, the sum differs from that of the rows for good, even though the row is gone.

The checks raise ValueError, or whatever a value of the wrong type causes; `is_damage` tells that from other failures.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from functools import cache
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from raftplug.classes.store import changes
from raftplug.classes.store.memtable import Order
from raftplug.classes.store.rows import TABLES, batches_of, bytes_of, sum_of

if TYPE_CHECKING:
    from sqlite3 import Connection

_CRC_BYTES: Final = 4
_SUM_BYTES: Final = 12
_ENTRIES_PER_STEP: Final = 500
_ENTRY_BYTES: Final = 32  # Roughly, of an index.
# SQLite's result codes: PERM, BUSY, LOCKED, NOMEM, IOERR, FULL, CANTOPEN and PROTOCOL.
_HOST_FAILURES: Final = (3, 5, 6, 7, 10, 13, 14, 15)
_FAILED_READS: Final = (266, 522, 8458)  # IOERR_READ, IOERR_SHORT_READ and IOERR_CORRUPTFS.


def is_damage(cause: object) -> bool:
    """Return whether a failure shows a wrong or unreadable file, and not a failed write or a lack of resources."""
    if isinstance(cause, OSError):
        return cause.errno == errno.EIO
    if isinstance(cause, MemoryError):
        return False
    code = getattr(cause, "sqlite_errorcode", 0)
    return code in _FAILED_READS or code & 0xFF not in _HOST_FAILURES


# What a commit stores beside the rows


class Saved(NamedTuple):
    """The head, the note and the running sum of a commit.  One of release 0.6.0 or earlier has no sum."""

    head: bytes | None
    note: bytes | None
    row_sum: int | None


def read_saved(db: Connection) -> Saved:
    """Return what the last commit has stored, and check it."""
    stored = db.execute("SELECT * FROM saved").fetchone()
    if stored is None:
        return Saved(None, None, 0)
    head, note, row_sum, *_ = [*(value and without_crc(value) for value in stored), None]
    if row_sum is None:
        return Saved(head, note, None)
    if db.execute("PRAGMA user_version").fetchall() != [(stamp(db, row_sum),)]:
        raise ValueError("its first page or its schema does not belong to its head")
    return Saved(head, note, int.from_bytes(row_sum, signed=True))


def encode_sum(row_sum: int) -> bytes:
    return row_sum.to_bytes(_SUM_BYTES, signed=True)


def stamp(db: Connection, encoded_sum: bytes) -> int:
    """Return the `user_version` of a commit.  It lies in another page than the head, so an older head shows at once."""
    schema = db.execute("SELECT sql FROM sqlite_master WHERE sql NOT NULL ORDER BY name")
    return crc32("".join(sql for (sql,) in schema).encode() + encoded_sum) >> 1


def with_crc(data: bytes) -> bytes:
    return crc32(data).to_bytes(_CRC_BYTES) + data


def without_crc(stored: bytes) -> bytes:
    data = stored[_CRC_BYTES:]
    if with_crc(data) != stored:
        raise ValueError("its head is damaged")
    return data


# Single entries of an index


def matches_its_row(table: str, order: Order) -> str:
    """Return the SQL condition that `entry`, which is read from an index, has the values of its row in the table."""
    equal = " AND ".join(f"whole.{column} IS entry.{column}" for column in order.value)
    return f"EXISTS (SELECT 1 FROM {table} AS whole NOT INDEXED WHERE whole.rowid = entry.rowid AND {equal})"


@cache
def damaged_neighbors_statement(table: str, order: Order, count: int) -> str:
    """Return the query that takes `count` positions, and finds a row if an entry next to one of them is damaged."""
    columns = ", ".join(order.value)
    position = ", ".join(f"column{number + 1}" for number in range(len(order.value)))

    def is_damaged(comparison: str, direction: str) -> str:
        sorting = ", ".join(f"{column} {direction}" for column in order.value)
        return (
            f"NOT (SELECT {matches_its_row(table, order)} FROM {table} AS entry WHERE {order.value[0]} IS NOT NULL "
            f"AND ({columns}) {comparison} ({position}) ORDER BY {sorting} LIMIT 1)"
        )

    positions = ",".join([f"({','.join('?' * len(order.value))})"] * count)
    return f"SELECT 1 FROM (VALUES {positions}) WHERE {is_damaged('<', 'DESC')} OR {is_damaged('>=', 'ASC')}"


# The whole file


def check_pages(db: Connection) -> None:
    """Have SQLite check the structure of all pages.  It cannot do that in steps."""
    if db.execute("PRAGMA integrity_check(1)").fetchall() != [("ok",)]:
        raise ValueError("a page is damaged")


def check_rows(db: Connection, row_sum: int | None) -> Iterator[int]:
    """Check all rows, their sum, and the list of changed rows.  Yield the bytes of each step."""
    for _, rows in batches_of(db, row_sum):
        yield bytes_of(rows)
    saved = read_saved(db)
    if saved.head is not None and saved.row_sum is not None:  # The files of earlier releases may lack that list.
        yield from changes.check(db, saved.head)


def check_contents(db: Connection, row_sum: int | None) -> Iterator[int]:
    """Do `check_rows`, and compare each index with its table."""
    yield from check_rows(db, row_sum)
    for table in TABLES:
        for order in Order:
            yield from _check_index(db, table, order.value)
    yield from _check_index(db, "objects", ("tag",))


def _check_index(db: Connection, table: str, names: tuple[str, ...]) -> Iterator[int]:
    """Check that the entries of an index are in order, and that their hashes have the same sum as the rows' values."""
    columns = ", ".join(names)
    hash_sum = 0
    cursor = db.execute(f"SELECT {columns}, rowid FROM {table} NOT INDEXED WHERE {names[0]} IS NOT NULL")
    while entries := cursor.fetchmany(_ENTRIES_PER_STEP):
        hash_sum += sum(map(hash, entries))
        yield _ENTRY_BYTES * len(entries)
    cursor = db.execute(f"SELECT {columns}, rowid FROM {table} WHERE {names[0]} IS NOT NULL ORDER BY {columns}, rowid")
    previous: list[tuple[object, ...]] = []
    while entries := cursor.fetchmany(_ENTRIES_PER_STEP):
        if previous + entries != sorted(previous + entries):
            raise ValueError(f"the index of {table} by {names[0]} is out of order")
        hash_sum -= sum(map(hash, entries))
        previous = entries[-1:]
        yield _ENTRY_BYTES * len(entries)
    if hash_sum:
        raise ValueError(f"the index of {table} by {names[0]} does not match its table")


def check_file(db: Connection) -> None:
    """Check everything, at once."""
    check_pages(db)
    for _ in check_contents(db, read_saved(db).row_sum):
        pass


def sum_of_file(db: Connection) -> int:
    """Return the sum of the rows that a file has, to start the running sum of one that lacks it."""
    return sum(sum_of(rows) for _, rows in batches_of(db, None))
