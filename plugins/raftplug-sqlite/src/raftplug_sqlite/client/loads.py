"""Atomically loads SQL text or a SQLite file, either of which may be gzip-compressed."""

from __future__ import annotations

import errno
import gzip
import math
import re
import sqlite3
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Final

import apsw

from raftplug.errors import InvalidArgument, TooLarge
from raftplug.kit.batching import batches
from raftplug.outcomes import set_executed
from raftplug_sqlite import temporary
from raftplug_sqlite.client import Database, scripts
from raftplug_sqlite.errors import checked

MAGIC: Final = b"SQLite format 3\0"
_BATCH_BYTES: Final = 64 << 10
_BATCH: Final = 500
# The errors for exceeding a call's limit on steps or on result size.
_SHARED_LIMITS: Final = ("InterruptError", "TooBigError")
# Dump statements that concern the local file or the planner's statistics rather than the data.
_SKIPPED: Final = re.compile(
    r"""(?:PRAGMA\s+(?:main\.)?(?:encoding|writable_schema)
    |ANALYZE|VACUUM(?=\s*;?\s*\Z)|INSERT\s+INTO\s+"?sqlite_stat\d
    |CREATE\s+TABLE\s+(?:IF\s+NOT\s+EXISTS\s+)?"?sqlite_(?:sequence|stat\d))\b""",
    re.IGNORECASE | re.VERBOSE,
)
_ANY_TABLE: Final = "SELECT 1 FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*' LIMIT 1"
_INTERNAL: Final = re.compile(r"""(?:DELETE\s+FROM|INSERT\s+INTO)\s+["'`\[]?sqlite_(sequence|master|schema)\b""", re.I)
# These statements create sqlite_sequence, which remains after the last AUTOINCREMENT table is dropped.
_SEQUENCE: Final = (
    'CREATE TABLE "raftplug load"(id INTEGER PRIMARY KEY AUTOINCREMENT)',
    'DROP TABLE "raftplug load"',
)
Progress = Callable[[int, int], None]


def load(
    database: Database, path: Path, *, replace: bool, max_bytes: int = 1 << 40, progress: Progress = lambda *_: None
) -> dict[str, int]:
    """Run SQL text in one transaction, or replace the database with a SQLite file.

    Args:
        database: the destination.  It must not have an open transaction.
        path: a regular file.  Its format is detected from its content.
        replace: whether a SQLite file may replace a database that is not empty.
        max_bytes: the maximum size of a compressed file after decompression.
        progress: called with the number of bytes loaded so far, and the total.

    Returns:
        The number of "bytes" loaded and, for SQL text, the number of "statements".
    """
    with ExitStack() as stack:
        if _begins(path, scripts.GZIP_MAGIC):
            path = _unpack(path, _temporary_path(stack), max_bytes)
        if not _begins(path, MAGIC):
            size = path.stat().st_size
            with path.open("rb") as file:
                return {"bytes": size, "statements": _run(database, file, lambda: progress(file.tell(), size))}
        if not replace and checked(database.query(_ANY_TABLE))["rows"]:
            raise InvalidArgument("a SQLite file replaces the whole database, which is not empty: add --replace")
        path = _copy(path, _temporary_path(stack))
        size = path.stat().st_size
        with path.open("rb") as file:
            database.load(file, lambda done: progress(done, size))
        return {"bytes": size}


def _temporary_path(stack: ExitStack) -> Path:
    """Return the path for a temporary file that is removed when `stack` closes.  Plain SQL text needs no such file."""
    directory = stack.enter_context(TemporaryDirectory(prefix="raftplug-sql-"))
    return Path(directory, "copy")


def _begins(path: Path, magic: bytes) -> bool:
    with path.open("rb") as file:
        return file.read(len(magic)) == magic


def _unpack(path: Path, target: Path, max_bytes: int) -> Path:
    try:
        with gzip.open(path) as source, temporary.writing(target) as file:
            while piece := source.read(1 << 20):
                if file.tell() + len(piece) > max_bytes:
                    raise TooLarge(f"the decompressed file exceeds {max_bytes} bytes")
                file.write(piece)
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        raise InvalidArgument(f"invalid gzip file: {error}") from None
    return target


def _copy(path: Path, target: Path) -> Path:
    """Make a consistent copy of a SQLite file that may be in use, including the commits in its write-ahead log."""
    try:
        with (
            closing(apsw.Connection(str(path.absolute()), flags=apsw.SQLITE_OPEN_READONLY)) as source,
            closing(apsw.Connection(str(target))) as copy,
        ):
            source.set_busy_timeout(10_000)
            if path.stat().st_size % source.pragma("page_size"):  # SQLite would fill the last page with zeros.
                raise InvalidArgument("the SQLite file is truncated")
            with copy.backup("main", source, "main") as backup:
                backup.step()
    except apsw.FullError:
        raise temporary.full_error(errno.ENOSPC) from None
    except apsw.Error as error:
        raise InvalidArgument(f"cannot read the SQLite file: {error}") from None
    return target


def _run(database: Database, file: IO[bytes], report: Callable[[], None], alone_from: float = math.inf) -> int:
    """Run SQL text in one transaction, and return the number of statements.

    The statements are sent in batches, and `report` is called after each.  The statements of a batch share one limit on
    work and on result size, so a batch can fail although each statement alone would succeed.  That may end the
    transaction, so the load then starts over.  This time, it sends the statements one at a time from the line
    `alone_from` onward, which is where the failed batch began.
    """

    def share(statement: scripts.Statement) -> int:
        return len(statement.sql) if statement.line < alone_from else _BATCH_BYTES + 1

    failed_line = None
    count = 0
    database.begin(foreign_keys=False)
    try:
        for batch in batches(_effective(scripts.read(file)), share, _BATCH, _BATCH_BYTES):
            try:
                results = database.execute([scripts.with_bound_blobs(each.sql) for each in batch])
            except TooLarge as large:
                raise TooLarge(f"line {batch[0].line}: {large}; nothing was loaded") from None
            if len(batch) > 1 and results[-1].get("error") in _SHARED_LIMITS:
                failed_line = batch[0].line
                break
            if "error" in results[-1]:
                line = batch[len(results) - 1].line
                error = sqlite3.DatabaseError(f"line {line}: {results[-1]['message']}; nothing was loaded")
                if "already exists" in results[-1]["message"]:
                    error.add_note("SQL text runs on the existing database; only a SQLite file replaces it.")
                raise error
            count += sum(sql not in _SEQUENCE and scripts.foreign_keys(sql) is None for _, sql in batch)
            report()
    except BaseException as error:
        database.rollback()
        set_executed(error, False)  # Without the commit, nothing is stored.
        raise
    if failed_line is not None:
        database.rollback()
        file.seek(0)
        return _run(database, file, report, alone_from=failed_line)
    database.commit()
    database._check_loaded_schema()
    return count


def _effective(statements: Iterable[scripts.Statement]) -> Iterator[scripts.Statement]:
    """Filter a dump's statements down to those that should run inside the load's single transaction."""
    begun_at, has_sequence, each = 0, False, None
    for each in statements:
        match scripts.control(each.sql):
            case "BEGIN":
                begun_at = each.line
            case "COMMIT":
                begun_at = 0
            case "ROLLBACK":
                raise InvalidArgument(f"line {each.line}: ROLLBACK; nothing was loaded")
            case _ if scripts.foreign_keys(each.sql) is not None:
                if not begun_at:  # As in SQLite, this pragma has no effect after BEGIN.
                    yield each
            case _ if not (scripts.tuning(each.sql) or _SKIPPED.match(each.sql)):
                if (internal := _INTERNAL.match(each.sql)) and internal[1].lower() != "sequence":
                    raise InvalidArgument(
                        f"line {each.line}: the dump writes to sqlite_schema, as those of virtual tables do: load the "
                        "SQLite file instead; nothing was loaded"
                    )
                if internal and not has_sequence:
                    has_sequence = True
                    yield from (scripts.Statement(each.line, sql) for sql in _SEQUENCE)
                yield each
    if each is None:
        raise InvalidArgument("the file has no statements")
    if begun_at:
        raise InvalidArgument(f"line {begun_at}: BEGIN without COMMIT; the file may be truncated; nothing was loaded")
