"""The rows of a `Store`, and the stream in which they travel in snapshots and patches.

Every table has the columns (key, due, tag, size, crc, body).  SQLite does not notice a damaged value, so `crc` covers
the key and the body, and is checked whenever a row is read.

A stream is `MAGIC` and then frames, each after its length in four bytes:

1. the *head*, which describes the state beside the rows;
2. any number of frames with [table, rows] in msgpack, compressed;
3. an empty frame.

The rows are compressed because a start verifies the whole journal, which holds the snapshot.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import TYPE_CHECKING, Any, Final
from zlib import compress, crc32, decompressobj

import msgpack

from raftplug.classes.changes import Changes
from raftplug.errors import MalformedMessage

if TYPE_CHECKING:
    from sqlite3 import Connection

MAGIC: Final = b"\xc1rows 1\n"
"""No msgpack value begins like it, so no snapshot of a single object does."""
TABLES: Final = ("objects", "receipts", "messages")
"""A stream refers to a table by its position here."""
SELECT_ROW: Final = {table: f"SELECT * FROM {table} WHERE key = ?" for table in TABLES}

# Positions in a whole row.
KEY: Final = 0
DUE: Final = 1
CRC: Final = 4
BODY: Final = 5
COLUMNS: Final = 6

_LENGTH_BYTES: Final = 4
_FRAME_BYTES: Final = 32 << 10
_SAMPLE_BYTES: Final = 1 << 10
_LARGEST_FRAME: Final = 256 << 20  # After decompression, so that a small frame cannot take all memory.


class Frames:
    """Reads a snapshot that may begin with the stream of a store.

    Attributes:
        head: the stream's head; None if the snapshot has no stream.
    """

    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces = iter(pieces)
        self._buffer = bytearray()
        self.head: bytes | None = None
        if self._fill(len(MAGIC)) and self._buffer.startswith(MAGIC):
            self._take(len(MAGIC))
            self.head = self.next()

    def next(self) -> bytes:
        """Read the next frame."""
        length = int.from_bytes(self._take(_LENGTH_BYTES))
        return self._take(length)

    def rows(self) -> Iterator[tuple[str, list[Any]]]:
        """Yield the table and the rows of each frame, up to the end of the stream."""
        if self.head is None:
            return
        while frame := self.next():
            table_number, rows = msgpack.unpackb(decompressobj().decompress(frame, _LARGEST_FRAME))
            yield TABLES[table_number], rows

    def rest(self) -> Iterator[bytes]:
        """Return the bytes of the snapshot that were not read yet."""
        return chain([bytes(self._buffer)], self._pieces)

    def _fill(self, count: int) -> bool:
        """Buffer at least `count` bytes.  Return False if the snapshot ends before that."""
        while len(self._buffer) < count:
            piece = next(self._pieces, None)
            if piece is None:
                return False
            self._buffer += piece
        return True

    def _take(self, count: int) -> bytes:
        if not self._fill(count):
            raise MalformedMessage("the snapshot ends within its rows")
        data = bytes(self._buffer[:count])
        del self._buffer[:count]
        return data


def opening(head: bytes) -> bytes:
    """Return the beginning of a stream.  A store whose file was committed with this head needs no more of it."""
    return MAGIC + _framed(head)


def frames_of(db: Connection, only: Changes | None = None) -> Iterator[bytes]:
    """Yield what follows a stream's `opening`: the frames of all rows, or of those in `only`, and the empty frame."""
    for table_number, table in enumerate(TABLES):
        keys = None if only is None else sorted(only.keys[table])
        batch = []
        batch_bytes = 0
        for row in checked_rows(db, table, keys):
            batch.append(row)
            batch_bytes += len(row[KEY]) + len(row[BODY])
            if batch_bytes >= _FRAME_BYTES:
                yield _frame_of_rows(table_number, batch)
                batch = []
                batch_bytes = 0
        yield _frame_of_rows(table_number, batch)
    yield _framed(b"")


def checked_rows(db: Connection, table: str, keys: list[bytes] | None = None) -> Iterator[Any]:
    """Yield the rows of a table in order, or those with these keys.

    Raises:
        ValueError: a row is damaged.  It must not get into a snapshot, from which other replicas would copy it.
    """
    rows: Iterable[Any]
    if keys is None:
        rows = db.execute(f"SELECT * FROM {table} ORDER BY key")
    else:
        rows = (row for key in keys for row in db.execute(SELECT_ROW[table], [key]))
    for row in rows:
        if crc32(row[BODY], crc32(row[KEY])) != row[CRC]:
            raise ValueError("a row is damaged")
        yield row


def _frame_of_rows(table_number: int, rows: list[Any]) -> bytes:
    data = msgpack.packb([table_number, rows])
    level = 0 if _is_incompressible(data) else 1
    return _framed(compress(data, level))


def _is_incompressible(data: bytes) -> bool:
    """Judge by a sample whether compression would gain nothing: zlib is slowest on just such data."""
    if len(data) < _FRAME_BYTES:
        return False
    sample = data[:: len(data) // _SAMPLE_BYTES]
    return len(compress(sample, 1)) >= len(sample)


def _framed(data: bytes) -> bytes:
    return len(data).to_bytes(_LENGTH_BYTES) + data
