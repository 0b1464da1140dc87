"""`Store`: tables of rows in sqlite3, for the parts of a class's group that are too many to keep as Python objects.

A file is only a faster way to a state that snapshots and the log also hold.  It is committed together with a *head*,
which describes the rest of that state, and a start uses it only if it is asked for exactly that head.

Its stream is `MAGIC` and frames, each after its length: the head, [table, rows] in msgpack, and an empty one.
The rows are compressed, because a start verifies the whole journal, which holds the snapshot.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import cache, cached_property
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn
from zlib import compress, crc32, decompressobj

import msgpack

from raftplug._base.constants import NEVER
from raftplug.classes import changes
from raftplug.classes.changes import Changes
from raftplug.errors import LocalFailure, MalformedMessage, OutOfSpace
from raftplug.space import NO_SPACE, has_room, sqlite_lacks_space

if TYPE_CHECKING:
    from sqlite3 import Connection

_logger = logging.getLogger("raftplug")

MAGIC: Final = b"\xc1rows 1\n"
"""No msgpack value begins like it, so no snapshot of a single object does."""
FILE: Final = "raftplug-objects.db"
_TABLES: Final = ("objects", "receipts", "messages")
_SCHEMA: Final = "CREATE TABLE saved(head, note);" + "".join(
    f"CREATE TABLE {each}(key BLOB NOT NULL UNIQUE, due, tag, size, crc, body);"
    f"CREATE INDEX {each}_due ON {each}(due, key) WHERE due IS NOT NULL;"
    for each in _TABLES
)
_SELECT: Final = {each: f"SELECT * FROM {each} WHERE key = ?" for each in _TABLES}
_ADDED: Final = f"{changes.SCHEMA} CREATE INDEX IF NOT EXISTS objects_tag ON objects(tag);"  # Older files lack them.
_PRAGMAS: Final = (
    "PRAGMA fullfsync=ON; PRAGMA checkpoint_fullfsync=ON;"  # On macOS, fsync leaves the data in the drive's cache.
    "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; PRAGMA cache_size=-8000;"
    "PRAGMA wal_autocheckpoint=8000; PRAGMA journal_size_limit=67108864;"
)
# A changed row costs a whole page, twice, so pages are small.  Each commit gives up the pages that it has emptied.
_LAYOUT: Final = "PRAGMA page_size=1024; PRAGMA auto_vacuum=FULL;"
_SPARE_BYTES: Final = 4 << 20  # The files may exceed the pages in use by this, and by one part in so many:
_SPARE_SHARE: Final = 16
_ROWS_AT_ONCE: Final = 32
_MOST_PREFETCHED: Final = 64
_UNREAD: Final = object()
_FRAME_BYTES: Final = 32 << 10
_SAMPLE_BYTES: Final = 1 << 10
_LARGEST_FRAME: Final = 256 << 20
_EARLIEST: Final = -(1 << 63)


class Row(NamedTuple):
    """A row without its key.

    Attributes:
        due: the logged time in µs by which `Table.due` orders it; None to leave it out.
        tag: a number of the owner's.
        size: the bytes that it counts for.
    """

    due: int | None
    tag: int
    size: int
    body: bytes


class Frames:
    """Reads a snapshot that may begin with the stream of a store.

    Attributes:
        head: that of the stream; None if there is no stream.
    """

    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces, self._buffer = iter(pieces), bytearray()
        self.head: bytes | None = None
        if self._fill(len(MAGIC)) and self._buffer.startswith(MAGIC):
            self._take(len(MAGIC))
            self.head = self.next()

    def next(self) -> bytes:
        """The next frame."""
        return self._take(int.from_bytes(self._take(4)))

    def rows(self) -> Iterator[tuple[str, list[Any]]]:
        """The table and the rows of each further frame."""
        while self.head is not None and (frame := self.next()):
            number, rows = msgpack.unpackb(decompressobj().decompress(frame, _LARGEST_FRAME))
            yield _TABLES[number], rows

    def rest(self) -> Iterator[bytes]:
        """The bytes that were not read yet."""
        return chain([bytes(self._buffer)], self._pieces)

    def _fill(self, count: int) -> bool:
        while len(self._buffer) < count and (piece := next(self._pieces, None)) is not None:
            self._buffer += piece
        return len(self._buffer) >= count

    def _take(self, count: int) -> bytes:
        if not self._fill(count):
            raise MalformedMessage("the snapshot ends within its rows")
        data = bytes(self._buffer[:count])
        del self._buffer[:count]
        return data


class Store:
    """The tables of one replica.  It is empty unless `loading` is its first use.

    A statement costs as much as several rows, and gives up the GIL.  So written rows wait until they fill one, or until
    another statement might miss them; and rows can be read in advance.

    After an error of SQLite, which may have undone earlier changes, every use raises LocalFailure.

    Args:
        path: the file; None keeps the rows in memory.
        reset: for `OutOfSpace`.

    Attributes:
        changes: since the last commit, if the rows are in a file.
        size: the bytes of its pages at that commit.
        lookups: how often `find` has needed a row of the file, until the owner resets it.
    """

    def __init__(self, path: Path | None = None, reset: Callable[[], bool] | None = None) -> None:
        self._path, self._reset = path, reset
        self._failure: LocalFailure | None = None
        self.changes, self.size = Changes(), 0
        self._waiting: dict[str, dict[bytes, Any]] = {each: {} for each in _TABLES}
        self._read: dict[str, dict[bytes, Any]] = {each: {} for each in _TABLES}  # By `prefetch`; None for no row.
        self.lookups = 0

    @cached_property
    def _db(self) -> Connection:
        self._discard()
        db = self._connect(_LAYOUT)
        db.executescript(f"BEGIN; {_SCHEMA} {_ADDED} COMMIT; BEGIN;")
        return db

    def _reopen(self) -> None:
        """Go on with the file.  One of release 0.4.0 is rewritten once, so that it can shrink."""
        db = self._db = self._connect()
        if self.run("PRAGMA auto_vacuum") == [(0,)]:
            try:
                db.executescript(f"{_LAYOUT} VACUUM;")
            except db.Error as error:  # Damage is dealt with where a request meets it.
                _logger.warning("%s: %s; it cannot shrink until a start has rewritten it", self._path, error)
        for statement in _ADDED.split(";"):
            self.run(statement)
        self._shrink()
        self.run("BEGIN")

    def _connect(self, layout: str = "") -> Connection:
        import sqlite3  # Some Pythons lack it, and most classes never need it.

        class Closing(sqlite3.Connection):
            __del__ = sqlite3.Connection.close

        db = Closing(self._path or ":memory:", isolation_level=None, check_same_thread=False, cached_statements=256)
        db.executescript(layout + _PRAGMAS)
        return db

    def _discard(self) -> None:
        for suffix in ("", "-wal", "-shm") if self._path else ():
            Path(f"{self._path}{suffix}").unlink(missing_ok=True)

    def run(self, statement: str, *values: Any) -> list[Any]:
        """Execute a statement, and return its rows."""
        for table in _TABLES:
            self._flush(table)
            self._read[table].clear()
        return self._execute(statement, values)

    def _execute(self, statement: str, values: Sequence[Any]) -> list[Any]:
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        try:
            return self._db.execute(statement, values).fetchall()
        except Exception as error:
            self.fail(error)

    def fail(self, cause: object) -> NoReturn:
        """Stop using the rows, and have the next start rebuild them."""
        self._forget_rows()
        text = f"{self._path or 'a table in memory'}: {cause}"
        if self._lacks_space(cause):
            self._failure = OutOfSpace(text, self._reset_if_room)
        else:
            self._failure = LocalFailure(f"{text}; restart this node, which rebuilds it from the snapshot and the log")
            with suppress(OSError):
                self._discard()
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

    def commit(self, head: bytes, note: bytes | None = None) -> None:
        """Make the present rows those of the file.  A power loss may return it to an earlier commit."""
        self.run("REPLACE INTO saved(rowid, head, note) VALUES (1, ?, ?)", _sealed(head), note and _sealed(note))
        self.changes.record(self.run, head, self.size)
        self.run("COMMIT")
        is_patched, self.changes = self.changes.low != NEVER, Changes()
        self._shrink()
        self.run("BEGIN")
        if is_patched:  # Like a copied snapshot, it may soon be the only copy of that state.
            self.sync()
            for statement in ("COMMIT", "PRAGMA synchronous=NORMAL", "BEGIN"):
                self.run(statement)

    def sync(self) -> None:
        """Make the last commit survive a power loss.  Call it last: each later commit waits for the disk too."""
        for statement in ("COMMIT", "PRAGMA synchronous=FULL", "PRAGMA user_version=0", "BEGIN"):
            self.run(statement)

    def _shrink(self) -> None:
        """Between transactions: return spare bytes to the file system, as far as no reader needs them."""
        self.size = self.run("PRAGMA page_count")[0][0] * self.run("PRAGMA page_size")[0][0]
        files = (Path(f"{self._path}{suffix}") for suffix in (("", "-wal") if self._path else ()))
        spare = sum(each.stat().st_size for each in files if each.exists()) - self.size
        if spare > _SPARE_BYTES + self.size // _SPARE_SHARE:
            for pragma in ("busy_timeout=0", "wal_checkpoint(TRUNCATE)", "busy_timeout=5000"):
                self.run(f"PRAGMA {pragma}")

    def undo(self) -> bytes:
        """Return to the last commit, and return its head."""
        self.run("ROLLBACK")
        self.run("BEGIN")
        self.changes = Changes()
        return _saved(self._db)[0] or b""

    def _is_in_use(self) -> bool:
        return self._failure is None and "_db" in vars(self)

    def committed(self) -> tuple[Connection, bytes, bytes | None] | None:
        """A reader of the last commit, with its head and its note; None unless the file is in use.  Any thread."""
        if self._path is None or not self._is_in_use():
            return None
        reader = self._connect()
        reader.execute("BEGIN")
        head, note = _saved(reader)
        return (reader, head, note) if head else None

    def saved(self) -> tuple[bytes | None, bytes | None]:
        """Before the first use: the head and the note of the file's last commit, if they are intact."""
        if self._path is not None and "_db" not in vars(self) and self._path.exists():
            try:
                with closing(self._connect()) as db:
                    return _saved(db)
            except Exception as error:
                _logger.warning("%s: %s; it is rebuilt from the snapshot and the log", self._path, error)
                self._discard()
        return None, None

    def capture(self, head: bytes) -> Iterator[bytes]:
        """Commit, and return the stream.  Any thread may take it while the rows change."""
        notes = self.run("SELECT note FROM saved WHERE head = ? AND note NOT NULL", _sealed(head))
        self.commit(head, _unsealed(notes[0][0]) if notes else None)  # A checkpoint of this state stays.
        reader = self._connect()
        if self._path is None:
            self._db.backup(reader)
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
        """Replace the rows by those of a stream, unless the block raises.  If the file has them, none is read."""
        if frames.head is None and "_db" not in vars(self):
            yield
        elif frames.head is not None and frames.head == self.saved()[0]:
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
                self.run("ROLLBACK TO load")
                self.run("RELEASE load")
                raise
            self.changes = Changes()
            self.commit(frames.head or b"")

    def _replace(self, frames: Frames) -> None:
        for table in (*_TABLES, "changes"):
            self.run(f"DELETE FROM {table}")
        for table, rows in frames.rows():
            self._write(table, rows)

    def find(self, table: str, key: bytes) -> Any:
        """Return a whole row, or None."""
        if (row := self._waiting[table].get(key)) is not None:
            return row
        self.lookups += 1
        if (row := self._read[table].pop(key, _UNREAD)) is _UNREAD:
            row = next(iter(self._execute(_SELECT[table], (bytearray(key),))), None)
        if row is not None and (type(row[5]) is not bytes or crc32(row[5], crc32(key)) != row[4]):
            self.fail("a row is damaged")
        return row

    def prefetch(self, table: str, keys: list[bytes]) -> None:
        """Read the small ones of these rows with one statement, for `find`; forget those that were read before."""
        before, waiting = self._read[table], self._waiting[table]
        read = self._read[table] = {key: before[key] for key in keys if key in before}
        wanted = [key for key in keys[:_MOST_PREFETCHED] if key not in read and key not in waiting]
        if len(wanted) > 1:
            wanted += wanted[:1] * (-len(wanted) % 4)  # For fewer prepared statements.
            rows = self._execute(_select(table, len(wanted)), [*map(bytearray, wanted)])
            read.update(dict.fromkeys(wanted))
            for row in rows:
                read[row[0]] = _UNREAD if row[5] is None else row

    def upsert(self, table: str, row: Sequence[Any]) -> None:
        """Store a whole row."""
        waiting = self._waiting[table]
        waiting[row[0]] = row
        self._read[table].pop(row[0], None)
        if (
            len(waiting) == _ROWS_AT_ONCE
            or len(row[5]) >= _FRAME_BYTES
            or (len(waiting) == 1 and not self._is_in_use())
        ):
            self._flush(table)

    def _flush(self, table: str) -> None:
        if waiting := self._waiting[table]:
            self._waiting[table] = {}
            if self._path is not None:
                self.changes.keys[table].update(waiting)
            self._write(table, [*waiting.values()])

    def _forget_rows(self) -> None:
        self._waiting, self._read = {each: {} for each in _TABLES}, {each: {} for each in _TABLES}

    def delete(self, table: str, key: bytes) -> None:
        if self._path is not None:
            self.changes.keys[table].add(key)
        self.run(f"DELETE FROM {table} WHERE key = ?", key)

    def _write(self, table: str, rows: list[Any]) -> None:
        for first in range(0, len(rows), _ROWS_AT_ONCE):
            some = rows[first : first + _ROWS_AT_ONCE]
            values = [*chain.from_iterable(some)]
            for blob in (slice(0, None, 6), slice(5, None, 6)):  # For bytes, sqlite3 would look for an adapter.
                values[blob] = map(bytearray, values[blob])
            self._execute(_upsert(table, len(some)), values)

    def close(self) -> None:
        """Forget the changes since the last commit."""
        self._forget_rows()
        if "_db" in vars(self):
            vars(self).pop("_db").close()


class Table:
    """One table of a store.  Keys are ordered by their UTF-8 bytes."""

    def __init__(self, store: Store, name: str) -> None:
        self._store, self._run, self._name = store, store.run, name
        self._find, self._upsert, self._delete = store.find, store.upsert, store.delete

    def get(self, key: str) -> Row | None:
        row = self._find(self._name, key.encode())
        return None if row is None else tuple.__new__(Row, (row[1], row[2], row[3], row[5]))

    def prefetch(self, keys: list[str]) -> None:
        """`get` follows for these keys."""
        self._store.prefetch(self._name, [*map(str.encode, keys)])

    def put(self, key: str, due: int | None, tag: int, size: int, body: bytes) -> None:
        name = key.encode()
        self._upsert(self._name, (name, due, tag, size, crc32(body, crc32(name)), body))

    def delete(self, key: str) -> None:
        self._delete(self._name, key.encode())

    def keys(self, prefix: str, after: str, limit: int) -> list[str]:
        """The first keys with a prefix that follow `after`."""
        least, end = max(prefix.encode(), after.encode() + b"\0"), prefix.encode() + b"\xff"
        found = self._run(
            f"SELECT key FROM {self._name} WHERE key >= ? AND key < ? ORDER BY key LIMIT ?", least, end, limit
        )
        return [key.decode() for (key,) in found]

    def last_keys(self, prefix: str, limit: int) -> list[str]:
        """Return the last keys with a prefix, in ascending order."""
        least = prefix.encode()
        statement = f"SELECT key FROM {self._name} WHERE key >= ? AND key < ? ORDER BY key DESC LIMIT ?"
        return [key.decode() for (key,) in reversed(self._run(statement, least, least + b"\xff", limit))]

    def due(self, time_us: int, limit: int, least: int = _EARLIEST) -> list[str]:
        """The keys of the first rows that are due by then, and not before `least`."""
        found = self._run(
            f"SELECT key FROM {self._name} WHERE due BETWEEN ? AND ? ORDER BY due, key LIMIT ?", least, time_us, limit
        )
        return [key.decode() for (key,) in found]

    def first_due(self, least: int = _EARLIEST) -> int | None:
        first: int | None = self._run(f"SELECT min(due) FROM {self._name} WHERE due >= ?", least)[0][0]
        return first

    def tags(self) -> list[int]:
        """Return the tags that rows have.  It jumps from one to the next, since DISTINCT would visit every row."""
        found, tag = [], -1
        while row := self._run(f"SELECT tag FROM {self._name} WHERE tag > ? ORDER BY tag LIMIT 1", tag):
            tag = row[0][0]
            found.append(tag)
        return found


@cache
def _select(table: str, count: int) -> str:
    body = f"CASE WHEN length(body) < {_FRAME_BYTES} THEN body END"
    return f"SELECT key, due, tag, size, crc, {body} FROM {table} WHERE key IN ({','.join('?' * count)})"


@cache
def _upsert(table: str, count: int) -> str:
    return (
        f"INSERT OR FAIL INTO {table} VALUES {','.join(['(?,?,?,?,?,?)'] * count)} ON CONFLICT(key) DO UPDATE "
        "SET (due, tag, size, crc, body) = (excluded.due, excluded.tag, excluded.size, excluded.crc, excluded.body)"
    )


def damage_of(path: Path) -> str | None:
    """Read the whole file of a store that is not in use, and say what is wrong with it.  Nothing is written."""
    import sqlite3

    mode = "mode=ro&vfs=unix-none" if Path(f"{path}-wal").exists() else "immutable=1"
    try:
        with closing(sqlite3.connect(f"{path.absolute().as_uri()}?{mode}", uri=True)) as db:
            db.execute("PRAGMA locking_mode=EXCLUSIVE")  # Then the index of the WAL is kept in memory.
            if db.execute("PRAGMA integrity_check(1)").fetchall() != [("ok",)]:
                return "a page is damaged"
            _saved(db)
            for _ in chain.from_iterable(_rows(db, table) for table in _TABLES):
                pass
    except (sqlite3.Error, TypeError, ValueError) as error:
        return str(error)
    return None


def frames_of(db: Connection, only: Changes | None = None) -> Iterator[bytes]:
    """The end of a stream: the frames of all rows, or of those with these keys, and the empty one."""
    for number, table in enumerate(_TABLES):
        rows, size = [], 0
        for row in _rows(db, table, None if only is None else sorted(only.keys[table])):
            rows.append(row)
            if (size := size + len(row[0]) + len(row[5])) >= _FRAME_BYTES:
                yield _packed(number, rows)
                rows, size = [], 0
        yield _packed(number, rows)
    yield _framed(b"")


def _packed(table: int, rows: list[Any]) -> bytes:
    """A frame.  zlib is slowest on the data that it cannot compress, so a sample decides."""
    data = msgpack.packb([table, rows])
    sample = data[:: len(data) // _SAMPLE_BYTES] if len(data) >= _FRAME_BYTES else b""
    return _framed(compress(data, 0 if len(compress(sample, 1)) >= len(sample) > 0 else 1))


def _rows(db: Connection, table: str, keys: list[bytes] | None = None) -> Iterator[Any]:
    chosen = (row for key in keys or () for row in db.execute(_SELECT[table], [key]))
    for row in db.execute(f"SELECT * FROM {table} ORDER BY key") if keys is None else chosen:
        if crc32(row[5], crc32(row[0])) != row[4]:
            raise ValueError("a row is damaged")
        yield row


def _saved(db: Connection) -> tuple[bytes | None, bytes | None]:
    stored = db.execute("SELECT head, note FROM saved").fetchone() or (None, None)
    head, note = found = [each and _unsealed(each) for each in stored]
    if found.count(None) > stored.count(None):
        raise ValueError("its head is damaged")
    return head, note


def opening(head: bytes) -> bytes:
    """The beginning of a stream, which is all that a store needs whose file has this head."""
    return MAGIC + _framed(head)


def _framed(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


def _sealed(data: bytes) -> bytes:
    return crc32(data).to_bytes(4) + data


def _unsealed(data: bytes) -> bytes | None:
    return data[4:] if _sealed(data[4:]) == data else None
