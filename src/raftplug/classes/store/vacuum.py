"""Rewrites the SQLite file of a store, so that it holds no byte of a deleted row.

SQLite leaves such bytes in the unused parts of its pages and in its write-ahead log.  Its option `secure_delete` would
cost time at every write, and would not clean what is there already.  So the file is rebuilt with VACUUM, on request.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftplug._util.disks import free_bytes
from raftplug.classes.store.row_checks import is_damage

if TYPE_CHECKING:
    from sqlite3 import Connection

_READERS_MS: Final = 100  # Enough for the read of a row to end.  The reader of a snapshot may take minutes.
_SPARE_BYTES: Final = 4 << 20  # Of the disk: a rewrite leaves so much to the node's log.


class Vacuum:
    """The progress of the rewrite of one file.  The loop's thread requests it, and the thread that commits runs it.

    Requests are named by a log index, so that a repeated one costs nothing.

    Attributes:
        obstacle: why the last attempt did not finish; empty if there is no such attempt.
    """

    def __init__(self) -> None:
        self.obstacle = ""
        self._requested = 0  # Only until the next attempt, so that a failing one is not repeated for ever.
        self._vacuumed = 0
        self._finished = 0

    def request(self, index: int) -> bool:
        """Return whether the file was rewritten for this index; if not, have the next commit try.

        The file must have a commit of the state at `index`, or of a later one.
        """
        if index <= self._finished:
            return True
        self._requested = max(self._requested, index)
        return False

    def is_requested(self) -> bool:
        """Return whether `run` has work."""
        return self._requested > self._finished

    def run(self, db: Connection) -> None:
        """Make an attempt, if one is requested.  No transaction may be open.  It raises only if the file is damaged."""
        if not self.is_requested():
            return
        index = self._requested
        try:
            if self._vacuumed < index:
                _require_room(db)
                # That table lists the keys of deleted rows too.  Without it, a patch is replaced by a whole snapshot.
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
            self.obstacle = str(error)
        self._requested = 0


def _require_room(db: Connection) -> None:
    """Raise OSError unless the new pages fit.  Attempts that filled the disk again and again would hold up the log."""
    ((_, _, path), *_) = db.execute("PRAGMA database_list")
    ((page_count,),) = db.execute("PRAGMA page_count")
    ((page_size,),) = db.execute("PRAGMA page_size")
    needed = 2 * page_count * page_size + _SPARE_BYTES  # A temporary copy, and the same pages in the write-ahead log.
    if free_bytes(Path(path).parent) < needed:
        raise OSError(f"the disk needs {needed:,} free bytes")


def _empty_write_ahead_log(db: Connection) -> bool:
    """Overwrite the file's old pages from the log, and truncate both.  Return False if a reader prevents it."""
    ((usual_ms,),) = db.execute("PRAGMA busy_timeout")
    db.execute(f"PRAGMA busy_timeout={_READERS_MS}").fetchall()
    try:
        ((is_busy, _, _),) = db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    finally:
        db.execute(f"PRAGMA busy_timeout={usual_ms}").fetchall()
    return not is_busy
