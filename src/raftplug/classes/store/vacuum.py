"""Rewrites a store's SQLite file, so that no trace of deleted rows remains in it.

SQLite leaves deleted data in the unused parts of its pages and in its write-ahead log.  Its `secure_delete` option
would slow down every write, and would not erase existing remains.  So the file is rebuilt with VACUUM on request.
"""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftplug.classes.store.row_checks import is_damage
from raftplug.runtime.disks import free_bytes
from raftplug.system import IS_POSIX

if TYPE_CHECKING:
    from sqlite3 import Connection

_READERS_MS: Final = 100  # Long enough to wait for a single-row read, but not for a snapshot reader (minutes).
_SPARE_BYTES: Final = 4 << 20  # Disk space that a rewrite leaves free for the node's log.
_FILE_ERRORS: Final = (10, 13, 14)  # SQLITE_IOERR, SQLITE_FULL and SQLITE_CANTOPEN.
_SYSTEM_DIRECTORIES: Final = ("/var/tmp", "/usr/tmp", "/tmp", ".")  # In the order in which SQLite tries them.


class Vacuum:
    """Tracks the rewriting of one file.  The event loop thread requests a rewrite, and the committing thread runs it.

    Each request is identified by a log index, so repeating a request costs nothing.

    Attributes:
        obstacle: why the last attempt did not finish; empty if it finished, or if there was no attempt.
    """

    def __init__(self) -> None:
        self.obstacle = ""
        # Three log indexes: the latest for which a rewrite is requested, the latest for which VACUUM has run, and the
        # latest for which the write-ahead log has been emptied too.  `_requested` is reset after each attempt, so that
        # a failing rewrite is not retried forever.
        self._requested = 0
        self._vacuumed = 0
        self._finished = 0

    def request(self, index: int) -> bool:
        """Request that all data deleted up to log index `index` be erased from the file.  Return True once it is.

        Until then, each call makes the next SQLite commit attempt the rewrite.  The file must already have committed
        the state at `index`, or a later state.
        """
        if index <= self._finished:
            return True
        self._requested = max(self._requested, index)
        return False

    def is_requested(self) -> bool:
        """Return whether a rewrite is pending."""
        return self._requested > self._finished

    def run(self, db: Connection) -> None:
        """Attempt a rewrite if one is pending.  No transaction may be open.  Raises only if the file is corrupt."""
        if not self.is_requested():
            return
        index = self._requested
        try:
            if self._vacuumed < index:
                _require_room(db)
                # The `changes` table lists the keys of recently changed rows, including deleted ones, so clear it too.
                # A replica that needs to resynchronize then gets a full snapshot, instead of only the changed rows.
                db.executescript("DELETE FROM changes; VACUUM;")
                self._vacuumed = index
            if _empty_write_ahead_log(db):
                self._finished = index
                self.obstacle = ""
            else:
                self.obstacle = "a snapshot or an export still reads the old pages"
        except (db.Error, OSError) as error:
            if is_damage(error):
                raise
            self.obstacle = described_failure(error)
        self._requested = 0


def described_failure(error: Exception) -> str:
    """Describe an error of VACUUM.  SQLite's own message never mentions the temporary copy that VACUUM makes."""
    if getattr(error, "sqlite_errorcode", 0) & 0xFF not in _FILE_ERRORS:
        return str(error)
    if IS_POSIX:
        candidates = [*filter(None, map(os.environ.get, ("SQLITE_TMPDIR", "TMPDIR"))), *_SYSTEM_DIRECTORIES]
    else:
        candidates = [tempfile.gettempdir()]
    for candidate in candidates:
        if os.path.isdir(candidate) and os.access(candidate, os.W_OK | os.X_OK):
            return f"{error}: SQLite needs space for a copy in the temporary directory {os.path.abspath(candidate)}"
    return f"{error}: SQLite needs a temporary directory, and none of these is writable: {', '.join(candidates)}"


def _require_room(db: Connection) -> None:
    """Raise OSError unless the disk has space for a rewrite.  Repeatedly filling the disk would stall the Raft log."""
    ((_, _, path), *_) = db.execute("PRAGMA database_list")
    ((page_count,),) = db.execute("PRAGMA page_count")
    ((page_size,),) = db.execute("PRAGMA page_size")
    needed = 2 * page_count * page_size + _SPARE_BYTES  # A temporary copy, and the same pages in the write-ahead log.
    if free_bytes(Path(path).parent) < needed:
        raise OSError(f"the disk needs {needed:,} free bytes")


def _empty_write_ahead_log(db: Connection) -> bool:
    """Run a WAL checkpoint, which overwrites the database's old pages and truncates both the database and the WAL.

    Return False if a reader that still needs the old pages prevents that.
    """
    ((usual_ms,),) = db.execute("PRAGMA busy_timeout")
    db.execute(f"PRAGMA busy_timeout={_READERS_MS}").fetchall()
    try:
        ((is_busy, _, _),) = db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    finally:
        db.execute(f"PRAGMA busy_timeout={usual_ms}").fetchall()
    return not is_busy
