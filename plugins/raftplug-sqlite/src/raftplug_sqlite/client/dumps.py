"""Writes the database as an ordinary SQLite file or as SQL text."""

from __future__ import annotations

import errno
import math
import re
import shutil
import sqlite3
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager
from io import BufferedIOBase
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Any

import apsw

from raftplug import Consistency
from raftplug.errors import InvalidArgument
from raftplug_sqlite import stacks, temporary
from raftplug_sqlite.client import Database
from raftplug_sqlite.texts import quoted, tagged, untagged

# Characters that other programs would not read back correctly.  The surrogates stand for bytes that are not UTF-8.
_UNREADABLE = re.compile("[\0\r\udc80-\udcff]")
_MODULE = re.compile(r"""\bUSING\s+["'`\[]?(\w+)""", re.IGNORECASE)
_CONTENT = re.compile(r"""[(,]\s*content\s*=\s*(''|""|(?=[,)]))?""", re.IGNORECASE)


@contextmanager
def local_copy(
    database: Database, copied: Callable[[int], None] | None = None, consistency: Consistency = "linearizable"
) -> Iterator[Path]:
    """Export the committed state to a temporary SQLite file, and yield its path."""
    with TemporaryDirectory(prefix="raftplug-sql-") as directory:
        path = Path(directory, "copy.db")
        with temporary.writing(path) as file:
            database.export(file, copied, consistency=consistency)
        yield path


def dump(
    database: Database,
    target: IO[bytes] | BufferedIOBase,
    *,
    as_text: bool,
    tables: Collection[str] = (),
    vacuum: bool = False,
    consistency: Consistency = "linearizable",
    copied: Callable[[int], None] = lambda _: None,
    written: Callable[[int], None] = lambda _: None,
) -> None:
    """Write a consistent snapshot of the database to `target`, using a temporary local copy.

    Args:
        as_text: whether to write SQL text instead of an SQLite file.
        tables: if not empty, write only these tables.  Requires `as_text`.
        vacuum: whether to compact the SQLite file first.
        copied: called with the number of bytes copied from the cluster so far.
        written: called with the number of bytes of SQL text written so far.
    """
    if tables and not as_text:
        raise InvalidArgument("only a dump as SQL text can be limited to tables")
    with local_copy(database, copied, consistency) as path:

        def convert(copy: apsw.Connection) -> None:
            if not as_text:
                copy.execute("PRAGMA journal_mode=DELETE").fetchall()
                if vacuum:
                    _vacuum(copy)
            done = 0
            for statement in statements(copy, tables) if as_text else ():
                done += target.write(f"{terminated(statement)}\n".encode())
                written(done)

        try:
            with closing(apsw.Connection(str(path))) as copy:
                stacks.call(stacks.weight_of_schema(copy), lambda: convert(copy))
        except (apsw.Error, UnicodeError) as error:
            raise sqlite3.OperationalError(f"cannot dump: {error}") from None
        if not as_text:
            with path.open("rb") as source:
                shutil.copyfileobj(source, target)


def _vacuum(copy: apsw.Connection) -> None:
    """Run VACUUM on the local copy, with stubs for the SQL functions that only the nodes have.

    VACUUM copies rows and indexes unchanged, so the functions that the schema uses only need to be defined.
    """

    def absent(*_: Any) -> None:
        raise apsw.SQLError("VACUUM needs a function that only the nodes have: dump without VACUUM")

    schema = b" ".join(sql for (sql,) in copy.execute("SELECT CAST(sql AS BLOB) FROM sqlite_schema WHERE sql NOT NULL"))
    words = {word.decode() for word in re.findall(rb"\w{1,255}", schema.lower())}
    for name in words - {name for name, *_ in copy.execute("PRAGMA function_list")}:
        copy.create_scalar_function(name, absent, deterministic=True)
    try:
        copy.execute("PRAGMA writable_schema=RESET; VACUUM").fetchall()  # RESET makes SQLite reload the schema.
    except apsw.FullError:
        raise temporary.full_error(errno.ENOSPC) from None


def terminated(statement: str) -> str:
    """Append a semicolon to a statement.  If it ends in a comment, as a view can, put the semicolon on a new line."""
    return statement + (";" if apsw.complete(statement + ";") else "\n;")


def statements(db: apsw.Connection, tables: Collection[str] = (), like: str | None = None) -> Iterator[str]:
    """Yield the statements that recreate a database.  Triggers come after the rows, so that they do not fire.

    `tables` limits the dump to those tables, with their indexes and triggers.  `like`, a LIKE pattern, limits it to the
    tables, indexes, triggers and views whose own names match.
    """
    names = {name.lower() for (name,) in db.execute("SELECT tbl_name FROM sqlite_schema")}
    wanted = {name.lower() for name in tables}
    if missing := wanted - names:
        raise InvalidArgument(f"no such table: {min(missing)}")
    kinds = {name: kind for _, name, kind, *_ in db.execute("PRAGMA main.table_list")}
    matching = "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE name LIKE ? ORDER BY rowid"
    schema = [
        (kind, name, sql)
        for kind, name, table, sql in db.execute(matching, (like or "%",))
        if not name.startswith("sqlite_") and kinds.get(name) != "shadow" and (not wanted or table.lower() in wanted)
    ]
    own = {name: sql for kind, name, sql in schema if kind == "table"}
    yield from ("PRAGMA foreign_keys=OFF", "BEGIN TRANSACTION")
    for name, sql in own.items():
        if kinds[name] != "virtual":
            yield sql
            yield from _inserts(db, name, _columns(db, name), False)
    for name, last in db.execute("SELECT name, seq FROM sqlite_sequence") if "sqlite_sequence" in names else ():
        if name in own:
            yield f"DELETE FROM sqlite_sequence WHERE name={_literal(name)}"
            yield f"INSERT INTO sqlite_sequence VALUES({_literal(name)},{_literal(last)})"
    yield from (sql for kind, _, sql in schema if kind == "view")  # A full-text index may read from a view.
    for name, sql in own.items():
        if kinds[name] == "virtual":
            yield sql
            yield from _virtual_rows(db, name, sql)
    yield from (sql for kind, _, sql in schema if kind not in ("table", "view"))
    for name in () if wanted or like else ("user_version", "application_id"):
        if value := db.pragma(name):
            yield f"PRAGMA {name}={value}"
    yield "COMMIT"


def _columns(db: apsw.Connection, table: str) -> list[str]:
    return [name for (name,) in db.execute("SELECT name FROM pragma_table_xinfo(?) WHERE NOT hidden", (table,))]


def _inserts(db: apsw.Connection, table: str, columns: list[str], names_them: bool) -> Iterator[str]:
    into = quoted(table) + (f"({','.join(map(quoted, columns))})" if names_them else "")
    for row in db.execute(f"SELECT {tagged(columns)} FROM {quoted(table)} NOT INDEXED"):
        yield f"INSERT INTO {into} VALUES({','.join(map(_literal, untagged(row, 'surrogateescape')))})"


def _virtual_rows(db: apsw.Connection, table: str, sql: str) -> Iterator[str]:
    """Yield the statements that repopulate a virtual table.  Its shadow tables cannot be written directly."""
    module, name = "".join(_MODULE.findall(sql)[:1]).lower(), quoted(table)
    if module.startswith("rtree"):
        yield from _inserts(db, table, _columns(db, table), False)
    elif module == "fts5":
        for key, value in db.execute(f"SELECT k, v FROM {quoted(table + '_config')} WHERE k != 'version'"):
            yield f"INSERT INTO {name}({name},rank) VALUES({_literal(key)},{_literal(value)})"
        if (content := _CONTENT.search(sql)) is None:
            yield from _inserts(db, table, ["rowid", *_columns(db, table)], True)
        elif content[1] is None:
            yield f"INSERT INTO {name}({name}) VALUES('rebuild')"
        else:
            raise InvalidArgument(f"{table} is a full-text index without its text: dump a SQLite file instead")


def _literal(value: Any) -> str:
    match value:
        case None:
            return "NULL"
        case bytes():
            return f"X'{value.hex()}'"
        case str() if _UNREADABLE.search(value):
            return f"CAST(X'{value.encode(errors='surrogateescape').hex()}' AS TEXT)"
        case str():
            return "'" + value.replace("'", "''") + "'"
        case float() if math.isinf(value):
            return "9e999" if value > 0 else "-9e999"
    return repr(value)
