"""Calls of the sqlite machine, for threads and for asyncio."""

import os
import sqlite3
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import IO, Any

from raftplug import Client, Consistency, Node
from raftplug.errors import RaftplugError, Unavailable
from raftplug.facade import Steps, coroutine, sync
from raftplug.kit.keepalive import Hold, Keepalive, clock, keepalive
from raftplug.kit.state import unpacked
from raftplug_sqlite.engine import last_after
from raftplug_sqlite.turns import LEASE_US

__all__ = ["AsyncDatabase", "Database", "TransactionEnded"]

Result = dict[str, Any]
Progress = Callable[[int], object] | None
STEPS = 100_000_000
_LEASE = LEASE_US / 1e6
_EXIT_S = 1.0


class TransactionEnded(sqlite3.OperationalError):
    """The transaction was rolled back.  Call `rollback`, and run it again."""


_ERRORS: dict[str, type[sqlite3.Error]] = {
    **dict.fromkeys(("ConstraintError", "MismatchError"), sqlite3.IntegrityError),
    **dict.fromkeys(("BindingsError", "TypeError", "ValueError"), sqlite3.ProgrammingError),
    **dict.fromkeys(("TooBigError", "OverflowError"), sqlite3.DataError),
    "NotADBError": sqlite3.DatabaseError,
    "Ended": TransactionEnded,
}


def checked(result: Result) -> Result:
    """Return a result, or raise its error as an exception of sqlite3."""
    if "error" in result:
        raise _ERRORS.get(result["error"], sqlite3.OperationalError)(result["message"])
    return result


class _Cursor(list[Any]):
    """The "cursor" of a result, with the process that reads it: a forked child must not free its parent's pages."""

    def __init__(self, fields: Iterable[Any]) -> None:
        super().__init__(fields)
        self.pid = os.getpid()


def _owned(result: Result) -> Result:
    if "cursor" in result:
        result["cursor"] = _Cursor(result["cursor"])
    return result


def _is_inherited(result: Result) -> bool:
    return isinstance(result["cursor"], _Cursor) and result["cursor"].pid != os.getpid()


def _renew(client: Client, ids: list[int], timeout: float) -> Steps[Iterable[int]]:
    expired: list[int] = yield client.propose_async({"op": "renew", "tickets": ids}, timeout)
    return expired


def _drop(client: Client, keeper: Keepalive, hold: Hold) -> None:
    """Roll back a transaction whose owner has become garbage, or whose process exits."""
    if hold.is_inherited():
        return
    keeper.remove(hold)
    with suppress(RaftplugError, TimeoutError):
        future = client.propose_async({"op": "rollback", "ticket": hold.id}, _LEASE)
        future.when_done(lambda _: client)  # Keeps it open: it may have no other owner.
        if not threading.main_thread().is_alive():
            future.exception(_EXIT_S)


def _plain(parameters: Any) -> Any:
    return parameters if isinstance(parameters, dict) else list(parameters or ())


class _Calls:
    """Args:
    target: a client, which renews a transaction's lease; or a node, where only `execute` renews it.
    group: the group's name, if `target` is a node.
    timeout: seconds for each request, and for the wait behind other transactions.
    steps: the limit on SQLite's virtual machine steps per call.

    Attributes:
    last: set to [0, 0], it carries last_insert_rowid() and changes() from call to call, as a connection does.
    foreign_keys: whether the open transaction enforces foreign keys; fixed by its first write.
    """

    def __init__(
        self, target: Client | Node, group: str | None = "default", timeout: float = 30, steps: int = STEPS
    ) -> None:
        self._target, self._group, self.timeout, self.steps = target, group, timeout, steps
        self._ticket = 0
        self._pid = 0  # Of the process that began the transaction.
        self._failed = False
        self.foreign_keys = True
        self.last: Sequence[int] = ()
        self._stop_renewing: Callable[[], object] = bool

    @property
    def in_transaction(self) -> bool:
        return bool(self._ticket)

    def _propose(self, transition: Result) -> Any:
        if isinstance(self._target, Client):
            return self._target.propose_async(transition, self.timeout)
        return self._target.propose(transition, timeout=self.timeout, group=self._group)

    def _read(self, query: Result, consistency: Consistency, at: Any = None) -> Any:
        if isinstance(self._target, Client):
            return self._target.read_async(query, self.timeout, consistency=consistency, at=at)
        return self._target.read_async(query, timeout=self.timeout, group=self._group, consistency=consistency)

    def _turn(self, **fields: Any) -> Steps[int]:
        """Take a ticket, and wait until it is the first."""
        deadline = time.monotonic() + self.timeout
        answer = checked((yield self._propose({"op": "begin", **fields})))
        ticket: int = answer["ticket"]
        ready = answer["ready"]
        where: Any = {} if isinstance(self._target, Client) else {"group": self._group}
        try:
            while not ready:
                if (left := min(deadline - time.monotonic(), _LEASE / 4)) <= 0:
                    raise sqlite3.OperationalError("database is locked")
                with suppress(Unavailable):
                    ready = yield self._target.wait_async({"op": "turn", "ticket": ticket}, timeout=left, **where)
                if not ready:
                    yield self._propose({"op": "renew", "tickets": [ticket]})
        except BaseException:
            self._abandon(ticket)
            raise
        return ticket

    def _abandon(self, ticket: int) -> None:
        with suppress(RaftplugError):
            self._propose({"op": "rollback", "ticket": ticket})

    def _begin(self, foreign_keys: bool = True, patience: float = 0) -> Steps[None]:
        """Wait for the database, and begin a transaction.

        With `patience`, it ends in favour of a waiting one if it has only queried for so many seconds.
        """
        if self._ticket:
            raise sqlite3.OperationalError("cannot start a transaction within a transaction")
        self._ticket = yield from self._turn(patience=int(patience * 1e6))
        self.foreign_keys, self._pid = foreign_keys, os.getpid()
        if isinstance(self._target, Client):
            keeper, hold = keepalive(self._target, _renew), Hold(self._ticket, _LEASE)
            keeper.add(hold, clock(self._target))
            dropped = weakref.finalize(self, _drop, self._target, keeper, hold)

            def stop_renewing() -> None:
                dropped.detach()
                keeper.remove(hold)

            self._stop_renewing = stop_renewing

    def _require_own_transaction(self) -> None:
        if self._pid != os.getpid():
            raise TransactionEnded("the transaction belongs to the process that this one was forked from: roll back")

    def _inside(self, transition: Result) -> Steps[Any]:
        self._require_own_transaction()
        if self._failed:
            raise TransactionEnded("the transaction was rolled back, since one of its requests got no answer")
        future = self._propose({**transition, "ticket": self._ticket})
        try:
            return (yield future)
        except BaseException:
            self._failed = True
            self._stop_renewing()
            self._abandon(self._ticket)
            raise

    def _leave(self) -> None:
        self._stop_renewing()
        self._ticket, self._failed = 0, False

    def abandon(self) -> None:
        """As `rollback`, without waiting."""
        if self._ticket and self._pid == os.getpid():
            self._abandon(self._ticket)
        self._leave()

    def _commit(self) -> Steps[None]:
        """Commit the transaction, if there is one.  It has ended even if this raises."""
        if self._ticket:
            try:
                checked((yield from self._inside({"op": "commit"})))
            finally:
                self._leave()

    def _rollback(self) -> Steps[None]:
        """Undo the transaction, if there is one.  During an outage, its lease does so."""
        ticket, failed = self._ticket, self._failed
        self._leave()
        if ticket and not failed and self._pid == os.getpid():
            with suppress(RaftplugError):
                yield self._propose({"op": "rollback", "ticket": ticket})

    def _execute(
        self, statements: Iterable[Any], atomic: bool = True, foreign_keys: bool = True
    ) -> Steps[list[Result]]:
        """Run (sql, parameters) pairs through the log.  If `atomic`, the first error ends and undoes the call."""
        call: Result = {
            "op": "execute",
            "statements": [[sql, _plain(each)] for sql, each in statements],
            "steps": self.steps,
        }
        if self.last:
            call["last"] = self.last
        if not atomic:
            call["atomic"] = False
        if not (self.foreign_keys if self._ticket else foreign_keys):
            call["foreign_keys"] = False
        if self._ticket:
            answer = yield from self._inside(call)
        elif type(answer := (yield self._propose(call))) is dict:
            ticket = yield from self._turn(single=True)
            answer = yield self._propose({**call, "ticket": ticket})
        results = answer if type(answer) is list else [checked(answer)]
        self.last = self.last and last_after(results, self.last)
        return results

    def _query(self, sql: str, parameters: Any = (), consistency: Consistency = "linearizable") -> Steps[Result]:
        """Read without a log entry.  If the result has a "cursor", `fetch` gives more rows."""
        query = {"op": "query", "sql": sql, "parameters": _plain(parameters), "steps": self.steps}
        if self.last:
            query["last"] = self.last
        if self._ticket:
            self._require_own_transaction()
            query["ticket"], consistency = self._ticket, "linearizable"
        return _owned((yield self._read(query, consistency)))

    def _page(self, result: Result) -> Steps[Result]:
        if _is_inherited(result):
            raise sqlite3.OperationalError("the query belongs to the process that this one was forked from: repeat it")
        node, id, offset = result["cursor"]
        page = checked((yield self._read({"op": "fetch", "cursor": id, "offset": offset}, "stale", node)))
        if "cursor" not in page:
            yield from self._discard(result)
        return _owned(page)

    def _fetch(self, result: Result) -> Steps[Result]:
        """The page after a result that has a "cursor"."""
        page = yield from self._page(result)
        page["rows"] = list(unpacked([page.pop("data")]))
        return page

    def _discard(self, result: Result) -> Steps[None]:
        """Free the pages after a result, without waiting."""
        if "cursor" in result and not _is_inherited(result):
            with suppress(RaftplugError):
                self._read({"op": "discard", "cursor": result["cursor"][1]}, "stale", result["cursor"][0])
        yield from ()

    def _export(
        self, file: IO[bytes], progress: Progress = None, consistency: Consistency = "linearizable"
    ) -> Steps[None]:
        """Write the committed state as an ordinary SQLite file."""
        page, size = checked((yield self._read({"op": "export"}, consistency))), 0
        while "cursor" in page:
            page = yield from self._page(page)
            file.write(page["data"])
            size += len(page["data"])
            if progress:
                progress(size)

    def _load(self, file: IO[bytes], progress: Progress = None) -> Steps[None]:
        """Replace the database with an SQLite file, all or nothing."""
        yield from self._begin()
        try:
            size = 0
            while data := file.read(256 << 10):
                checked((yield from self._inside({"op": "stage", "data": data})))
                size += len(data)
                if progress:
                    progress(size)
            checked((yield from self._inside({"op": "replace"})))
        except BaseException:
            self._abandon(self._ticket)
            raise
        finally:
            self._leave()


class Database(_Calls):
    """Runs lists of statements, and returns their results as plain data.  It has at most one open transaction."""

    execute, query, fetch = sync(_Calls._execute), sync(_Calls._query), sync(_Calls._fetch)
    begin, commit, rollback = sync(_Calls._begin), sync(_Calls._commit), sync(_Calls._rollback)
    discard, export, load = sync(_Calls._discard), sync(_Calls._export), sync(_Calls._load)


class AsyncDatabase(_Calls):
    """`Database` for asyncio."""

    execute, query, fetch = coroutine(_Calls._execute), coroutine(_Calls._query), coroutine(_Calls._fetch)
    begin, commit, rollback = coroutine(_Calls._begin), coroutine(_Calls._commit), coroutine(_Calls._rollback)
    discard, export, load = coroutine(_Calls._discard), coroutine(_Calls._export), coroutine(_Calls._load)
