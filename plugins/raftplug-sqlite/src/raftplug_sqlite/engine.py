"""An SQLite connection for users' statements: bounded, confined to its file, with given time and randomness."""

import enum
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from hashlib import shake_128
from pathlib import Path
from typing import Any
from zlib import crc32

import apsw
import msgpack

from raftplug.errors import LocalFailure
from raftplug_sqlite.files import Host

Result = dict[str, Any]
Collect = Callable[[Iterable[Any], Result], None]

MAX_ROW_BYTES = 2 << 20
MAX_RESULT_BYTES = 4 << 20
MAX_ROWID = 2**63 - 1
MAX_STEPS = 2_000_000_000
STRIDE = 1000
"""Steps between two calls of the progress handler."""
_MAX_RESULT_ROW_BYTES = 64 << 20  # In memory, before its size can be checked.
_PREPARE_STEPS = 1_000_000
_MAX_ARGUMENTS = 127
_STATEMENT_ERRORS = (
    apsw.SQLError,
    apsw.ConstraintError,
    apsw.MismatchError,
    apsw.TooBigError,
    apsw.AuthError,
    apsw.InterruptError,
    apsw.FullError,
    apsw.LockedError,
    apsw.AbortError,
    apsw.RangeError,
    apsw.BindingsError,
    ValueError,
    TypeError,
    KeyError,
    OverflowError,
)
_READS = {apsw.SQLITE_SELECT, apsw.SQLITE_READ, apsw.SQLITE_FUNCTION, apsw.SQLITE_RECURSIVE}
_WRITES = {apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE}
_REFUSED = {
    apsw.SQLITE_ATTACH: "ATTACH",
    apsw.SQLITE_DETACH: "DETACH",
    apsw.SQLITE_TRANSACTION: "BEGIN, COMMIT or ROLLBACK as a statement",
    apsw.SQLITE_CREATE_VTABLE: "a virtual table",
}
_LOCAL_FUNCTIONS = {
    "load_extension": (1, 2),
    "fts3_tokenizer": (1, 2),
    "fts5_locale": (2,),  # Its result begins with random bytes of the connection.
    "total_changes": (0,),
    "sqlite_log": (2,),
    "sqlite_compileoption_get": (1,),
    "sqlite_compileoption_used": (1,),
    "rtreecheck": (-1,),
}
_FIRST_MODIFIER = {"date": 1, "time": 1, "datetime": 1, "julianday": 1, "unixepoch": 1, "strftime": 2}
_LISTS = {
    "table_info",
    "table_xinfo",
    "table_list",
    "index_list",
    "index_info",
    "index_xinfo",
    "foreign_key_list",
    "foreign_key_check",
    "integrity_check",
    "quick_check",
}
_WRITABLE = {"user_version", "application_id", "defer_foreign_keys"}
_READABLE = {*_WRITABLE, "foreign_keys", "page_size", "page_count", "freelist_count", "encoding", "read_uncommitted"}


class Mode(enum.Enum):
    """What a statement may do."""

    OWN = enum.auto()
    READ = enum.auto()
    ROWS = enum.auto()
    """Read and change rows.  Only these statements of users are cached."""
    SCHEMA = enum.auto()
    SAVEPOINTS = enum.auto()


_OWN, _READ, _ROWS = Mode.OWN, Mode.READ, Mode.ROWS


class NotReadOnly(ValueError):
    def __init__(self) -> None:
        super().__init__("attempt to change the database in a query")


class Refused(ValueError):
    """The statement was not started."""


def failure(kind: str, message: str) -> Result:
    return {"error": kind, "message": message[:1000]}


def last_after(results: list[Result], last: Sequence[int]) -> Sequence[int]:
    """last_insert_rowid() and changes() after some statements, from their values before."""
    for result in reversed(results):
        if "error" not in result and not result["readonly"]:
            return [result["rowid"], result["changes"]]
    return last


def _copies(description: Iterable[Sequence[Any]]) -> int:
    """How many times `MAX_ROW_BYTES` a row of a result can take: the columns of one stored row share that size."""
    origins = Counter(tuple(column[3:5]) for column in description)
    computed = origins.pop((None, None), 0)
    return computed + sum({table: count for (table, _), count in reversed(origins.most_common())}.values())


def _renumbered(name: str, repeats: dict[str, int]) -> str:
    """A column's name without chance: SQLite calls the equal columns of a subquery a:1 to a:4, and then a:RANDOM.

    `repeats` has the last number of each name that has reached 4 in the earlier columns.
    """
    stem, _, number = name.rpartition(":")
    if number == "4":
        repeats[stem.lower()] = 4
    elif stem.lower() in repeats and len(number) > 3 and number.isdecimal():
        repeats[stem.lower()] += 1
        return f"{stem}:{repeats[stem.lower()]}"
    return name


def _unsupported(what: str, *_: Any) -> Any:
    raise Refused(f"{what} is not supported in a replicated database")


class Engine:
    """Attributes:
    steps, room: what the following statements may still spend, and return in bytes.
    seed: gives the entropy of the following statements, if they ask for any.
    digest: a running checksum of the changed rows.
    altered: whether a statement may have changed the schema, statistics or settings that the connection caches.
    """

    def __init__(self, path: Path, flags: int = apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE) -> None:
        self.path, self.host = path, Host()
        self.steps = self.room = self.digest = self._changes = self._draws = self._preparing = 0
        self.seed: Callable[[], bytes] = bytes
        self.altered = self._exhausted = False
        self._entropy = b""
        self.given_up: Callable[[], bool] = bool
        self._mode = _OWN
        self._result: Result = {}
        self._pack = msgpack.Packer().pack
        self._builtins = apsw.Connection(":memory:", vfs=self.host.name)
        db = self.db = apsw.Connection(str(path), flags, self.host.name)
        db.set_busy_timeout(10_000)
        db.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
        db.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)  # No plan depends on the parameters of an earlier run.
        db.drop_modules(["json_each", "json_tree"])
        self._limit_values(MAX_ROW_BYTES)
        db.limit(apsw.SQLITE_LIMIT_LIKE_PATTERN_LENGTH, 1000)
        db.limit(apsw.SQLITE_LIMIT_FUNCTION_ARG, _MAX_ARGUMENTS)
        db.limit(apsw.SQLITE_LIMIT_VDBE_OP, 1_000_000)
        self._replace_functions()
        db.preupdate_hook(self._changed)
        db.authorizer = self._authorize
        db.set_progress_handler(self._progress, STRIDE)
        self._cursor = db.cursor()
        self._cursor.exec_trace = self._prepared

    def _replace_functions(self) -> None:
        define: Any = self.db.create_scalar_function
        define("random", lambda: max(int.from_bytes(self._random(8), signed=True), -MAX_ROWID), 0)
        define("randomblob", self._random, 1)
        define("changes", lambda: self._changes, 0)
        for name, counts in _LOCAL_FUNCTIONS.items():
            for count in counts:
                define(name, partial(_unsupported, f"{name}()"), count)
        # Not declared deterministic: unlike the built-ins, these could not keep 'now' out of an index.
        for name, first in _FIRST_MODIFIER.items():
            for count in range(first + 1, _MAX_ARGUMENTS + 1):
                define(name, partial(self._modified_time, name), count)

    def _modified_time(self, name: str, *arguments: Any) -> Any:
        for each in arguments[_FIRST_MODIFIER[name] :]:
            text = each.decode("latin-1") if isinstance(each, bytes) else str(each)
            if text.lower().startswith(("localtime", "utc")):
                _unsupported("the node's time zone ('localtime', 'utc')")
        self.steps -= 100
        return self._builtins.execute(f"SELECT {name}({','.join('?' * len(arguments))})", arguments).get

    def _random(self, size: Any) -> bytes:
        if type(size) is not int:
            size = self._builtins.execute("SELECT CAST(? AS INTEGER)", (size,)).get or 1
        if size > self._value_bytes:
            raise apsw.TooBigError("string or blob too big")
        if not self._draws:
            self._entropy = self.seed()
        size = max(size, 1)
        self._draws += 1
        self.steps -= size // 8
        return shake_128(self._entropy + self._draws.to_bytes(8)).digest(size)

    def _changed(self, change: Any) -> None:
        rowid = change.rowid_new
        if rowid == MAX_ROWID:  # SQLite would pick the following ones at random.
            self._exhausted = True
        try:
            row = change.new or change.old
        except (UnicodeDecodeError, apsw.RangeError):
            row = None
        self.digest = crc32(self._pack((change.table_name, rowid, row)), self.digest)

    def _authorize(self, action: int, first: Any, second: Any, database: Any, trigger: Any) -> int:
        mode = self._mode
        if mode is _OWN or action in _READS:
            return apsw.SQLITE_OK
        if action in _REFUSED:
            _unsupported(_REFUSED[action])
        if action == apsw.SQLITE_INSERT and database == "temp":
            _unsupported("a temporary table, view or trigger")
        if action in _WRITES and (mode is _READ or not first.startswith("sqlite_")):
            return apsw.SQLITE_OK  # `_prepared` refuses a write in a query, but not its EXPLAIN.
        if action == apsw.SQLITE_PRAGMA:
            name = first.lower()
            if name in _LISTS or (second is None and name in _READABLE):
                if mode is not _ROWS:
                    return apsw.SQLITE_OK
            elif name not in _WRITABLE:
                _unsupported(f"this form of PRAGMA {name}")
        if mode is _READ or mode is _ROWS:
            raise NotReadOnly
        if action != apsw.SQLITE_SAVEPOINT:
            self.altered = True
        elif mode is not Mode.SAVEPOINTS:
            raise Refused("a savepoint needs an open transaction, and a call of its own")
        return apsw.SQLITE_OK

    def _progress(self) -> bool:
        if self._mode is _OWN:
            return False
        if not self._result:  # Counted apart, since a cached statement is not prepared.
            self._preparing += STRIDE
            return self._preparing > _PREPARE_STEPS
        self.steps -= STRIDE
        return self.steps < 0 or self.given_up()

    def _prepared(self, cursor: apsw.Cursor, sql: str, parameters: Any) -> bool:
        if cursor.has_vdbe:
            if self._result:
                raise ValueError("only one statement can be executed at a time")
            readonly = cursor.is_readonly
            if cursor.is_explain:
                if self._mode is not _READ:
                    raise Refused("EXPLAIN must be sent as a query")
            elif self._mode is _READ and not readonly:
                raise NotReadOnly
            columns, types = [], []
            repeats: dict[str, int] = {}
            for name, declared in cursor.get_description():
                if ":" in name and self._mode is not _READ:
                    name = _renumbered(name, repeats)
                columns.append(name)
                types.append(declared)
                self.room -= len(self._pack((name, declared)))
            if self.room < 0:
                raise Refused(f"the results exceed {MAX_RESULT_BYTES} bytes")
            if len(columns) * MAX_ROW_BYTES > _MAX_RESULT_ROW_BYTES:
                self._limit_values(_MAX_RESULT_ROW_BYTES // _copies(cursor.description_full))
            self._result = {"columns": columns, "types": types, "rows": [], "readonly": readonly}
        return True

    def _limit_values(self, size: int) -> None:
        self._value_bytes = min(size, MAX_ROW_BYTES)
        self.db.limit(apsw.SQLITE_LIMIT_LENGTH, self._value_bytes)

    def control(self, sql: str) -> Any:
        """Run a statement of our own.  The comment keeps users' statements from finding it in the cache."""
        return self.db.execute(f"/*{self.host.name}*/{sql}").get

    def load_schema(self) -> None:
        """Keeps the steps of reading the schema out of the next statement's count."""
        self.control("SELECT 1 FROM sqlite_schema LIMIT 1")

    def resume(self, last: Sequence[int]) -> None:
        """Give last_insert_rowid() and changes() the caller's values, in place of what others left."""
        rowid, self._changes = last
        self.db.set_last_insert_rowid(rowid)

    def allow(self, steps: int, wall_us: int, seed: Callable[[], bytes]) -> None:
        """Begin a call of one or more statements."""
        self.steps, self.room, self.host.wall_us = steps, MAX_RESULT_BYTES, wall_us
        self.seed, self._draws = seed, 0

    def take_over(self, other: "Engine") -> None:
        """Continue the call of another connection, and close that."""
        self.allow(other.steps, other.host.wall_us, other.seed)
        self.room, self._draws, self._entropy = other.room, other._draws, other._entropy
        other.close()

    def rollback(self) -> None:
        if self.db.in_transaction:
            self.control("ROLLBACK")

    def run(self, sql: str, parameters: Any, mode: Mode, collect: Collect | None = None) -> Result:
        """Run a user's statement in the open transaction, which an error may end."""
        db = self.db
        before, self._result, self._preparing, self._mode = db.total_changes(), {}, 0, mode
        try:
            rows = self._cursor.execute(sql, parameters, can_cache=mode is _ROWS)
            result = self._result or {"columns": [], "types": [], "rows": [], "readonly": True}
            if result["columns"]:
                (collect or self._collect)(rows, result)
            if self._exhausted:
                raise OverflowError
        except (apsw.Error, *_STATEMENT_ERRORS) as error:
            return self._failed(error, mode)
        finally:
            self._mode = _OWN
            if self._value_bytes != MAX_ROW_BYTES:
                self._limit_values(MAX_ROW_BYTES)
        result["changes"] = changes = db.changes() if db.total_changes() != before else 0
        result["rowid"] = db.last_insert_rowid()
        if not result["readonly"] and mode is not _READ:
            self._changes = changes
        return result

    def _collect(self, rows: Iterable[Any], result: Result) -> None:
        for row in rows:
            self.room -= len(self._pack(row))
            if self.room < 0:
                raise ValueError(f"the results exceed {MAX_RESULT_BYTES} bytes: read large ones with a query")
            result["rows"].append(list(row))

    def _failed(self, error: BaseException, mode: Mode) -> Result:
        self._mode = _OWN
        self._cursor.close(True)
        self._cursor = self.db.cursor()
        self._cursor.exec_trace = self._prepared
        if not isinstance(error, _STATEMENT_ERRORS):
            raise LocalFailure(f"SQLite failed on {self.path}: {error}") from error
        if self._exhausted:
            self._exhausted, self.steps, self.room, self._draws = False, 0, 0, 0
            self.rollback()
            return failure("Refused", "a rowid must be below 2^63 - 1")
        if self._result and mode is not _READ and not isinstance(error, apsw.Error):
            self.rollback()  # SQLite does not know of the error, and would keep what was written.
        if isinstance(error, apsw.InterruptError):
            return failure("InterruptError", "the statement exceeded its limit of steps")
        if isinstance(error, apsw.FullError):
            return failure("FullError", "database is full: it reached max_state_bytes, or a limit of SQLite")
        if isinstance(error, KeyError):
            return failure("BindingsError", f"no value was given for the parameter {error}")
        return failure(type(error).__name__, str(error))

    def close(self) -> None:
        self.db.close(True)
        self._builtins.close()
        self.host.unregister()
