"""The one SQLite connection of a replica that writes, and its open transaction.

A *call* is the list of statements in one log entry.  It must have the same results on every replica, whether that has
run for days or has just loaded a snapshot.  There are three ways to run one:

* `alone` defines what a call outside a transaction means: an SQLite transaction of its own, with freshly prepared
  statements.
* `together` is an optimization of that.  It shares one commit and cached statements among several calls, and gives up
  wherever that could show in a result.
* `inside` runs a call in a client's transaction, which stays open across entries.  SQLite cannot save an open
  transaction, so its calls are recorded in a *journal*, from which `replay` rebuilds it.

Whenever the connection's past could matter, the writer opens a new one, and runs the call again there.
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
_SHARED_STEPS = 1_000_000  # A call that needs more runs alone, so that giving up wastes little.
_MAX_PAGE_COUNT = 2**32 - 2  # SQLite's own limit.
_CONCLUSIVE_MEMORY_FAILURES = 2
_SETTINGS = ("synchronous=OFF", "journal_mode=WAL", "cache_size=-16000", "journal_size_limit=67108864")
"""The file needs no sync: Raft's log and snapshot are the durable copy, and it is rebuilt at each start."""


class Call(NamedTuple):
    """The statements of one log entry, with all else that their results depend on.  A journal has this order of fields.

    Attributes:
        statements: each is [sql, parameters].
        atomic: whether all take effect or none.
        foreign_keys: whether they are enforced.
        steps: the most steps of SQLite's virtual machine that the call may take.
        last: the client's last_insert_rowid() and changes().
        wall_us: the time that the statements see.
        quota: the most bytes of the database; 0 for no limit.
        seed: returns the seed of their random numbers.
        revision: of the machine's rules: see engine.py.
        keys: for each statement, whether foreign keys are enforced; if empty, the transaction's first call decides.
        more: further parameters for the only statement, as in `executemany`.
        long_patterns: whether it has turned out to need the LIKE and GLOB of likes.py.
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
        """Return its record in a journal.  Snapshots hold that, so it has no field that its revision cannot read."""
        fields = [*self[:_SEED_FIELD], self.seed()]
        if self.revision > 1:
            fields += self.revision, self.keys, self.more
            if self.long_patterns:
                fields.append(self.long_patterns)
        return bytes(msgpack.packb(fields))


_SEED_FIELD = Call._fields.index("seed")


class Writer:
    """Runs calls on a database file.

    Args:
        path: the file.
        digest: the checksum of the changes that it has had.
        revision: of the machine's rules, until a call has another.
        before_change: called with the file's path before its committed state changes.
        installed: the functions of plugins.
        used_parts: see `Engine`.

    Attributes:
        engine: the present connection.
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
        self.path = path
        self.digest = digest
        self.journal: Spool | None = None
        self._before_change = before_change
        self._installed = installed
        self._used_parts = set() if used_parts is None else used_parts
        self._open(revision)

    # -- the connection --------------------------------------------------------------------------------------------

    def _open(self, revision: int) -> None:
        engine = self.engine = Engine(self.path, revision, installed=self._installed)
        engine.used_parts = self._used_parts
        for setting in _SETTINGS:
            engine.control(f"PRAGMA {setting}")
        engine.study_schema()
        self._page_bytes: int = engine.control("PRAGMA page_size")
        self._commits_move_pages = engine.control("PRAGMA auto_vacuum")
        self._may_defer = engine.control("SELECT count(*) FROM sqlite_schema WHERE sql LIKE '%deferred%'")
        self._foreign_keys = False
        self._quota = -1  # Not set on this connection yet.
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
        self._installed = installed
        self.journal = None
        self._reopen(revision)

    def _measure(self) -> None:
        control = self.engine.control
        self.size: int = (control("PRAGMA page_count") - control("PRAGMA freelist_count")) * self._page_bytes

    def _enforce(self, foreign_keys: bool) -> None:
        """Turn the checks of foreign keys on or off.  Unlike the pragma, this works within a transaction."""
        if foreign_keys != self._foreign_keys:
            self._foreign_keys = foreign_keys
            self.engine.db.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, int(foreign_keys))

    def _begin(self, call: Call) -> None:
        """Begin an SQLite transaction with the settings of a call."""
        if call.revision != self.engine.revision:
            self._reopen(call.revision)
        engine = self.engine
        self._enforce(call.foreign_keys)
        if call.quota != self._quota or self._commits_move_pages:
            self._quota = call.quota
            pages, rest = divmod(call.quota, self._page_bytes)
            if rest:
                pages += 1
            engine.control(f"PRAGMA max_page_count={pages or _MAX_PAGE_COUNT}")
        engine.digest = self.digest
        engine.control("BEGIN")

    def end(self, commit: bool) -> Result:
        """End the transaction, if there is one.  Returns the error of its commit, such as a deferred constraint's."""
        result = self._end(commit)
        self._is_fresh = False
        return result

    def _end(self, commit: bool) -> Result:
        engine = self.engine
        result: Result = {}
        self.journal = None
        if commit and engine.db.in_transaction:
            has_written = engine.db.txn_state() == apsw.SQLITE_TXN_WRITE
            if has_written:
                self._before_change(self.path)
            try:
                engine.control("COMMIT")
                self.digest = engine.digest
            except apsw.NoMemError:
                raise
            except apsw.Error as error:
                result = engine.result_of(error)
            engine.rollback()  # A failed COMMIT may leave the transaction open.
            if has_written:
                self._measure()
        engine.rollback()
        if engine.altered:  # Plan from the stored schema and statistics, as a replica does after a restart.
            self._reopen()
        return result

    # -- calls outside a transaction -------------------------------------------------------------------------------

    def together(self, calls: list[Call]) -> list[Any] | None:
        """Run calls with equal settings in one SQLite transaction, and return the results of each.

        Unless all are short changes of rows that succeed, change nothing and return None.  Each must then run `alone`.
        """
        # Replicas batch entries differently, so it must not matter where the commits are.  But a commit runs
        # auto_vacuum, makes virtual tables write what they have buffered, and checks deferred foreign keys.
        if self._commits_move_pages or self.engine.virtual or (self._may_defer and calls[0].foreign_keys):
            return None
        if any(call.keys or call.more for call in calls):
            return None
        characters = 2 * self.engine.weight
        if characters > stacks.SAFE_CHARACTERS and not stacks.fits(characters):
            return stacks.call(characters, partial(self.together, calls))  # One thread with a deep stack for all.
        self._begin(calls[0])
        engine = self.engine
        mode = Mode.ROWS
        outcomes = []
        for call in calls:
            # A cached statement's count of steps is off by up to one stride.  Near its limit, a call must run alone.
            safe_steps = call.steps - 2 * STRIDE * len(call.statements)
            engine.allow(min(safe_steps, _SHARED_STEPS), call.wall_us, call.seed)
            engine.resume(call.last)
            results = []
            for sql, parameters in call.statements:
                result = engine.run(sql, parameters, mode)
                if "error" in result or engine.steps < 0:
                    self.end(commit=False)
                    return None
                results.append(result)
            outcomes.append(results)
        commit_error = self.end(commit=True)
        return None if commit_error else outcomes

    def alone(self, call: Call) -> list[Result]:
        """Run and commit a call, and return a result for each statement.  Unless it is atomic, each commits singly."""
        results: list[Result] = []
        last = call.last
        count = len(call.statements)
        if self.engine.virtual and not call.atomic and count > 1:
            self._reopen()  # What is committed cannot be tried again: see `_settled`.
        self.engine.allow(call.steps, call.wall_us, call.seed)
        for start in [0] if call.atomic else range(count):
            part = slice(start, None if call.atomic else start + 1)
            piece = call._replace(statements=call.statements[part], keys=call.keys[part], last=last)
            if call.revision > 1 and len(piece.statements) == 1 and is_vacuum(piece.statements[0][0]):
                results.append(self._vacuum(piece))
                continue
            results += self._run_uncommitted(piece)
            commit_error = self._end(commit=bool(results) and "error" not in results[-1])
            if commit_error:
                rowid, _ = last_after(results[-len(piece.statements) :], last)
                results[-1] = commit_error | {"last": [rowid, 0]} if call.revision > 1 else commit_error
            last = last_after(results[-1:], last)
        self._is_fresh = False
        return results

    def _run_uncommitted(self, call: Call) -> list[Result]:
        """Run statements in a new transaction.  If SQLite refuses a LIKE pattern as too long, begin again."""
        budget = self.engine.budget()  # Every attempt begins with the same.
        attempt = partial(self._attempt, call, budget)
        results = self._settled(attempt(), attempt)
        if self.engine.needs_long_patterns(results):
            self._reopen()
            attempt = partial(self._attempt, call._replace(long_patterns=True), budget)
            results = self._settled(attempt(), attempt)
        return results

    def _attempt(self, call: Call, budget: Budget) -> list[Result]:
        self._begin(call)
        self.engine.allow(*budget)
        self.engine.resume(call.last)
        return self._run(call, Mode.SCHEMA, stop_at_error=True)

    def _settled(self, results: list[Result], again: Callable[[], list[Result]]) -> list[Result]:
        """Return the results that every replica has.  If these may depend on this process, call `again` instead.

        There are two such cases, and each is repeated on a new connection.  SQLite's memory limit is for the whole
        process, so a lack of memory counts only if it recurs while other connections need little.  And a virtual table
        caches statements, which changes the count of steps a little: that matters if the call was near its limit.
        """
        own_failures = 0  # Lacks of memory for which no other connection is to blame.
        while self.engine.starved or (self.engine.is_near_limit() and not self._is_fresh):
            has_starved = self.engine.starved
            self._reopen()
            if has_starved:
                if memory.is_calm():
                    own_failures += 1
                memory.await_calm()
                if own_failures == _CONCLUSIVE_MEMORY_FAILURES:
                    self.engine.steps = 0  # How many it took depends on the process.
                    break
            results = again()
        return results

    def _vacuum(self, call: Call) -> Result:
        """Go on with a compact copy, so that the space is freed although readers still have the old file."""
        old = self.engine
        old.digest = self.digest
        path = new_path(self.path.parent)
        stacks.call(old.weight, lambda: old.db.execute("VACUUM INTO ?", (str(path),), can_cache=False).fetchall())
        self._before_change(self.path)
        self.path = path
        self._reopen(call.revision)
        remove(old.path)
        return nothing() | {"readonly": False, "changes": 0, "rowid": call.last[0], "last": list(call.last)}

    # -- calls in a transaction ------------------------------------------------------------------------------------

    def inside(self, call: Call) -> list[Result]:
        """Run a call in the transaction, and begin that if necessary.  `journal` is None if an error has ended it."""
        is_first = self.journal is None
        journal = self.journal or Spool(self.path.parent)
        self.journal = journal
        earlier_bytes = journal.size
        journal.append(call.packed())
        if journal.size > MAX_JOURNAL_BYTES:
            self.end(commit=False)
            return [failure("TooBigError", f"the transaction's statements exceed {MAX_JOURNAL_BYTES} bytes")]
        results = self._settled(self._continue(call, is_first), partial(self._replayed, journal))
        if self.engine.needs_long_patterns(results):  # At most once in a transaction.
            # A journal can only grow.  So copy the earlier calls, and record this one anew.
            amended = Spool(self.path.parent)
            for piece in journal.pieces():
                amended.append(piece[: earlier_bytes - amended.size])
            amended.append(call._replace(long_patterns=True).packed())
            results = self.replay(amended)
        if not self.engine.db.in_transaction:
            self.end(commit=False)
        return results

    def _continue(self, call: Call, is_first: bool) -> list[Result]:
        """Run one call of a transaction.  A savepoint makes it atomic, unless it is a single statement anyway."""
        if is_first:
            self._begin(call)
            self.engine.resume(call.last)
        engine = self.engine
        engine.allow(call.steps, call.wall_us, call.seed)
        has_savepoint = call.atomic and (len(call.statements) > 1 or bool(call.more))
        if has_savepoint:
            engine.control("SAVEPOINT call")
        mode = Mode.SCHEMA if has_savepoint else Mode.SAVEPOINTS  # The user's savepoints could release ours.
        results = self._run(call, mode, stop_at_error=call.atomic)
        if has_savepoint and engine.db.in_transaction:
            if "error" in results[-1]:
                engine.control("ROLLBACK TO call")
            engine.control("RELEASE call")
        return results

    def _run(self, call: Call, mode: Mode, *, stop_at_error: bool) -> list[Result]:
        """Run the statements of a call.  An error that ends the transaction stops them in any case."""
        if call.long_patterns:
            self.engine.allow_long_patterns()
        results = []
        for position, (sql, parameters) in enumerate(call.statements):
            if call.keys:
                self._enforce(call.keys[position])
            self.engine.load_schema()
            results.append(self.engine.run(sql, parameters, mode, more=call.more))
            if "error" in results[-1] and (stop_at_error or not self.engine.db.in_transaction):
                break
        return results

    def _replayed(self, journal: Spool) -> list[Result]:
        """Run a journal's calls on a new connection.  Returns the results of the last one."""
        results: list[Result] = []
        for position, fields in enumerate(unpacked(journal.pieces())):
            fields[_SEED_FIELD] = partial(bytes, fields[_SEED_FIELD])  # A function that returns the recorded seed.
            results = self._continue(Call(*fields), is_first=position == 0)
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
        """Let a query use the open transaction.  Return its result, and whether the transaction is intact.

        A query runs on one replica only.  If it has ended the transaction or changed the connection, the caller must
        `replay` the journal before the next call.
        """
        engine = self.engine
        self._is_fresh = False
        before = engine.digest, len(engine.functions.replaced), engine.has_long_patterns
        result = read(engine)
        after = engine.digest, len(engine.functions.replaced), engine.has_long_patterns
        return result, engine.db.in_transaction and before == after

    def close(self) -> None:
        """Close the connection, and remove the file.  A checkpoint of its write-ahead log would be wasted."""
        self.engine.db.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        self.engine.close()
        remove(self.path)
