"""DB-API 2.0.  Exceptions, constructors and adapters are those of `sqlite3`."""

import re
import sqlite3
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from datetime import datetime as Timestamp
from functools import lru_cache
from itertools import islice
from sqlite3 import (
    Binary,
    DatabaseError,
    DataError,
    Date,
    DateFromTicks,
    Error,
    IntegrityError,
    InterfaceError,
    InternalError,
    NotSupportedError,
    OperationalError,
    ProgrammingError,
    Row,
    Time,
    TimeFromTicks,
    TimestampFromTicks,
    Warning,
)
from typing import Any, Self

import apsw

from raftplug import Client, Node
from raftplug.errors import InvalidTransition, OutcomeUnknown, QueryFailed, RaftplugError, TooLarge, TransitionFailed
from raftplug.facade import sync
from raftplug.kit.groups import require_machine
from raftplug.kit.state import size_of
from raftplug_sqlite.client import STEPS, Database, Result, TransactionEnded, checked
from raftplug_sqlite.scripts import split, tuning
from raftplug_sqlite.session import Session

__all__ = [
    "BINARY",
    "DATETIME",
    "NUMBER",
    "ROWID",
    "STRING",
    "Binary",
    "CommitUnknown",
    "Connection",
    "Cursor",
    "DataError",
    "DatabaseError",
    "Date",
    "DateFromTicks",
    "Error",
    "IntegrityError",
    "InterfaceError",
    "InternalError",
    "NotSupportedError",
    "OperationalError",
    "ProgrammingError",
    "Row",
    "Time",
    "TimeFromTicks",
    "Timestamp",
    "TimestampFromTicks",
    "TransactionEnded",
    "Warning",
    "apilevel",
    "connect",
    "paramstyle",
    "threadsafety",
]

apilevel, threadsafety, paramstyle = "2.0", 1, "qmark"
sqlite_version = apsw.sqlite_lib_version()
sqlite_version_info = tuple(map(int, sqlite_version.split(".")))
STRING, BINARY, NUMBER, DATETIME, ROWID = str, bytes, float, Timestamp, int

_COMMENT = r"--[^\n]*|/\*.*?(?:\*/|\Z)"
_VERB = re.compile(rf"(?:[\s;\ufeff]|{_COMMENT})*+(\w*)", re.S)
_CONTROL = re.compile(r"(?:begin(?: deferred| immediate| exclusive)?|commit|end|rollback)(?: transaction)?")
_FOREIGN_KEYS = re.compile(r"pragma foreign_keys(?: ?[=(] ?['\"]?(on|true|yes|1|off|false|no|0)['\"]? ?\)?)?")
_QUERIES = {"select", "values", "with", "explain", "pragma"}
_CHANGES = {"insert", "replace", "update", "delete", "with"}
_CALL_BYTES = 128 << 10


class CommitUnknown(OperationalError):
    """No answer came within the timeout: the write took effect once, or not at all."""


@contextmanager
def _translated(client: Client | None = None) -> Iterator[None]:
    try:
        yield
    except (TransitionFailed, QueryFailed) as error:
        if client:
            with _translated():
                sync(require_machine)(client, "sqlite")
        raise OperationalError(str(error)) from error
    except (TooLarge, InvalidTransition) as error:
        raise DataError(str(error)) from error
    except OutcomeUnknown as error:
        raise CommitUnknown(str(error)) from error
    except RaftplugError as error:
        raise OperationalError(str(error)) from error


def _value(value: Any) -> Any:
    if value is None or type(value) in (str, int, float, bytes):
        return value
    value = sqlite3.adapt(value, sqlite3.PrepareProtocol, value)
    if isinstance(value, str):
        return str.__str__(value)
    plain: Any
    for kinds, plain in ((int, int), (float, float), (bytes | bytearray | memoryview, bytes)):
        if isinstance(value, kinds):
            return plain(value)
    if value is not None:
        raise ProgrammingError(f"a parameter of type {type(value).__name__!r} is not supported")
    return None


def _values(parameters: Any) -> Any:
    if isinstance(parameters, Mapping):
        return {str.__str__(name): _value(value) for name, value in parameters.items()}
    if not hasattr(parameters, "__getitem__"):
        raise ProgrammingError("parameters must be a sequence or a mapping")
    return [_value(parameters[index]) for index in range(len(parameters))]


@lru_cache(256)
def _described(description: tuple[tuple[Any, ...], ...]) -> sqlite3.Cursor:
    """A cursor of `sqlite3` with these columns: `Row` takes its names from no other kind."""
    names = (column[0].replace('"', '""') for column in description)
    with closing(sqlite3.connect(":memory:")) as db:
        return db.execute("SELECT " + ", ".join(f'0 AS "{name}"' for name in names) + " WHERE 0")


def _makes_rows(factory: object) -> bool:
    return isinstance(factory, type) and issubclass(factory, Row)


def _verb(sql: str) -> str:
    match = _VERB.match(sql)
    return match[1].lower() if match else ""


def _client_of(url: str | list[str] | Client | Node, group: str, options: dict[str, Any]) -> Client:
    if isinstance(url, Node):
        return Client(**{**url.client_options(), "group": group, **options})
    return url if isinstance(url, Client) else Client(url, group, **options)


class Connection:
    """A connection to a group with the machine `sqlite`, for one thread at a time.

    Args:
        url: the cluster's URL, a `Client` to share, or a running `Node`.
        group: ignored with a `Client`.
        autocommit: each statement outside BEGIN … COMMIT stands alone.
        serializable: if False, a transaction begins at its first write, and earlier reads wait for nobody.
        foreign_keys: whether to enforce foreign keys; `PRAGMA foreign_keys` sets this too.
        timeout: seconds for each request, and for the wait behind other transactions.
        steps: the limit on SQLite's virtual machine steps per statement.
        isolation_level: as in `sqlite3`, None means autocommit.
        check_same_thread: ignored; any thread may use the connection.
        options: passed to `Client`, such as `key` and `prefix`.
    """

    Warning, Error, InterfaceError, DatabaseError, DataError = Warning, Error, InterfaceError, DatabaseError, DataError
    OperationalError, IntegrityError, InternalError = OperationalError, IntegrityError, InternalError
    ProgrammingError, NotSupportedError = ProgrammingError, NotSupportedError

    def __init__(
        self,
        url: str | list[str] | Client | Node,
        group: str = "default",
        *,
        autocommit: bool = False,
        serializable: bool = True,
        foreign_keys: bool = False,
        timeout: float = 30,
        steps: int = STEPS,
        isolation_level: str | None = "",
        check_same_thread: bool = False,
        **options: Any,
    ) -> None:
        self._owned = not isinstance(url, Client)
        with _translated():
            self._client = _client_of(url, group, options)
        self._session = Session(Database(self._client, timeout=timeout, steps=steps))
        self._session.foreign_keys = foreign_keys
        self._autocommit, self._closed = autocommit or isolation_level is None, False
        self.serializable, self.total_changes = serializable, 0
        self.row_factory: Callable[[Any, tuple[Any, ...]], Any] | None = None

    @property
    def autocommit(self) -> bool:
        """Setting it to True commits the open transaction."""
        return self._autocommit

    @autocommit.setter
    def autocommit(self, value: bool) -> None:
        if value:
            self.commit()
        self._autocommit = value

    @property
    def isolation_level(self) -> str | None:
        """As in `sqlite3`, None means autocommit."""
        return None if self._autocommit else ""

    @isolation_level.setter
    def isolation_level(self, value: str | None) -> None:
        self.autocommit = value is None

    @property
    def in_transaction(self) -> bool:
        return self._session.is_open

    def _check(self) -> None:
        if self._closed:
            raise ProgrammingError("Cannot operate on a closed database.")

    def _run(self, verb: str, sql: str, parameters: Any) -> Result:
        session = self._session
        if verb in ("begin", "commit", "end", "rollback", "pragma"):
            text = " ".join(re.sub(_COMMENT, " ", sql, flags=re.S).lower().split()).strip("; \ufeff")
            if _CONTROL.fullmatch(text):
                if verb == "begin":
                    session.begin("immediate" in text or "exclusive" in text, explicit=True)
                else:
                    session.end(verb != "rollback")
                return {}
            if match := _FOREIGN_KEYS.fullmatch(text):
                if not match[1]:
                    return {"columns": ["foreign_keys"], "rows": [[int(session.foreign_keys)]]}
                session.set_foreign_keys(match[1] in ("on", "true", "yes", "1"))
                return {}
            if name := tuning(text):
                return {"columns": [name], "rows": [["wal"]]} if name == "journal_mode" else {}
        if verb in _QUERIES:
            if self.serializable and not self._autocommit and not session.is_open:
                session.begin()
            result = session.query(sql, parameters)
            if result.get("error") != "NotReadOnly":
                return checked(result)
        return self._write([(sql, parameters)])[0]

    def _write(self, statements: list[Any]) -> list[Result]:
        if not self._autocommit and not self._session.is_open:
            self._session.begin()
        results = [checked(result) for result in self._session.execute(statements)]
        self.total_changes += sum(result["changes"] for result in results)
        return results

    def commit(self) -> None:
        self._check()
        with _translated():
            self._session.end(True)

    def rollback(self) -> None:
        self._check()
        self._session.end(False)

    def cursor(self) -> "Cursor":
        self._check()
        return Cursor(self)

    def execute(self, sql: str, parameters: Any = ()) -> "Cursor":
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, rows: Iterable[Any]) -> "Cursor":
        return self.cursor().executemany(sql, rows)

    def executescript(self, script: str) -> "Cursor":
        return self.cursor().executescript(script)

    def close(self) -> None:
        """Roll back the open transaction, and close the connection."""
        if not self._closed:
            self.rollback()
            self._closed = True
            if self._owned:
                self._client.close()

    def __enter__(self) -> Self:
        self._check()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        """Commit, or roll back after an exception.  The connection stays open."""
        (self.commit if kind is None else self.rollback)()


connect = Connection


class Cursor:
    def __init__(self, connection: Connection) -> None:
        self.connection, self.arraysize, self.rowcount = connection, 1, -1
        self.row_factory = connection.row_factory
        self.description: tuple[tuple[Any, ...], ...] | None = None
        self.lastrowid: int | None = None
        self._page: Result = {}
        self._rows: deque[Any] = deque()
        self._closed = False

    @property
    def _database(self) -> Database:
        return self.connection._session.database

    def _check(self) -> None:
        self.connection._check()
        if self._closed:
            raise ProgrammingError("Cannot operate on a closed cursor.")

    def _clear(self) -> None:
        if "cursor" in self._page:
            self._database.discard(self._page)
        self._page = {}
        self._rows.clear()

    def _start(self, sql: str) -> str:
        self._check()
        self._clear()
        self.description, self.rowcount = None, -1
        if "\0" in sql:
            raise ProgrammingError("the statement contains a null character")
        if ";" in sql and sum(not _is_blank(each.sql) for each in split(sql)) > 1:
            raise ProgrammingError("You can only execute one statement at a time.")
        return _verb(sql)

    def execute(self, sql: str, parameters: Any = ()) -> Self:
        verb, connection = self._start(sql), self.connection
        if _is_blank(sql):
            return self
        with _translated(connection._client):
            result = self._page = connection._run(verb, str(sql), _values(parameters))
        self._rows.extend(result.get("rows", ()))
        self.description = tuple((name, *[None] * 6) for name in result.get("columns", ())) or None
        if verb in _CHANGES and not result["readonly"]:
            self.rowcount = result["changes"]
        self.lastrowid = self._database.last[0]
        return self

    def executemany(self, sql: str, rows: Iterable[Any]) -> Self:
        """Send the rows in groups.  An error undoes its whole group."""
        if self._start(sql) not in _CHANGES:
            raise ProgrammingError("executemany() can only execute DML statements.")
        group: list[Any] = []
        size, before = 0, self.connection.total_changes
        with _translated(self.connection._client):
            for row in rows:
                statement = [str(sql), _values(row)]
                size += (more := size_of(statement))
                if group and size > _CALL_BYTES:
                    self.connection._write(group)
                    group, size = [], more
                group.append(statement)
            if group:
                self.connection._write(group)
        self.rowcount = self.connection.total_changes - before
        return self

    def executescript(self, script: str) -> Self:
        """Commit, then run the statements in autocommit mode."""
        self._check()
        if "\0" in script:
            raise ValueError("the script contains a null character")
        before, self.connection.autocommit = self.connection.autocommit, True
        try:
            for statement in split(script):
                self.execute(statement.sql)
        finally:
            self.connection._autocommit = before
        return self

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        self._check()
        if not self._rows:
            if "cursor" not in self._page:
                raise StopIteration
            with _translated():
                self._page = self._database.fetch(self._page)
            self._rows.extend(self._page["rows"])
        row = tuple(self._rows.popleft())
        if self.row_factory is None:
            return row
        return self.row_factory(_described(self.description) if _makes_rows(self.row_factory) else self, row)

    def fetchone(self) -> Any:
        return next(self, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        return list(islice(self, self.arraysize if size is None else size))

    def fetchall(self) -> list[Any]:
        return list(self)

    def setinputsizes(self, sizes: object) -> None:
        """Does nothing, as the standard allows."""

    def setoutputsize(self, size: object, column: object = None) -> None:
        """Does nothing, as the standard allows."""

    def close(self) -> None:
        self._clear()
        self._closed = True


def _is_blank(sql: str) -> bool:
    match = _VERB.fullmatch(sql)
    return match is not None and not match[1]
