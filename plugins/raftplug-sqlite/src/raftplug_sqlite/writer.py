"""The connection that writes, and its open transaction.

`alone` defines what a call outside a transaction means: its own SQLite transaction, with freshly prepared statements.
`together` shares one commit and cached statements among calls, and gives up wherever that could show in a result.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import apsw
import msgpack

from raftplug.errors import LocalFailure
from raftplug.kit.state import unpacked
from raftplug_sqlite.engine import MAX_ROWID, MAX_STEPS, STRIDE, Engine, Mode, Result, failure, last_after
from raftplug_sqlite.files import Spool, new_path, remove

MAX_JOURNAL_BYTES = 1 << 30
_SHARED_STEPS = 1_000_000


class Call(NamedTuple):
    statements: list[Any]
    atomic: bool
    foreign_keys: bool
    steps: int
    last: Sequence[int]
    wall_us: int
    quota: int
    seed: Callable[[], bytes]


class Writer:
    """Attributes:
    journal: the calls of the open transaction, which rebuild it from the committed pages; None without one.
    digest: of the committed changes.
    """

    def __init__(self, path: Path, digest: int = 0) -> None:
        self.path, self.digest = path, digest
        self.journal: Spool | None = None
        self._open()

    def _open(self) -> None:
        engine = self.engine = Engine(self.path)
        # Raft's log and snapshot are the durable copy; this file is rebuilt at each start.
        for setting in ("synchronous=OFF", "journal_mode=WAL", "cache_size=-16000", "journal_size_limit=67108864"):
            engine.control(f"PRAGMA {setting}")
        self._page_bytes: int = engine.control("PRAGMA page_size")
        self._commits_move_pages = engine.control("PRAGMA auto_vacuum")
        self._may_defer = engine.control("SELECT count(*) FROM sqlite_schema WHERE sql LIKE '%deferred%'")
        self._foreign_keys, self._quota = False, -1

    @property
    def size(self) -> int:
        """Bytes of the database at its last checkpoint.  Any thread may ask."""
        try:
            return self.path.stat().st_size
        except FileNotFoundError:
            return 0

    def _begin(self, call: Call) -> None:
        engine = self.engine
        if call.foreign_keys != self._foreign_keys:
            self._foreign_keys = call.foreign_keys
            engine.db.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, int(call.foreign_keys))
        if call.quota != self._quota or self._commits_move_pages:
            self._quota = call.quota
            engine.control(f"PRAGMA max_page_count={-(-call.quota // self._page_bytes) or 2**32 - 2}")
        engine.digest = self.digest
        engine.control("BEGIN")

    def end(self, commit: bool) -> Result:
        """End the transaction, if there is one.  Returns the error of a deferred constraint, or nothing."""
        engine, result, self.journal = self.engine, {}, None
        if commit and engine.db.in_transaction:
            try:
                engine.control("COMMIT")
                self.digest = engine.digest
            except apsw.ConstraintError as error:
                result = failure("ConstraintError", str(error))
        engine.rollback()
        if engine.altered:  # Plan from the stored schema and statistics, as a replica does after a restart.
            self._open()
            self.engine.take_over(engine)
        return result

    def together(self, calls: list[Call]) -> list[Any] | None:
        """The results of calls with equal settings; None, and no change, unless all are short changes of rows."""
        if self._commits_move_pages or (self._may_defer and calls[0].foreign_keys):
            return None
        engine, outcomes, mode = self.engine, [], Mode.ROWS
        self._begin(calls[0])
        for statements, _, _, steps, last, wall_us, _, seed in calls:
            # A cached statement's count of steps is off by up to one stride.
            engine.allow(min(steps - 2 * STRIDE * len(statements), _SHARED_STEPS), wall_us, seed)
            engine.resume(last)
            results = []
            for sql, parameters in statements:
                result = engine.run(sql, parameters, mode)
                if "error" in result or engine.steps < 0:
                    self.end(False)
                    return None
                results.append(result)
            outcomes.append(results)
        return None if self.end(True) else outcomes

    def alone(self, call: Call) -> list[Result]:
        results: list[Result] = []
        last = call.last
        self.engine.allow(call.steps, call.wall_us, call.seed)
        for statements in [call.statements] if call.atomic else [[each] for each in call.statements]:
            self._begin(call)
            self.engine.resume(last)
            results += self._run(statements, True, Mode.SCHEMA)
            if error := self.end(bool(results) and "error" not in results[-1]):
                results[-1] = error
            last = last_after(results[-1:], last)
        return results

    def inside(self, call: Call) -> list[Result]:
        """Run a call in the transaction, and begin that if necessary.  `journal` is None if an error has ended it."""
        engine = self.engine
        if self.journal is None:
            self.journal = Spool(self.path.parent)
            self._begin(call)
            engine.resume(call.last)
        self.journal.append(msgpack.packb([*call[:-1], call.seed()]))
        if self.journal.size > MAX_JOURNAL_BYTES:
            self.end(False)
            return [failure("TooBigError", f"the transaction's statements exceed {MAX_JOURNAL_BYTES} bytes")]
        engine.allow(call.steps, call.wall_us, call.seed)
        guarded = call.atomic and len(call.statements) > 1
        if guarded:
            engine.control("SAVEPOINT call")
        results = self._run(call.statements, call.atomic, Mode.SCHEMA if guarded else Mode.SAVEPOINTS)
        if not engine.db.in_transaction:
            self.end(False)
        elif guarded:
            if "error" in results[-1]:
                engine.control("ROLLBACK TO call")
            engine.control("RELEASE call")
        return results

    def _run(self, statements: list[Any], stop: bool, mode: Mode) -> list[Result]:
        results = []
        for sql, parameters in statements:
            self.engine.load_schema()
            results.append(self.engine.run(sql, parameters, mode))
            if "error" in results[-1] and (stop or not self.engine.db.in_transaction):
                break
        return results

    def replay(self, journal: Spool) -> None:
        self.end(False)
        for *fields, seed in unpacked(journal.pieces()):
            self.inside(Call._make([*fields, partial(bytes, seed)]))

    def close(self) -> None:
        self.engine.db.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        self.engine.close()
        remove(self.path)


def written(directory: Path, pieces: Iterable[bytes]) -> Path:
    path = new_path(directory)
    try:
        with path.open("wb") as file:
            for piece in pieces:
                file.write(piece)
    except BaseException:
        remove(path)
        raise
    return path


def fault_of(path: Path) -> str | None:
    """Why a user's file cannot become the database."""
    engine = Engine(path)
    try:
        engine.control("PRAGMA synchronous=OFF")
        engine.control("PRAGMA journal_mode=WAL")
        engine.control("BEGIN IMMEDIATE")
        if engine.control("PRAGMA encoding") != "UTF-8":
            return "its encoding is not UTF-8"
        for schema, name, kind, _, without_rowid, _ in engine.db.execute("PRAGMA table_list").fetchall():
            if kind == "virtual":
                return f"{name} is a virtual table"
            if schema == "main" and kind == "table" and not without_rowid:
                quoted = str(name).replace('"', '""')
                if engine.control(f'SELECT max(_rowid_) FROM "{quoted}"') == MAX_ROWID:
                    return f"{name} has the rowid 2^63 - 1"
        engine.allow(MAX_STEPS, 0, bytes)
        result = engine.run("PRAGMA integrity_check(1)", (), Mode.READ)
        verdict: str = result.get("message") or result["rows"][0][0]
        return None if verdict == "ok" else verdict
    except (apsw.Error, LocalFailure, ValueError) as error:
        cause = error.__cause__ or error
        if isinstance(cause, apsw.IOError | apsw.NoMemError | apsw.CantOpenError | apsw.BusyError):
            raise
        return str(cause)
    finally:
        engine.close()
