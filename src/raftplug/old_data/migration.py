"""Migrates a data directory from format 2 (SQLite) to format 3 (journal).  The rows stay the same.

Each step is durable before the next one begins:

1. Create the marker file.  While both it and the database exist, any journal is an unfinished copy.
2. Copy the rows into a new journal.
3. Remove the database.  This commits the migration; until then, the old release can still run on the directory.
4. Remove the marker file.
5. Remove the other files of format 2.  Only then is anything new written to the journal.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from raftplug.errors import Corrupt
from raftplug.storage.directory import Directory
from raftplug.storage.filesystem import names_in, room
from raftplug.storage.journal.files import Files
from raftplug.storage.journal.journal import Journal
from raftplug.storage.journal.opening import FILE_NAME
from raftplug.storage.owner import refuse_planted
from raftplug.storage.rows import REPLACE, Delete, Put

if TYPE_CHECKING:
    from raftplug.old_data.format2 import SQLiteRows

_logger = logging.getLogger("raftplug")
DATABASE: Final = "raftplug.sqlite3"
WAL: Final = DATABASE + "-wal"
_MARKER: Final = DATABASE + ".migrating"
_LOCK: Final = "lock"
_OTHERS: Final = (_LOCK, DATABASE + "-shm", DATABASE + ".copy", WAL + ".copy", WAL)
# The node's identity row comes last, so that an incomplete copy cannot be opened.
_TABLES: Final = ("configuration", "state", "snapshot", "piece", "log", "node")
_BATCH_BYTES: Final = 1 << 20
_SPARE_BYTES: Final = 1 << 20


def holds_format_2(names: Iterable[str]) -> bool:
    """Return whether these file names include a format 2 database, or the write-ahead log of a missing one."""
    return not {DATABASE, WAL}.isdisjoint(names)


class Migration:
    """The interface of `DirectoryStorage` to format 2.  Such a directory is read in place until `run` migrates it."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._rows: SQLiteRows | None = None

    def open(self) -> SQLiteRows | None:
        """See `open_format_2`."""
        self._rows = open_format_2(self._directory)
        return self._rows

    def run(self, changes: Sequence[Put | Delete]) -> Journal | None:
        """Migrate the rows to a new journal, apply `changes` to it, and return it.

        Returns None unless `open` has found rows.  Raises the same errors as `migrate`.
        """
        if self._rows is None:
            return None
        with contextlib.ExitStack() as undo:
            journal = migrate(self._directory, self._rows)
            undo.callback(journal.close)
            self.close()
            self.finish()
            journal.apply(changes)
            undo.pop_all()
        return journal

    def finish(self) -> None:
        """See `clean_up`."""
        clean_up(self._directory)

    def close(self) -> None:
        if self._rows is not None:
            self._rows.close()


def open_format_2(directory: Directory) -> SQLiteRows | None:
    """Return the rows of a locked directory if it has format 2, else None.

    Raises:
        DirectoryInUse: a process of the earlier release holds the directory.
        Corrupt: the database is corrupt or missing, or the directory holds both formats.
        StorageFailed, OSError: a file is not readable.
    """
    names, path = os.listdir(directory.path), os.path.join(directory.path, DATABASE)
    if DATABASE not in names:
        if WAL in names and FILE_NAME not in names:
            raise Corrupt(f"{path} is missing, though {WAL} is there: put it back, or {REPLACE}")
        return None
    if _MARKER not in names and any(name.startswith(FILE_NAME) for name in names):
        text = f"{directory.path} holds both format 2 and format 3"
        raise Corrupt(f"{text}: if the node has run on format 3, move {DATABASE}* out of the directory")
    for name in (DATABASE, *_OTHERS):  # SQLite opens its files by path.
        refuse_planted(os.path.join(directory.path, name))
    if _LOCK in names:
        directory.hold_lock_file(_LOCK)
    from raftplug.old_data.format2 import SQLiteRows  # Imported here: only a migration needs sqlite3.

    return SQLiteRows(path)


def migrate(directory: Directory, rows: SQLiteRows) -> Journal:
    """Copy the rows into a new journal, remove the database (steps 1 to 3), and return the journal.

    The caller must then call `clean_up`.

    Raises:
        DiskFull, Corrupt, StorageFailed, OSError: the migration failed.  The directory is still complete in one of the
            two formats.
    """
    _logger.warning("%s: migrating %s bytes from format 2 to format 3", directory.path, f"{rows.size:,}")
    directory.hold_lock_file(_LOCK)
    with contextlib.closing(Files(directory.descriptor)) as files, contextlib.ExitStack() as undo:
        _discard_copy(files)
        undo.callback(_discard_copy, files)
        with room(directory.path, rows.size + _SPARE_BYTES, "the migration to format 3"):
            files.create(_MARKER, 0, {})
            if WAL not in files.names():
                # Between steps 3 and 4, this empty file stops the earlier release from creating a new database.
                files.create(WAL, 0, {})
            files.sync_names()
            Journal.make(files)
            directory.hold()
            journal = Journal(Files(directory.descriptor), directory.path)
            undo.callback(journal.close)
            journal.begin(is_new=True)
            for batch in _batches(rows):
                journal.apply(batch)
            journal.finish()
        files.remove(DATABASE)
        undo.pop_all()
    return journal


def clean_up(directory: Directory) -> None:
    """Remove the marker and any other format 2 files from a migrated directory (steps 4 and 5).

    Raises:
        OSError: a file cannot be removed.
    """
    if {_MARKER, WAL}.isdisjoint(names_in(directory.descriptor)):
        return
    with contextlib.closing(Files(directory.descriptor)) as files:
        files.sync_names()  # Make the removal of the database durable first.
        for name in (_MARKER, *_OTHERS):
            files.remove(name)
            files.sync_names()


def _discard_copy(files: Files) -> None:
    """Remove the unfinished journal and then the marker (undoing steps 2 and 1), unless the migration is committed."""
    names = files.names()
    if DATABASE in names and _MARKER in names:
        for name in names:
            if name.startswith(FILE_NAME):
                files.remove(name)
        files.sync_names()
        files.remove(_MARKER)


def _batches(rows: SQLiteRows) -> Iterator[list[Put]]:
    batch: list[Put] = []
    size = 0
    for table in _TABLES:
        for row in rows.select(table):
            if size >= _BATCH_BYTES:
                yield batch
                batch, size = [], 0
            batch.append(row)
            size += len(row.value)
    yield batch
