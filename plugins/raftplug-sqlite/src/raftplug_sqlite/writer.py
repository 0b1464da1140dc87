"""The connection that writes, and its open transaction.

`alone` defines what a call outside a transaction means: its own SQLite transaction, with freshly prepared statements.
`together` shares one commit and cached statements among calls, and gives up wherever that could show in a result.
"""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import apsw
import msgpack

from raftplug.kit.state import unpacked
from raftplug_sqlite import memory, stacks
from raftplug_sqlite.engine import STRIDE, Budget, Engine
from raftplug_sqlite.files import Spool, new_path, remove
from raftplug_sqlite.libraries import Function
from raftplug_sqlite.permissions import Mode
from raftplug_sqlite.results import Result, failure, last_after, nothing
from raftplug_sqlite.syntax import is_vacuum

MAX_JOURNAL_BYTES = 1 << 30
_SHARED_STEPS = 1_000_000


class Call(NamedTuple):
    """Attributes:
    keys: for each statement, whether foreign keys are enforced; if empty, the transaction's first call decides.
    more: further parameters for the only statement.
    long_patterns: whether it has turned out to need `likes`.
    """

    statements: list[Any]
    atomic: bool
    foreign_keys: bool
    steps: int
    last: Sequence[int]
    wall_us: int
    quota: int
    seed: Callable[[], bytes]
    revision: int = 1
    keys: Sequence[bool] = ()
    more: Sequence[Any] = ()
    long_patterns: bool = False

    def packed(self) -> bytes:
        newer = self[8 : 12 if self.long_patterns else 11] if self.revision > 1 else ()
        return bytes(msgpack.packb([*self[:7], self.seed(), *newer]))


class Writer:
    """Args:
    before_change: called with the file's path before its committed state changes.
    installed: the functions of plugins.
    used_parts: see `Engine`.

    Attributes:
    journal: the calls of the open transaction, which rebuild it from the committed pages; None without one.
    digest: of the committed changes.
    size: bytes of the committed pages that are in use.  Any thread may read it.
    """

    def __init__(
        self,
        path: Path,
        digest: int,
        revision: int,
        before_change: Callable[[Path], None],
        installed: Sequence[Function] = (),
        used_parts: set[str] | None = None,
    ) -> None:
        self._installed, self._used_parts = installed, set() if used_parts is None else used_parts
        self.path, self.digest, self._before_change = path, digest, before_change
        self.journal: Spool | None = None
        self._open(revision)

    def _open(self, revision: int) -> None:
        engine = self.engine = Engine(self.path, revision, installed=self._installed)
        engine.used_parts = self._used_parts
        # Raft's log and snapshot are the durable copy; this file is rebuilt at each start.
        for setting in ("synchronous=OFF", "journal_mode=WAL", "cache_size=-16000", "journal_size_limit=67108864"):
            engine.control(f"PRAGMA {setting}")
        engine.study_schema()
        self._page_bytes: int = engine.control("PRAGMA page_size")
        self._commits_move_pages = engine.control("PRAGMA auto_vacuum")
        self._may_defer = engine.control("SELECT count(*) FROM sqlite_schema WHERE sql LIKE '%deferred%'")
        self._foreign_keys, self._quota = False, -1
        self._is_fresh = True  # Whether the connection has run only this call, or only the journal's.
        self._measure()

    def _reopen(self, revision: int = 0) -> None:
        """Continue the call on a new connection, without the open transaction."""
        old = self.engine
        old.rollback()
        self._open(revision or old.revision)
        self.engine.allow(*old.budget())
        old.close()

    def install(self, installed: Sequence[Function], revision: int) -> None:
        """Continue with these functions of plugins, without the open transaction."""
        self._installed, self.journal = installed, None
        self._reopen(revision)

    def _measure(self) -> None:
        control = self.engine.control
        self.size: int = (control("PRAGMA page_count") - control("PRAGMA freelist_count")) * self._page_bytes

    def _enforce(self, foreign_keys: bool) -> None:
        if foreign_keys != self._foreign_keys:
            self._foreign_keys = foreign_keys
            self.engine.db.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, int(foreign_keys))

    def _begin(self, call: Call) -> None:
        if call.revision != self.engine.revision:
            self._reopen(call.revision)
        engine = self.engine
        self._enforce(call.foreign_keys)
        if call.quota != self._quota or self._commits_move_pages:
            self._quota = call.quota
            engine.control(f"PRAGMA max_page_count={-(-call.quota // self._page_bytes) or 2**32 - 2}")
        engine.digest = self.digest
        engine.control("BEGIN")

    def end(self, commit: bool) -> Result:
        """End the transaction, if there is one.  Returns the error of its commit, such as a deferred constraint's."""
        result = self._end(commit)
        self._is_fresh = False
        return result

    def _end(self, commit: bool) -> Result:
        engine, result, self.journal = self.engine, {}, None
        if commit and engine.db.in_transaction:
            if has_written := engine.db.txn_state() == apsw.SQLITE_TXN_WRITE:
                self._before_change(self.path)
            try:
                engine.control("COMMIT")
                self.digest = engine.digest
            except apsw.NoMemError:
                raise
            except apsw.Error as error:
                result = engine.result_of(error)
            engine.rollback()
            if has_written:
                self._measure()
        engine.rollback()
        if engine.altered:  # Plan from the stored schema and statistics, as a replica does after a restart.
            self._reopen()
        return result

    def together(self, calls: list[Call]) -> list[Any] | None:
        """The results of calls with equal settings; None, and no change, unless all are short changes of rows."""
        if self._commits_move_pages or self.engine.virtual or (self._may_defer and calls[0].foreign_keys):
            return None
        if any(call.keys or call.more for call in calls):
            return None
        if self.engine.weight > stacks.SAFE_CHARACTERS // 2 and not stacks.fits(size := 2 * self.engine.weight):
            return stacks.call(size, partial(self.together, calls))  # One thread for all of them.
        self._begin(calls[0])
        engine, outcomes, mode = self.engine, [], Mode.ROWS
        for statements, _, _, steps, last, wall_us, _, seed, _, _, _, _ in calls:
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
        last, count = call.last, len(call.statements)
        if self.engine.virtual and not call.atomic and count > 1:
            self._reopen()  # What is committed cannot be tried again: see `_settled`.
        self.engine.allow(call.steps, call.wall_us, call.seed)
        for start in [0] if call.atomic else range(count):
            part = slice(start, None if call.atomic else start + 1)
            piece = call._replace(statements=call.statements[part], keys=call.keys[part], last=last)
            if call.revision > 1 and len(piece.statements) == 1 and is_vacuum(piece.statements[0][0]):
                results.append(self._vacuum(piece))
                continue
            attempt = partial(self._attempt, piece, budget := self.engine.budget())
            if self.engine.needs_long_patterns(found := self._settled(attempt(), attempt)):
                self._reopen()
                attempt = partial(self._attempt, piece._replace(long_patterns=True), budget)
                found = self._settled(attempt(), attempt)
            results += found
            if error := self._end(bool(results) and "error" not in results[-1]):
                rowid = last_after(results[-len(piece.statements) :], last)[0]
                results[-1] = error | {"last": [rowid, 0]} if call.revision > 1 else error
            last = last_after(results[-1:], last)
        self._is_fresh = False
        return results

    def _attempt(self, call: Call, budget: Budget) -> list[Result]:
        self._begin(call)
        self.engine.allow(*budget)
        self.engine.resume(call.last)
        return self._run(call, True, Mode.SCHEMA)

    def _settled(self, results: list[Result], again: Callable[[], list[Result]]) -> list[Result]:
        """The results that every replica has: those that depend on this process are made again on a new connection.

        They are a lack of memory, and a close call for steps where a virtual table has cached statements.
        """
        strikes = 0
        while self.engine.starved or (self.engine.is_near_limit() and not self._is_fresh):
            has_starved = self.engine.starved
            self._reopen()
            if has_starved:
                strikes += memory.is_calm()
                memory.await_calm()
                if strikes == 2:
                    self.engine.steps = 0  # How many it took depends on the process.
                    break
            results = again()
        return results

    def _vacuum(self, call: Call) -> Result:
        """Go on with a compact copy, so that the space is freed although readers still have the old file."""
        old, self.engine.digest, path = self.engine, self.digest, new_path(self.path.parent)
        stacks.call(old.weight, lambda: old.db.execute("VACUUM INTO ?", (str(path),), can_cache=False).fetchall())
        self._before_change(self.path)
        self.path = path
        self._reopen(call.revision)
        remove(old.path)
        return nothing() | {"readonly": False, "changes": 0, "rowid": call.last[0], "last": list(call.last)}

    def inside(self, call: Call) -> list[Result]:
        """Run a call in the transaction, and begin that if necessary.  `journal` is None if an error has ended it."""
        is_first = self.journal is None
        journal = self.journal = self.journal or Spool(self.path.parent)
        earlier = journal.size
        journal.append(call.packed())
        if journal.size > MAX_JOURNAL_BYTES:
            self.end(False)
            return [failure("TooBigError", f"the transaction's statements exceed {MAX_JOURNAL_BYTES} bytes")]
        results = self._settled(self._continue(call, is_first), partial(self._replayed, journal))
        if self.engine.needs_long_patterns(results):  # At most once in a transaction.
            amended = Spool(self.path.parent)
            for piece in journal.pieces():
                amended.append(piece[: earlier - amended.size])
            amended.append(call._replace(long_patterns=True).packed())
            results = self.replay(amended)
        if not self.engine.db.in_transaction:
            self.end(False)
        return results

    def _continue(self, call: Call, is_first: bool) -> list[Result]:
        if is_first:
            self._begin(call)
            self.engine.resume(call.last)
        engine = self.engine
        engine.allow(call.steps, call.wall_us, call.seed)
        guarded = call.atomic and (len(call.statements) > 1 or bool(call.more))
        if guarded:
            engine.control("SAVEPOINT call")
        results = self._run(call, call.atomic, Mode.SCHEMA if guarded else Mode.SAVEPOINTS)
        if guarded and engine.db.in_transaction:
            if "error" in results[-1]:
                engine.control("ROLLBACK TO call")
            engine.control("RELEASE call")
        return results

    def _run(self, call: Call, stop: bool, mode: Mode) -> list[Result]:
        if call.long_patterns:
            self.engine.allow_long_patterns()
        results = []
        for place, (sql, parameters) in enumerate(call.statements):
            if call.keys:
                self._enforce(call.keys[place])
            self.engine.load_schema()
            results.append(self.engine.run(sql, parameters, mode, more=call.more))
            if "error" in results[-1] and (stop or not self.engine.db.in_transaction):
                break
        return results

    def _replayed(self, journal: Spool) -> list[Result]:
        """Run a journal's calls on a new connection.  Returns the results of the last one."""
        results: list[Result] = []
        for place, fields in enumerate(unpacked(journal.pieces())):
            fields[7] = partial(bytes, fields[7])
            results = self._continue(Call(*fields), not place)
            if self.engine.starved:
                break
        return results

    def replay(self, journal: Spool) -> list[Result]:
        """Rebuild a transaction.  Returns the results of its last call."""
        self._reopen()
        self.journal = None
        results = self._settled(self._replayed(journal), partial(self._replayed, journal))
        self.journal = journal if self.engine.db.in_transaction else None
        return results

    def lend(self, read: Callable[[Engine], Result]) -> tuple[Result, bool]:
        """Let a query use the open transaction.  Also returns whether that is still what the journal makes."""
        engine, self._is_fresh = self.engine, False
        before = engine.digest, len(engine.functions.replaced), engine.has_long_patterns
        result = read(engine)
        after = engine.digest, len(engine.functions.replaced), engine.has_long_patterns
        return result, engine.db.in_transaction and before == after

    def close(self) -> None:
        self.engine.db.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        self.engine.close()
        remove(self.path)
