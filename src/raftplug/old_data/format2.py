"""Reads a data directory of format 2, which stores the rows of `storage.records` in a SQLite database."""

from __future__ import annotations

import contextlib
import os
import sqlite3
import struct
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, BinaryIO, Final

from raftplug.errors import Corrupt, StorageFailed
from raftplug.storage.filesystem import exists
from raftplug.storage.rows import REPLACE, Delete, Put, Transactional

_APPLICATION_ID: Final = 0x52414654  # "RAFT"
_WAL_HEADER: Final = struct.Struct(">I4xI4x8sII")  # Magic number, page size, salt, checksum.
_WAL_FRAME: Final = struct.Struct(">4xI8sII")  # Database size in pages (commit frames only), salt, checksum.
_WAL_MAGIC: Final = {0x377F0682: "<II", 0x377F0683: ">II"}  # The byte order of the checksums.


class SQLiteRows(Transactional):
    """Read-only access to the rows of the database at `path`.  The caller must have locked the directory.

    Attributes:
        size: the total size of the pages in use, in bytes.

    Raises:
        Corrupt: the database or its write-ahead log is corrupt, or has a different format.
        StorageFailed, OSError: a file is not readable.
    """

    def __init__(self, path: str) -> None:
        self.where = path
        self._lock = threading.Lock()
        with self._errors():
            uri = f"{Path(path).as_uri()}?{_read_only_options(path)}"
            self._connection = sqlite3.connect(uri, uri=True, check_same_thread=False)
        try:
            if self._pragma("application_id") != _APPLICATION_ID:
                raise self._damaged("not a raftplug database")
            if (version := self._pragma("user_version")) != 2:
                raise Corrupt(f"{path} has format {version}, this raftplug reads formats 2 and 3")
            if (verdict := self._pragma("integrity_check(1)")) != "ok":
                raise self._damaged(verdict)
            self.size: int = (self._pragma("page_count") - self._pragma("freelist_count")) * self._pragma("page_size")
        except BaseException:
            self.close()
            raise

    def names(self, table: str) -> list[str]:
        return [row.name for row in self.select(table, "WHERE number = 0 ORDER BY name")]

    def get(self, table: str, name: str, number: int) -> bytes | None:
        found = list(self.select(table, "WHERE name = ? AND number = ?", name, number))
        return found[0].value if found else None

    def floor(self, table: str, name: str, number: int) -> tuple[int, bytes] | None:
        found = list(self.select(table, "WHERE name = ? AND number <= ? ORDER BY number DESC LIMIT 1", name, number))
        return found[0][2:] if found else None

    def scan(self, table: str, name: str) -> list[tuple[int, bytes]]:
        return [row[2:] for row in self.select(table, "WHERE name = ? ORDER BY number", name)]

    def select(self, table: str, clause: str = "ORDER BY name, number", *arguments: str | int) -> Iterator[Put]:
        """Yield rows of a table, one at a time."""
        with self._errors():
            cursor = self._connection.execute(f"SELECT name, number, value FROM {table} {clause}", arguments)
        while True:
            with self._errors():
                row = cursor.fetchone()
            if row is None:
                return
            if tuple(map(type, row)) != (str, int, bytes) or row[1] < 0:
                raise self._damaged(f"an invalid row in table {table}")
            yield Put(table, *row)

    def apply(self, changes: Sequence[Put | Delete]) -> None:
        raise StorageFailed(f"{self.where} is read-only")

    def close(self) -> None:
        with self._errors():
            self._connection.close()

    def _pragma(self, name: str) -> Any:
        with self._errors():
            return self._connection.execute(f"PRAGMA {name}").fetchall()[0][0]

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            with self._lock:
                yield
        except (sqlite3.Error, UnicodeDecodeError) as error:
            code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF  # Invalid text has no code.
            is_damage = code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
            if is_damage and not isinstance(error, sqlite3.ProgrammingError):
                raise self._damaged(error) from None
            raise StorageFailed(f"{self.where} could not be read ({error}): check the disk and permissions") from None

    def _damaged(self, how: object) -> Corrupt:
        return Corrupt(f"{self.where} is damaged ({' '.join(str(how).split())[:200]}): {REPLACE}")


def _read_only_options(path: str) -> str:
    """Check a database's write-ahead log, and return the URI options that keep SQLite from modifying any file."""
    wal, has_index = path + "-wal", exists(path + "-shm")
    if has_index and not exists(wal):  # SQLite removes the index first.
        raise Corrupt(f"{wal} is missing, though its index is there: put it back, or {REPLACE}")
    # Without `immutable`, SQLite deletes the log of an empty database.
    if not exists(wal) or os.path.getsize(wal) <= _WAL_HEADER.size or not os.path.getsize(path):
        return "mode=ro&immutable=1"
    with open(wal, "rb") as file:
        if _hides_commits(file):
            raise Corrupt(f"{wal} is damaged before its last transaction: {REPLACE}")
    return "mode=ro&readonly_shm=1" if has_index else "mode=ro"


def _hides_commits(wal: BinaryIO) -> bool:
    """Return whether SQLite would silently drop synced transactions from a write-ahead log.

    SQLite ends the log at the first invalid frame.  A crash can tear only the last transaction, so two or more commits
    from that frame on indicate corruption.
    """
    header = wal.read(_WAL_HEADER.size)
    magic, page_bytes, salt, *checksum = _WAL_HEADER.unpack(header)
    words = _WAL_MAGIC.get(magic)
    if words is None or _checksum(words, header[:24], 0, 0) != checksum:
        return True
    is_valid, dropped = True, 0
    while len(frame := wal.read(_WAL_FRAME.size + page_bytes)) == _WAL_FRAME.size + page_bytes:
        pages, frame_salt, *stored = _WAL_FRAME.unpack_from(frame)
        if is_valid:
            checksum = _checksum(words, frame[:8] + frame[_WAL_FRAME.size :], *checksum)
            is_valid = frame_salt == salt and checksum == stored
        dropped += not is_valid and frame_salt == salt and pages > 0  # Other salts are from before a checkpoint.
    return dropped > 1


def _checksum(words: str, data: bytes, first: int, second: int) -> list[int]:
    for even, odd in struct.iter_unpack(words, data):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return [first, second]
