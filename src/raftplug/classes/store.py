"""Tables in SQLite, for the parts of a group's state that are too many to keep as Python objects.

These are keyed objects, idempotency records and emitted messages.  rows.py has their layout.

The file is only a faster way to a state that the snapshot and the log also hold, so it can always be deleted and
rebuilt.  One SQLite transaction is always open.  It is committed at a snapshot or a checkpoint, together with a *head*:
the encoded rest of that state.  A start uses the file only if it is asked for exactly that head, so rows are never
paired with the wrong index of the log.  The commit of a checkpoint also has a *note*, the replica's own state.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import cache, cached_property
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn
from zlib import crc32

from raftplug._base.constants import NEVER
from raftplug.classes import changes
from raftplug.classes.changes import Changes
from raftplug.classes.rows import BODY, COLUMNS, CRC, KEY, SELECT_ROW, TABLES, checked_rows, frames_of
from raftplug.classes.rows import Frames as Frames
from raftplug.classes.rows import opening as opening
from raftplug.errors import LocalFailure, OutOfSpace
from raftplug.space import NO_SPACE, has_room, sqlite_lacks_space

if TYPE_CHECKING:
    from sqlite3 import Connection

_logger = logging.getLogger("raftplug")

FILE: Final = "raftplug-objects.db"
_SCHEMA: Final = "CREATE TABLE saved(head, note);" + "".join(
    f"CREATE TABLE {table}(key BLOB NOT NULL UNIQUE, due, tag, size, crc, body);"
    f"CREATE INDEX {table}_due ON {table}(due, key) WHERE due IS NOT NULL;"
    for table in TABLES
)
# The files of earlier releases lack these.
_SCHEMA_ADDITIONS: Final = f"{changes.SCHEMA} CREATE INDEX IF NOT EXISTS objects_tag ON objects(tag);"
_PRAGMAS: Final = (
    "PRAGMA fullfsync=ON; PRAGMA checkpoint_fullfsync=ON;"  # On macOS, fsync leaves the data in the drive's cache.
    "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; PRAGMA cache_size=-8000;"
    "PRAGMA wal_autocheckpoint=8000; PRAGMA journal_size_limit=67108864;"
)
# A changed row costs a whole page, twice, so pages are small.  Each commit gives up the pages that it has emptied.
_LAYOUT: Final = "PRAGMA page_size=1024; PRAGMA auto_vacuum=FULL;"
# The files may exceed the pages in use by so many bytes, plus one part in `_SPARE_SHARE`.
_SPARE_BYTES: Final = 4 << 20
_SPARE_SHARE: Final = 16
_ROWS_AT_ONCE: Final = 32
_MOST_PREFETCHED: Final = 64
_LARGE_BODY_BYTES: Final = 32 << 10  # Such a row is neither buffered nor prefetched, which bounds the memory for both.
_UNREAD: Final = object()
_EARLIEST: Final = -(1 << 63)
_CRC_BYTES: Final = 4


class Row(NamedTuple):
    """A row without its key and its checksum.

    Attributes:
        due: the logged time in µs by which `Table.due` orders it; None to leave it out.
        tag: a number whose meaning the table's user chooses, such as an object's schema version.
        size: the bytes that it counts for against a quota.
    """

    due: int | None
    tag: int
    size: int
    body: bytes


class LastCommit(NamedTuple):
    """The committed state of a store's file.  `reader` sees no later writes, and the caller closes it."""

    reader: Connection
    head: bytes
    note: bytes | None


class Store:
    """The tables of one replica.  It starts empty, unless `loading` is its first use.

    A statement costs as much as several rows, and gives up the GIL.  So written rows are buffered until they fill a
    statement, or until another statement might miss them; and rows can be prefetched.

    An error of SQLite may have undone earlier changes, so after one every use raises LocalFailure.

    Args:
        path: the file; None keeps the rows in memory.
        reset: called after a full disk, to have the owner start again from nothing; it returns whether it has.

    Attributes:
        changes: the keys that have changed since the last commit, if the rows are in a file.
        size: the bytes of the file's pages at that commit.
        lookups: how often `find` has needed a row of the file, until the owner resets it.
    """

    def __init__(self, path: Path | None = None, reset: Callable[[], bool] | None = None) -> None:
        self._path = path
        self._reset = reset
        self._failure: LocalFailure | None = None
        self.changes = Changes()
        self.size = 0
        self.lookups = 0
        self._clear_buffers()

    def _clear_buffers(self) -> None:
        # Whole rows by table and key.  A prefetched None means that the table has no such row.
        self._unwritten: dict[str, dict[bytes, Any]] = {table: {} for table in TABLES}
        self._prefetched: dict[str, dict[bytes, Any]] = {table: {} for table in TABLES}

    # The file

    @cached_property
    def _db(self) -> Connection:
        """An empty database, made at the first use.  Any file is stale then, or `loading` would have reopened it."""
        self._delete_files()
        db = self._connect(_LAYOUT)
        db.executescript(f"BEGIN; {_SCHEMA} {_SCHEMA_ADDITIONS} COMMIT; BEGIN;")
        return db

    def _is_open(self) -> bool:
        return "_db" in vars(self)

    def _is_in_use(self) -> bool:
        return self._failure is None and "_db" in vars(self)

    def _reopen(self) -> None:
        """Continue with the existing file.  One of release 0.4.0 is rewritten once, so that it can shrink."""
        db = self._db = self._connect()
        if self.run("PRAGMA auto_vacuum") == [(0,)]:
            try:
                db.executescript(f"{_LAYOUT} VACUUM;")
            except db.Error as error:  # Damage is dealt with where a request meets it.
                _logger.warning("%s: %s; it cannot shrink until a start has rewritten it", self._path, error)
        self._run_all(*_SCHEMA_ADDITIONS.split(";"))
        self._shrink()
        self.run("BEGIN")

    def _connect(self, layout: str = "") -> Connection:
        import sqlite3  # Some Pythons lack it, and most classes never need it.

        class Closing(sqlite3.Connection):
            __del__ = sqlite3.Connection.close

        db = Closing(self._path or ":memory:", isolation_level=None, check_same_thread=False, cached_statements=256)
        db.executescript(layout + _PRAGMAS)
        return db

    def _delete_files(self) -> None:
        if self._path is not None:
            for suffix in ("", "-wal", "-shm"):
                Path(f"{self._path}{suffix}").unlink(missing_ok=True)

    def close(self) -> None:
        """Close the file, and lose the changes since the last commit."""
        self._clear_buffers()
        if self._is_open():
            vars(self).pop("_db").close()

    # Statements and failures

    def run(self, statement: str, *values: Any) -> list[Any]:
        """Execute any statement, and return its rows."""
        for table in TABLES:
            self._flush(table)  # The statement may read the buffered rows,
            self._prefetched[table].clear()  # and may change the prefetched ones.
        return self._execute(statement, values)

    def _run_all(self, *statements: str) -> None:
        for statement in statements:
            self.run(statement)

    def _execute(self, statement: str, values: Sequence[Any]) -> list[Any]:
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        try:
            return self._db.execute(statement, values).fetchall()
        except Exception as error:
            self.fail(error)

    def fail(self, cause: object) -> NoReturn:
        """Stop using the rows, and raise.  They are rebuilt by the next start, or once a full disk has room."""
        self._clear_buffers()
        text = f"{self._path or 'a table in memory'}: {cause}"
        if self._lacks_space(cause):
            self._failure = OutOfSpace(text, self._reset_if_room)
        else:
            self._failure = LocalFailure(f"{text}; restart this node, which rebuilds it from the snapshot and the log")
            with suppress(OSError):
                self._delete_files()
        raise self._failure

    def _lacks_space(self, cause: object) -> bool:
        """Return whether the cause of a failure is a full disk, from which the owner can recover."""
        if self._path is None or self._reset is None:
            return False
        if isinstance(cause, OSError):
            return cause.errno in NO_SPACE
        return sqlite_lacks_space(getattr(cause, "sqlite_errorcode", 0), self._path.parent)

    def _reset_if_room(self) -> bool:
        """Have the owner start again, unless the file still cannot grow: a quota does not show in the free space."""
        assert self._path is not None and self._reset is not None
        return has_room(self._path.parent) and self._reset()

    # Commits

    def commit(self, head: bytes, note: bytes | None = None) -> None:
        """Commit the present rows with a head.  A power loss may return the file to an earlier commit."""
        stored_note = note and _with_crc(note)
        self.run("REPLACE INTO saved(rowid, head, note) VALUES (1, ?, ?)", _with_crc(head), stored_note)
        self.changes.record(self.run, head, self.size)
        self.run("COMMIT")
        is_patched = self.changes.low != NEVER
        self.changes = Changes()
        self._shrink()
        self.run("BEGIN")
        if is_patched:
            # This replica's code cannot compute that state from the log, so the file may soon be its only copy.
            self.sync()
            self._run_all("COMMIT", "PRAGMA synchronous=NORMAL", "BEGIN")

    def sync(self) -> None:
        """Make the last commit survive a power loss.  Call it last: each later commit waits for the disk too."""
        # Setting `user_version` is a write, which SQLite then syncs along with all earlier ones.
        self._run_all("COMMIT", "PRAGMA synchronous=FULL", "PRAGMA user_version=0", "BEGIN")

    def _shrink(self) -> None:
        """Measure the file, and truncate a write-ahead log that has grown large.  No transaction may be open."""
        ((page_count,),) = self.run("PRAGMA page_count")
        ((page_size,),) = self.run("PRAGMA page_size")
        self.size = page_count * page_size
        if self._path is None:
            return
        files = [self._path, Path(f"{self._path}-wal")]
        spare = sum(file.stat().st_size for file in files if file.exists()) - self.size
        if spare > _SPARE_BYTES + self.size // _SPARE_SHARE:
            # Do not wait for the reader of a snapshot, which would stop all calls.  A later commit tries again.
            self._run_all("PRAGMA busy_timeout=0", "PRAGMA wal_checkpoint(TRUNCATE)", "PRAGMA busy_timeout=5000")

    def undo(self) -> bytes:
        """Return to the last commit, and return its head."""
        self.run("ROLLBACK")
        self.run("BEGIN")
        self.changes = Changes()
        head, _ = _head_and_note(self._db)
        return head or b""

    def last_commit(self) -> LastCommit | None:
        """Open the last commit for reading; None unless the file is in use and has one.  Any thread may call it."""
        if self._path is None or not self._is_in_use():
            return None
        reader = self._connect()
        reader.execute("BEGIN")
        head, note = _head_and_note(reader)
        return LastCommit(reader, head, note) if head else None

    def saved(self) -> tuple[bytes | None, bytes | None]:
        """Return the head and the note that an earlier run has left in the file; None for both after the first use.

        A file that cannot be read is deleted.
        """
        if self._path is not None and not self._is_open() and self._path.exists():
            try:
                with closing(self._connect()) as db:
                    return _head_and_note(db)
            except Exception as error:
                _logger.warning("%s: %s; it is rebuilt from the snapshot and the log", self._path, error)
                self._delete_files()
        return None, None

    # Snapshots

    def capture(self, head: bytes) -> Iterator[bytes]:
        """Commit, and return the stream of that commit.  Any thread may read it while the rows change."""
        # If the last commit is a checkpoint of this very state, keep its note, so that it stays one.
        note = None
        for (stored_note,) in self.run("SELECT note FROM saved WHERE head = ? AND note NOT NULL", _with_crc(head)):
            note = _without_crc(stored_note)
        self.commit(head, note)
        reader = self._connect()
        if self._path is None:
            self._db.backup(reader)  # Connections cannot share a database in memory.
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM saved").fetchall()  # From here on it sees no later commit.
        return self._stream(head, reader)

    def _stream(self, head: bytes, reader: Connection) -> Iterator[bytes]:
        yield opening(head)
        try:
            yield from frames_of(reader)
        except Exception as error:
            self.fail(error)
        finally:
            reader.close()

    @contextmanager
    def loading(self, frames: Frames) -> Iterator[None]:
        """Replace the rows by those of a stream.  The block sees the new rows, and can refuse them by raising."""
        if frames.head is None and not self._is_open():
            yield  # There are no rows before or after, so SQLite is not needed.
        elif frames.head is not None and frames.head == self.saved()[0]:
            # The file has these rows already, so a start need not read them.
            self._reopen()
            try:
                yield
            except BaseException:
                self.close()
                raise
        else:
            if self._path is not None:
                _logger.info("building %s from a snapshot", self._path)
            self.run("SAVEPOINT load")
            try:
                self._replace(frames)
                yield
            except BaseException:
                self._run_all("ROLLBACK TO load", "RELEASE load")
                raise
            self.changes = Changes()
            self.commit(frames.head or b"")

    def _replace(self, frames: Frames) -> None:
        for table in (*TABLES, "changes"):
            self.run(f"DELETE FROM {table}")
        for table, rows in frames.rows():
            self._write(table, rows)

    # Single rows

    def find(self, table: str, key: bytes) -> Any:
        """Return a whole row, or None."""
        row = self._unwritten[table].get(key)
        if row is not None:
            return row
        self.lookups += 1
        row = self._prefetched[table].pop(key, _UNREAD)
        if row is _UNREAD:
            found = self._execute(SELECT_ROW[table], (bytearray(key),))
            row = found[0] if found else None
        if row is None:
            return None
        body = row[BODY]
        if type(body) is not bytes or crc32(body, crc32(key)) != row[CRC]:
            self.fail("a row is damaged")
        return row

    def prefetch(self, table: str, keys: list[bytes]) -> None:
        """Read the small ones of these rows with one statement, for `find`.  Forget other prefetched rows."""
        earlier = self._prefetched[table]
        unwritten = self._unwritten[table]
        prefetched = self._prefetched[table] = {key: earlier[key] for key in keys if key in earlier}
        wanted = [key for key in keys[:_MOST_PREFETCHED] if key not in prefetched and key not in unwritten]
        if len(wanted) <= 1:
            return  # `find` needs no more statements.
        # Each number of keys needs a prepared statement of its own, so repeat a key up to a multiple of four.
        padding = -len(wanted) % 4
        wanted += wanted[:1] * padding
        rows = self._execute(_select_statement(table, len(wanted)), [*map(bytearray, wanted)])
        prefetched.update(dict.fromkeys(wanted))
        for row in rows:
            is_large = row[BODY] is None
            prefetched[row[KEY]] = _UNREAD if is_large else row

    def upsert(self, table: str, row: Sequence[Any]) -> None:
        """Store a whole row."""
        key = row[KEY]
        unwritten = self._unwritten[table]
        unwritten[key] = row
        self._prefetched[table].pop(key, None)
        if len(unwritten) == _ROWS_AT_ONCE or len(row[BODY]) >= _LARGE_BODY_BYTES:
            self._flush(table)
        elif len(unwritten) == 1 and not self._is_in_use():
            self._flush(table)  # The first row opens the database, and a store that has failed must raise now.

    def delete(self, table: str, key: bytes) -> None:
        if self._path is not None:
            self.changes.keys[table].add(key)
        self.run(f"DELETE FROM {table} WHERE key = ?", key)

    def _flush(self, table: str) -> None:
        """Write the buffered rows of a table."""
        if unwritten := self._unwritten[table]:
            self._unwritten[table] = {}
            if self._path is not None:
                self.changes.keys[table].update(unwritten)
            self._write(table, [*unwritten.values()])

    def _write(self, table: str, rows: list[Any]) -> None:
        for first in range(0, len(rows), _ROWS_AT_ONCE):
            batch = rows[first : first + _ROWS_AT_ONCE]
            values = [*chain.from_iterable(batch)]
            # sqlite3 binds a bytearray directly, but for bytes it first searches for an adapter, which is slow.
            for column in (KEY, BODY):
                values[column::COLUMNS] = map(bytearray, values[column::COLUMNS])
            self._execute(_upsert_statement(table, len(batch)), values)


class Table:
    """One table of a store, with text keys.  They are ordered by their UTF-8 bytes."""

    def __init__(self, store: Store, name: str) -> None:
        self._store = store
        self._name = name
        self._run = store.run
        self._find = store.find
        self._upsert = store.upsert
        self._delete = store.delete

    def get(self, key: str) -> Row | None:
        row = self._find(self._name, key.encode())
        if row is None:
            return None
        _key, due, tag, size, _crc, body = row
        return tuple.__new__(Row, (due, tag, size, body))  # `Row(...)` would cost an interpreted call.

    def prefetch(self, keys: list[str]) -> None:
        """Read rows in advance, for the calls of `get` that follow."""
        self._store.prefetch(self._name, [*map(str.encode, keys)])

    def put(self, key: str, due: int | None, tag: int, size: int, body: bytes) -> None:
        encoded_key = key.encode()
        self._upsert(self._name, (encoded_key, due, tag, size, crc32(body, crc32(encoded_key)), body))

    def delete(self, key: str) -> None:
        self._delete(self._name, key.encode())

    def keys(self, prefix: str, after: str, limit: int) -> list[str]:
        """Return the first keys that have a prefix and follow the key `after`."""
        least = max(prefix.encode(), after.encode() + b"\0")
        end = prefix.encode() + b"\xff"  # UTF-8 never has this byte.
        statement = f"SELECT key FROM {self._name} WHERE key >= ? AND key < ? ORDER BY key LIMIT ?"
        return [key.decode() for (key,) in self._run(statement, least, end, limit)]

    def last_keys(self, prefix: str, limit: int) -> list[str]:
        """Return the last keys with a prefix, in ascending order."""
        least = prefix.encode()
        statement = f"SELECT key FROM {self._name} WHERE key >= ? AND key < ? ORDER BY key DESC LIMIT ?"
        return [key.decode() for (key,) in reversed(self._run(statement, least, least + b"\xff", limit))]

    def due(self, time_us: int, limit: int, least: int = _EARLIEST) -> list[str]:
        """Return the keys of the first rows whose `due` is between `least` and `time_us`."""
        statement = f"SELECT key FROM {self._name} WHERE due BETWEEN ? AND ? ORDER BY due, key LIMIT ?"
        return [key.decode() for (key,) in self._run(statement, least, time_us, limit)]

    def first_due(self, least: int = _EARLIEST) -> int | None:
        """Return the earliest `due` from `least` on, or None."""
        ((first,),) = self._run(f"SELECT min(due) FROM {self._name} WHERE due >= ?", least)
        return first  # type: ignore[no-any-return]

    def tags(self) -> list[int]:
        """Return the tags that rows have.  It jumps from one to the next, since DISTINCT would visit every row."""
        tags = []
        tag = -1
        while found := self._run(f"SELECT tag FROM {self._name} WHERE tag > ? ORDER BY tag LIMIT 1", tag):
            ((tag,),) = found
            tags.append(tag)
        return tags


@cache
def _select_statement(table: str, count: int) -> str:
    """Return the statement that reads `count` rows by key, with NULL in place of a large body."""
    body = f"CASE WHEN length(body) < {_LARGE_BODY_BYTES} THEN body END"
    return f"SELECT key, due, tag, size, crc, {body} FROM {table} WHERE key IN ({','.join('?' * count)})"


@cache
def _upsert_statement(table: str, count: int) -> str:
    """Return the statement that inserts or replaces `count` rows."""
    return (
        f"INSERT OR FAIL INTO {table} VALUES {','.join(['(?,?,?,?,?,?)'] * count)} ON CONFLICT(key) DO UPDATE "
        "SET (due, tag, size, crc, body) = (excluded.due, excluded.tag, excluded.size, excluded.crc, excluded.body)"
    )


def damage_of(path: Path) -> str | None:
    """Read the whole file of a store that is not in use, and return what is wrong with it.  Nothing is written."""
    import sqlite3

    # `immutable` would ignore the commits that are still in a write-ahead log.
    mode = "mode=ro&vfs=unix-none" if Path(f"{path}-wal").exists() else "immutable=1"
    try:
        with closing(sqlite3.connect(f"{path.absolute().as_uri()}?{mode}", uri=True)) as db:
            db.execute("PRAGMA locking_mode=EXCLUSIVE")  # Then the index of the WAL is kept in memory.
            if db.execute("PRAGMA integrity_check(1)").fetchall() != [("ok",)]:
                return "a page is damaged"
            _head_and_note(db)
            for table in TABLES:
                for _ in checked_rows(db, table):
                    pass
    except (sqlite3.Error, TypeError, ValueError) as error:
        return str(error)
    return None


def _head_and_note(db: Connection) -> tuple[bytes | None, bytes | None]:
    """Return the head and the note of the last commit, and None for what it lacks.

    Raises:
        ValueError: one of them is damaged.
    """
    stored = db.execute("SELECT head, note FROM saved").fetchone() or (None, None)
    intact = [value and _without_crc(value) for value in stored]
    if intact.count(None) > stored.count(None):
        raise ValueError("its head is damaged")
    head, note = intact
    return head, note


def _with_crc(data: bytes) -> bytes:
    return crc32(data).to_bytes(_CRC_BYTES) + data


def _without_crc(stored: bytes) -> bytes | None:
    """Return the data after a checksum, or None if they do not match it."""
    data = stored[_CRC_BYTES:]
    return data if _with_crc(data) == stored else None
