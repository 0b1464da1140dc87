"""A DB-API connection's transactions.  Each holds the turn or a view.

A transaction that has only read either sees one consistent snapshot, or fails.  It begins in one of two ways.  It can
take the turn, which it gives up after `PATIENCE` seconds if another transaction is waiting.  Or it can take a view,
which is read-only and blocks no one.

To write without having the turn, a transaction joins the write queue and then repeats its reads.  If their results are
unchanged, the effect is the same as if the transaction had only just begun.
"""

import sqlite3
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

from raftplug import Client
from raftplug.errors import TooLarge
from raftplug.facade import Steps
from raftplug.outcomes import was_executed
from raftplug_sqlite.client.handover import hand_over
from raftplug_sqlite.client.own_transactions import OwnTransactions
from raftplug_sqlite.client.pages import Pages
from raftplug_sqlite.client.requests import Requests
from raftplug_sqlite.client.statements import Statements
from raftplug_sqlite.client.tickets import Tickets
from raftplug_sqlite.client.transaction import Transaction, guarded
from raftplug_sqlite.dbapi.read_tickets import FirstQuery, ReadTickets
from raftplug_sqlite.dbapi.savepoints import VERBS, Savepoints
from raftplug_sqlite.errors import TransactionEnded, checked, exception_of, refusal
from raftplug_sqlite.results import Result, ended, failure, nothing
from raftplug_sqlite.syntax import verb_of

FOR_UPDATE = "/* FOR UPDATE */"
"""Marks a query as a locking read.  SQLite has no such clause, so the ORMs' compilers add this comment instead."""
PATIENCE = 1.0
MAX_READS = 1000
_MOVES = 3
_LOST = "its snapshot was lost, by a crash of nodes or at a limit, and its reads have changed; roll back and retry"
_own_transactions: "OwnTransactions[Session]" = OwnTransactions()


class Session:
    """The transaction state of one DB-API connection.  It is built from the parts that client.py lists.

    One transaction of the program can use several tickets in turn.  `Transaction` knows only the current one.

    Attributes:
        client: the client that carries the requests.
        requests: the part that holds the connection's timeout.
        statements: the part that holds its last_insert_rowid(), and answers pragmas locally.
        snapshot: whether a transaction begins with a read view instead of the turn to write.
        is_open: whether a transaction is open.  It takes a ticket only with its first statement.
        is_claimed: whether the program has begun the transaction, and so will end it: see control.py.
        savepoint_names: if a SAVEPOINT has begun the transaction, the names of all its savepoints.  Otherwise empty.
        must_wait: whether the transaction has written, or holds the turn to write until its end for another reason.
        has_written: whether the transaction has run a statement that can change the database.
        released: the future of the last rollback that this session did not wait for, but that other writers depend on.
    """

    def __init__(self, client: Client, timeout: float, steps: int, idle_timeout: float | None) -> None:
        self.client = client
        self.requests = Requests(client, client.group, timeout)
        self._tickets = Tickets(self.requests, partial(Session._is_behind_own_writer, client))
        self._transaction = Transaction(self.requests, self._tickets, idle_timeout)
        self._pages = Pages(self.requests, self._transaction)
        self._read_tickets = ReadTickets(client, self.requests, self._tickets, self._pages)
        self.statements = Statements(self.requests, self._tickets, self._transaction, self._pages, steps)
        self.statements.last = [0, 0]
        self.snapshot = False
        self.released: Any = None
        self.last_use: object = None  # Set by `OwnTransactions`.
        self._reset()

    @property
    def ticket(self) -> int:
        """The open transaction's current ticket, or 0 if it has none."""
        return self._transaction.ticket

    def _reset(self) -> None:
        """Reset the per-transaction state to "no transaction is open"."""
        self._savepoints = Savepoints()  # Reset this first, because a signal may interrupt this method.
        self.is_open = self.must_wait = self._is_explicit = self._is_view = self._has_fixed_keys = False
        self.has_written = self.is_claimed = False
        self.savepoint_names: list[bytes] = []
        # Whether the leader has answered a query that was sent ahead, possibly before the log gave the ticket its turn.
        self._may_be_early = False
        self._is_outdated = False  # Whether it lost its snapshot, and could not continue on a newer one.
        # Whether the transaction was ended by a failed write (`_conflict`), or by a failed commit (`_is_lost`).
        self._conflict = self._is_lost = False
        # The queries so far, as (sql, parameters, result checksum, time and random seed), so that they can be repeated.
        self._reads: list[tuple[str, Any, Any, Any]] = []
        self._reading_s = 0.0  # The total time that the queries in `_reads` took.
        self._may_have_ended = False  # After an error, only the nodes know whether the transaction is still open.

    @guarded
    def begin(self, immediate: bool = False, explicit: bool = False) -> Steps[None]:
        """Begin a transaction.

        Args:
            immediate: whether to wait now for the turn to write, as BEGIN IMMEDIATE does.
            explicit: whether the program sent a BEGIN statement.  As in `sqlite3`, BEGIN is allowed after queries.  If
                those queries opened a transaction implicitly, that transaction is ended first.  One that is not
                claimed but keeps the turn, as after `PRAGMA defer_foreign_keys`, continues instead.
        """
        self.stop_reading()
        if self.is_claimed or self._is_lost:
            raise refusal(sqlite3.OperationalError, "cannot start a transaction within a transaction")
        if immediate and not self.must_wait:
            yield from self._begin()
        self.is_open, self._is_explicit, self.is_claimed = True, explicit, explicit
        self.must_wait, self._has_fixed_keys = self.must_wait or immediate, immediate

    def _begin(self) -> Steps[None]:
        """Wait for the turn to write, and keep it until the transaction ends."""
        yield from self._transaction.begin()
        _own_transactions.note_use(self)

    def stop_reading(self) -> None:
        """End the open transaction if a query has opened it, and it has only read."""
        if self.is_open and not (self.must_wait or self.is_claimed or self._is_lost):
            self.drop()

    def _interrupted(self, before: int) -> None:
        """Roll back on the nodes after an exception such as KeyboardInterrupt has interrupted a statement.

        `before` is the transaction's id before the statement, or 0 if it had none yet.  If this was the transaction's
        first statement, nothing else is lost, so the program can continue as if it had not run.  Otherwise, the
        transaction is marked as failed.
        """
        if not self._transaction.clean_up(before):
            return
        self._transaction.leave()
        self._reads.clear()
        if before or self._savepoints.sent:
            self._conflict = self.must_wait = True

    def reserve(self) -> None:
        """Make the open transaction IMMEDIATE, but postpone taking the turn to write until its first statement."""
        self.must_wait = True
        self._transaction.set_commit_error(None)
        self._has_fixed_keys |= self._is_explicit

    @guarded
    def take_reserved_turn(self) -> Steps[None]:
        """If an IMMEDIATE transaction has postponed taking the turn to write (see `reserve`), wait for it now."""
        if self.must_wait and not self._transaction.ticket:
            yield from self._begin()

    def set_foreign_keys(self, enforced: bool | None) -> None:
        """Turn foreign key enforcement on or off.  None turns it on, except for DROP TABLE.

        As in `sqlite3`, this has no effect once the transaction has changed rows.  In a transaction that was opened
        with an explicit BEGIN, it has no effect after any kind of write.
        """
        if not (self._has_fixed_keys and self.is_claimed):
            self._transaction.set_foreign_keys(enforced, is_lasting=True)

    def drop(self) -> None:
        """Roll back without waiting."""
        # Mark the transaction as failed first.  If a signal interrupts this method, later statements then raise
        # instead of silently beginning a new transaction.
        self._conflict = self.is_open
        transaction, future = self._transaction, None
        # A reader that had to wait for its turn probably has others waiting behind it.
        if self._may_be_early and transaction.ticket and not self.must_wait and not transaction.is_inherited():
            future = hand_over(self.client, transaction.ticket)
            transaction.leave()
        future = transaction.release() or future
        self.released = self.released if self._is_view else future or self.released
        self._reset()

    def rollback(self) -> Steps[None]:
        self._conflict = self.is_open
        yield from self._rollback()
        self._reset()

    @guarded
    def _rollback(self) -> Steps[None]:
        return self._transaction.rollback()

    def commit(self) -> Steps[None]:
        """Commit the open transaction.  If it has only read, just release it.

        Raise if an earlier error has rolled the transaction back, or if an earlier attempt to commit it failed.
        """
        if self.must_wait and not (self._conflict or self._is_lost):
            try:
                yield from self._commit()
                self._reset()
            except BaseException as error:
                if not self._transaction.ticket:
                    self._reset()
                # After a constraint violation at commit, SQLite would leave the transaction open, so the program may
                # try to continue it.  Here it is already rolled back, so report it as open but make later writes fail.
                if isinstance(error, sqlite3.IntegrityError):
                    self.is_open = self._is_lost = True
                raise
            return
        unsaved = self._transaction.commit_error
        if self._conflict:
            unsaved = TransactionEnded("the transaction was rolled back after an error")
        if not self._is_lost:
            self.drop()
        if unsaved is not None:
            self._transaction.set_commit_error(unsaved)
            raise unsaved

    @guarded
    def _commit(self) -> Steps[None]:
        return self._transaction.commit()

    @guarded
    def query(self, sql: str, parameters: Any) -> Steps[Result]:
        """Run a query and copy its result to the client, so that the result no longer depends on the node.

        If the node loses the result before it has been copied, run the query again.
        """
        for _ in range(_MOVES):
            result = yield from self._pages.keep((yield from self._first_page(sql, parameters)))
            if result.get("error") != "CursorLost":
                break
        return result

    def query_for_update(self, sql: str, parameters: Any) -> Steps[Result]:
        """Run a locking read: if it returns rows, keep the turn to write until the transaction ends.

        A query without rows locks nothing, so a worker that polls an empty table blocks no one.
        """
        while True:
            was_open, has_read = self.is_open, bool(self._reads)
            result = yield from self.query(sql, parameters)
            if self.must_wait or not result.get("rows"):
                return result
            if (yield from self._lock(has_read)):
                return result
            self.discard(result)
            result = yield from self.query(sql, parameters)
            if result.get("rows") or "error" in result:
                return result
            self._transaction.release()  # Another transaction has taken the rows in the meantime.
            self.is_open, self.must_wait = was_open, False

    @guarded
    def _lock(self, has_read: bool) -> Steps[bool]:
        """Take the turn to write for good after a query.  Return whether the query's result is still current.

        If the program `has_read` before, it may depend on those reads, so a change raises a conflict as for a write.
        """
        if self._is_lost and self._transaction.commit_error is not None:
            raise self._transaction.commit_error
        # Any write, even an empty one, keeps a reader that has the turn from yielding it.
        if has_read:
            checked((yield from self._write([["", []]], (), False))[0])
            return True
        if self._transaction.ticket and not self._is_view:
            self.must_wait = (yield from self._first_write([["", []]], True, ())) is not None
            if self.must_wait:
                return True
        self._transaction.release()
        self._reads.clear()
        yield from self._begin()
        self.is_open, self.must_wait, self._is_view = True, True, False
        return False

    def _first_page(self, sql: str, parameters: Any) -> Steps[Result]:
        """Run a query, and return its result with the first page of rows.

        If the transaction has only read so far, also record the query and a checksum of its result.  If the transaction
        later has to move to a newer state, for example to write, it repeats its queries to detect a conflict.
        """
        if self._conflict:
            raise self._conflict_error()
        _own_transactions.note_use(self)
        if self.must_wait and not self._transaction.ticket:
            yield from self._begin()
        if not self.is_open or self.must_wait or self._is_lost:
            result = yield from self.statements.query(sql, parameters)
            self._may_have_ended |= result.get("error") == "Ended"
            return result
        first = None
        if not self._transaction.ticket and not self._reads:
            if verb_of(sql) != "pragma":  # A pragma may need other queries first.
                first = FirstQuery(self.statements.request_for(sql, parameters))
            self._enter_reading(*(yield from self._reading_ticket(self.snapshot, first)))
            self._may_be_early = first is not None and first.result is not None
        for attempt in count(1):
            began = time.monotonic()
            answered = first.result if first and attempt == 1 else None
            result = answered or (yield from self.statements.query(sql, parameters))
            self._reading_s += time.monotonic() - began
            if result.get("error") == "Ended":
                if not (yield from self._await_logged_turn()):
                    yield from self._move(attempt < _MOVES)
            elif "view" not in result or self._is_view or not (yield from self._advance(attempt < _MOVES)):
                break
            self.discard(result)
        if len(self._reads) <= MAX_READS and result.get("error") != "NotReadOnly":
            self._reads.append((sql, parameters, result.get("checksum"), result.get("moment")))
        return result

    def _reading_ticket(self, is_view: bool, first: FirstQuery | None = None) -> Steps[tuple[int, bool]]:
        """Call `ReadTickets.take`, with enough patience to repeat the transaction's queries."""
        return self._read_tickets.take(is_view, PATIENCE + 2 * self._reading_s, first)

    @staticmethod
    def _is_behind_own_writer(client: Client) -> bool:
        """Return whether the caller itself holds the turn in another session, so that waiting for it is in vain."""
        writers = (each.client for each in _own_transactions if each.must_wait and not each._is_view)
        return any((each.group, each.cluster_id) == (client.group, client.cluster_id) for each in writers)

    def _enter(self, ticket: int, blocks: bool) -> None:
        """Continue the transaction with another ticket."""
        self._transaction.leave()
        self._transaction.enter(ticket, blocks)
        _own_transactions.note_use(self)

    def _enter_reading(self, ticket: int, is_view: bool) -> None:
        self._enter(ticket, blocks=False)
        self._is_view = is_view

    def _advance(self, may_try: bool) -> Steps[bool]:
        """Try to get the turn to write back, for a transaction that has only read and was demoted to a view.

        Queue for the turn again, and repeat the transaction's queries on the new state.  If their results are
        unchanged, continue on that state and return True.  Otherwise keep the current view, and return False.

        `may_try` is False if the caller has used up its attempts.  The transaction then just keeps its view.
        """
        view, holds, self._is_view = self._transaction.ticket, False, True
        if may_try:
            with suppress(sqlite3.OperationalError):
                self._enter_reading(*(yield from self._reading_ticket(False)))
                try:
                    holds = yield from self._reads_hold()
                finally:
                    self._tickets.abandon(view if holds else self._transaction.ticket)
                    if not holds:
                        self._enter_reading(view, True)
        return holds

    def _move(self, may_try: bool) -> Steps[None]:
        """Continue a transaction on the current state, after the nodes have lost the snapshot that it was reading.

        Repeat the transaction's earlier queries.  If any result has changed, end the transaction and raise a conflict
        error.  Do the same without trying if `may_try` is False, which means that the caller has used up its attempts.
        """
        self._transaction.release()
        self._conflict = self._is_outdated = True
        try:
            if may_try:
                self._enter_reading(*(yield from self._reading_ticket(self._is_view)))
                self._conflict = self._is_outdated = not (yield from self._reads_hold())
        finally:
            if self._conflict:
                self._transaction.release()
        if self._conflict:
            raise self._conflict_error()

    def _reads_hold(self) -> Steps[bool]:
        """Repeat the transaction's reads, and return whether all of their results are unchanged."""
        if len(self._reads) > MAX_READS:
            return False
        for sql, parameters, checksum, moment in self._reads:
            result = yield from self.statements.query(sql, parameters, "linearizable", moment)
            self._pages.discard(result)
            if result.get("checksum") != checksum or result.get("error") == "Ended":
                return False
        return True

    @guarded
    def execute(self, sql: str, rows: Sequence[Any], changes_rows: bool) -> Steps[list[Result]]:
        """Run a statement through the Raft log, once for each parameter set in `rows`.

        SAVEPOINT, RELEASE and ROLLBACK TO may instead be deferred, and sent together with the next write.
        `changes_rows` says whether the statement is an INSERT, UPDATE, DELETE or similar.
        """
        if self._is_lost and self._transaction.commit_error is not None:
            raise self._transaction.commit_error
        if self._conflict:
            raise self._conflict_error()
        _own_transactions.note_use(self)
        about = sql if verb_of(sql) in VERBS else None
        if about and not rows[0] and self._defers(sql):
            return [nothing() | {"changes": 0}]
        # A log entry with several parameter sets can have only one statement, so send deferred savepoints first.
        if len(rows) > 1 and self._savepoints.unsent:
            yield from self._carry([], None)
        try:
            if len(rows) > 1:
                return (yield from self._write([[sql, rows[0]]], rows[1:], changes_rows))
            return (yield from self._carry([[sql, rows[0]]], about, changes_rows))
        finally:
            self.has_written |= self.must_wait and not about

    def _defers(self, sql: str) -> bool:
        """Try to hold back a savepoint statement, to send it with the next write.  Return whether it was held back.

        It is not held back if the transaction has only run queries and can still lose the turn to write, because
        sending the statement now prevents that loss.
        """
        if self.is_open and self.client.is_read_only:  # It never writes, so the nodes never need its savepoints.
            return self._savepoints.defer(sql)
        transaction = self._transaction
        if not self.is_open or self._may_have_ended or transaction.has_failed:
            return False
        if transaction.ticket:
            if not self.must_wait:
                return False
            transaction.require_own()
            transaction.restart_idle_timer()
        if is_deferred := (self.must_wait or not self._reads) and self._savepoints.defer(sql):
            self.reserve()
        return is_deferred

    def _carry(self, statements: list[Any], about: str | None, changes_rows: bool = False) -> Steps[list[Result]]:
        """Send the savepoint statements that were held back, followed by `statements`, in one log entry.

        Return only the results of `statements`.  The savepoints remain set even if `statements` fail.  If `statements`
        is itself a savepoint statement, `about` is its SQL, so that the client can track its effect.
        """
        carried = [[each, []] for each in self._savepoints.unsent]
        try:
            results = yield from self._write(carried + statements, (), changes_rows)
        except TooLarge as error:
            # If only the results were too large, the entry ran and the savepoints are set, so mark them as sent.
            # Resending them would set them after `statements`, so that they could no longer undo those.
            if was_executed(error):
                self._savepoints.ran(about, self._may_have_ended)
            raise
        # A savepoint can fail, for example when the database is full.
        if failed := [each for each in results[: len(carried)] if "error" in each]:
            self._transaction.release()
            self._conflict = True
            raise TransactionEnded(f"the transaction was rolled back, since a savepoint failed: {failed[0]['message']}")
        self._savepoints.ran(about, self._may_have_ended)
        return results[len(carried) :]

    def _write(self, statements: list[Any], more: Sequence[Any], changes_rows: bool) -> Steps[list[Result]]:
        """Run statements through the Raft log, and return their results.

        If the transaction has only read so far and does not have the turn to write, first wait for the turn, and check
        that its earlier query results have not changed.  `more` has further parameter sets, as in `executemany`.
        `changes_rows` says whether the statement is an INSERT, UPDATE, DELETE or similar.
        """
        transaction = self._transaction
        before, results, atomic = transaction.ticket, None, len(statements) == 1
        self._may_have_ended = self.is_open
        try:
            if self._reads and not self.must_wait:
                if transaction.ticket and not self._is_view:
                    results = yield from self._first_write(statements, atomic, more)
                if results is None:
                    yield from self._take_turn()
            elif transaction.ticket and not self.must_wait:
                transaction.release()
            self._is_view = False
            found = results or (yield from self.statements.call(statements, atomic, more=more, begins=self.is_open))
            self._may_have_ended &= "error" in found[-1]
            return found
        finally:
            if transaction.ticket and not self._is_view and (results or transaction.may_have_written()):
                self.must_wait = True
                self._has_fixed_keys |= changes_rows or self._is_explicit
            if transaction.ticket != before:  # `call` may have taken a ticket.
                _own_transactions.note_use(self)

    def _first_write(self, statements: list[Any], atomic: bool, more: Sequence[Any]) -> Steps[list[Result] | None]:
        """Run statements with the turn that the transaction took to read.  Return None if it has lost that turn."""
        while True:
            with suppress(TransactionEnded):
                return (yield from self.statements.call(statements, atomic, more=more))
            if not (yield from self._await_logged_turn()):
                return None

    def _await_logged_turn(self) -> Steps[bool]:
        """After a node has refused the ticket, wait for its turn in case it came too early.  Return whether to retry.

        The transactions ahead have announced their rollbacks, but those may still be on their way to the log.
        """
        may_be_early, self._may_be_early = self._may_be_early, False
        if may_be_early:
            yield self.requests.wait({"op": "turn", "ticket": self._transaction.ticket}, self.requests.timeout)
        return may_be_early

    def _take_turn(self) -> Steps[None]:
        """Wait for the turn to write, and then check that the transaction's earlier reads have not changed.

        The transaction keeps its read view while it waits.
        """
        self._transaction.require_own()
        view, ticket = self._transaction.ticket, (yield from self._tickets.turn(self.requests.deadline()))
        self._enter(ticket, blocks=True)
        self._is_view, self._conflict = False, True
        try:
            is_current = yield self.requests.read({"op": "current", "ticket": view}, "linearizable")
            self._conflict = not (is_current or (yield from self._reads_hold()))
        finally:
            self._tickets.abandon(view)
            if self._conflict:
                self._transaction.release()
        if self._conflict:
            raise self._conflict_error()

    def fetch(self, result: Result) -> Steps[Result]:
        self._transaction.restart_idle_timer()
        return self._pages.fetch(result)

    def discard(self, result: Result) -> None:
        """Tell the node to free the unfetched rows of a query result, without waiting for its response."""
        self._pages.discard(result)

    def _conflict_error(self) -> sqlite3.Error:
        cause = "another transaction changed what this one read; roll back and retry"
        if self.must_wait:
            return exception_of(ended())
        if self._is_outdated:
            cause = _LOST
        elif len(self._reads) > MAX_READS:
            cause = (
                f"another transaction has committed, and over {MAX_READS} reads cannot be checked; use BEGIN IMMEDIATE"
            )
        return exception_of(failure("Conflict", f"could not serialize: {cause}"))
