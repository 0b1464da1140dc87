"""The transactions of a DB-API connection.

One that has only read sees one snapshot, and never fails.  It begins either with the turn, which it gives up after
`PATIENCE` if another waits, or with a view.  To write without the turn, it queues and repeats its reads: when their
answers are the same, it is as if it had begun only now.
"""

import logging
import sqlite3
import time
import warnings
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from typing import Any

from raftplug import Client
from raftplug.errors import QueryFailed
from raftplug.facade import Steps
from raftplug_sqlite.client import _Calls
from raftplug_sqlite.errors import TransactionEnded, checked, exception_of
from raftplug_sqlite.results import Result, failure

PATIENCE = 1.0
MAX_READS = 1000
_MOVES = 3
_READER_WAITS_S = 5.0
_LOST = (
    "a transaction has lost its snapshot, by a restart of nodes or at a limit, and what it had read has changed: "
    "it goes on with newer data, and cannot write"
)
_logger = logging.getLogger("raftplug.sqlite")


class Session(_Calls):
    """Attributes:
    snapshot: whether a transaction begins with a view.
    is_open: whether there is a transaction; it takes a ticket only with its first statement.
    must_wait: whether it has written, or has begun with IMMEDIATE.
    released: the future of the last rollback that nobody waited for, and that others wait for.
    """

    def __init__(self, client: Client, timeout: float, steps: int, idle_timeout: float | None) -> None:
        super().__init__(client, timeout=timeout, steps=steps, idle_timeout=idle_timeout)
        self.last, self.snapshot, self.released = [0, 0], False, None
        self._reset()

    def _reset(self) -> None:
        self.is_open = self.must_wait = self._is_explicit = self._is_view = self._has_fixed_keys = False
        self._is_outdated = False  # Whether its reads have seen different states.
        self._conflict = self._is_lost = False  # Whether a write, or the commit, has failed and ended it.
        self._reads: list[tuple[str, Any, Any, Any]] = []
        self._reading_s = 0.0  # How long they took.

    def begin(self, immediate: bool = False, explicit: bool = False) -> Steps[None]:
        """As in `sqlite3`, an `explicit` BEGIN may follow queries: it ends the transaction that they opened."""
        if self.is_open and (self.must_wait or self._is_explicit or self._is_lost):
            raise sqlite3.OperationalError("cannot start a transaction within a transaction")
        if self.is_open:
            self.drop()
        if immediate:
            yield from self._begin()
        self.is_open, self._is_explicit = True, explicit
        self.must_wait = self._has_fixed_keys = immediate

    def set_foreign_keys(self, enforced: bool) -> None:
        """As in `sqlite3`, this has no effect after a change of rows, nor after any write that follows BEGIN."""
        if not self._has_fixed_keys:
            self._setting = self._inner_setting = enforced

    def drop(self) -> None:
        """Roll back without waiting."""
        future = self._release()
        self.released = self.released if self._is_view else future or self.released
        self._reset()

    def rollback(self) -> Steps[None]:
        self._reset()
        yield from self._rollback()

    def commit(self) -> Steps[None]:
        if self.must_wait and not (self._conflict or self._is_lost):
            self._reset()
            try:
                yield from self._commit()
            except sqlite3.IntegrityError:  # In SQLite it would still be open, so a program may go on with it.
                self.is_open = self._is_lost = True
                raise
            return
        unsaved = (
            TransactionEnded("the transaction was rolled back after an error") if self._conflict else self._unsaved
        )
        if not self._is_lost:
            self.drop()
        if unsaved is not None:
            self._unsaved = unsaved
            raise unsaved

    def query(self, sql: str, parameters: Any) -> Steps[Result]:
        if self._conflict:
            raise self._conflict_error()
        if not self.is_open or self.must_wait or self._is_lost:
            return (yield from self._query(sql, parameters))
        if not self._ticket and not self._reads:
            self._enter_reading(*(yield from self._reading_ticket(self.snapshot)))
        for attempt in count(1):
            began = time.monotonic()
            result = yield from self._query(sql, parameters)
            self._reading_s += time.monotonic() - began
            if result.get("error") == "Ended":
                yield from self._move(attempt < _MOVES)
            elif "view" not in result or self._is_view or not (yield from self._advance(attempt < _MOVES)):
                break
            self.discard(result)
        if len(self._reads) <= MAX_READS and result.get("error") != "NotReadOnly":
            self._reads.append((sql, parameters, result.get("checksum"), result.get("moment")))
        return result

    def _reading_ticket(self, is_view: bool) -> Steps[tuple[int, bool]]:
        """A ticket, and whether it is a view: also if the turn does not come soon."""
        patience = int((PATIENCE + 2 * self._reading_s) * 1e6)
        if not is_view:
            with suppress(sqlite3.OperationalError):
                return (yield from self._turn(_READER_WAITS_S, patience=patience)), False
        if answer := (yield from self._take({"op": "begin", "view": True})):
            return answer["ticket"], True
        return (yield from self._turn(patience=patience)), False

    def _enter_reading(self, ticket: int, is_view: bool) -> None:
        self._leave()
        self._enter(ticket, self._setting, False)
        self._is_view = is_view

    def _advance(self, may_try: bool) -> Steps[bool]:
        """Having given way, queue again.  Returns False, and stays with its view, unless the reads so far hold."""
        view, holds, self._is_view = self._ticket, False, True
        if may_try and not self._is_outdated:
            with suppress(sqlite3.OperationalError):
                self._enter_reading(*(yield from self._reading_ticket(False)))
                try:
                    holds = yield from self._reads_hold()
                finally:
                    self._abandon(view if holds else self._ticket)
                    if not holds:
                        self._enter_reading(view, True)
        return holds

    def _move(self, with_ticket: bool) -> Steps[None]:
        """Go on with the present state, since the transaction's snapshot is lost."""
        self._release()
        was_outdated, self._is_outdated = self._is_outdated, True
        if with_ticket:
            self._enter_reading(*(yield from self._reading_ticket(self._is_view)))
            self._is_outdated = was_outdated or not (yield from self._reads_hold())
        if self._is_outdated and not was_outdated:
            _logger.warning(_LOST)
            warnings.warn(_LOST, RuntimeWarning, stacklevel=1)

    def _reads_hold(self) -> Steps[bool]:
        if len(self._reads) > MAX_READS:
            return False
        for sql, parameters, checksum, moment in self._reads:
            result = yield from self._select(sql, parameters, "linearizable", moment)
            yield from self._discard(result)
            if result.get("checksum") != checksum or result.get("error") == "Ended":
                return False
        return True

    def execute(self, sql: str, rows: Sequence[Any], changes_rows: bool) -> Steps[list[Result]]:
        """Run a statement once for each of the parameters in `rows`."""
        if self._is_lost and self._unsaved is not None:
            raise self._unsaved
        if self._conflict:
            raise self._conflict_error()
        statements, more, results = [[sql, rows[0]]], rows[1:], None
        try:
            if self._reads and not self.must_wait:
                if self._ticket and not (self._is_view or self._is_outdated):
                    with suppress(TransactionEnded):  # It has given way.
                        results = yield from self._call(statements, more=more)
                if results is None:
                    yield from self._take_turn()
            elif self._ticket and not self.must_wait:
                self._release()
            self._is_view = False
            return results or (yield from self._call(statements, more=more, begins=self.is_open))
        finally:
            if self._ticket and not self._is_view and (results or self._failed or (self._lease and self._lease.blocks)):
                self.must_wait = True
                self._has_fixed_keys |= changes_rows or self._is_explicit

    def _take_turn(self) -> Steps[None]:
        """Queue, and make sure that the reads so far still hold.  While it waits, the transaction keeps its view."""
        self._require_own_transaction()
        if not self._is_outdated:
            view, ticket = self._ticket, (yield from self._turn())
            self._leave()
            self._enter(ticket, self._setting, True)
            self._is_view, self._conflict, is_current = False, True, False
            try:
                with suppress(QueryFailed):  # The node runs release 0.2.0.
                    is_current = yield self._read({"op": "current", "ticket": view}, "linearizable")
                self._conflict = not (is_current or (yield from self._reads_hold()))
            finally:
                self._abandon(view)
                if self._conflict:
                    self._release()
        if self._conflict or self._is_outdated:
            self._conflict = True
            self._release()
            raise self._conflict_error()

    def fetch(self, result: Result) -> Steps[Result]:
        if self._lease:
            self._lease.rest()
        return checked((yield from self._fetch(result)))

    def discard(self, result: Result) -> None:
        for _ in self._discard(result):  # It waits for nothing.
            pass

    def _conflict_error(self) -> sqlite3.Error:
        cause = "another transaction changed what this one read; roll back and retry"
        if len(self._reads) > MAX_READS:
            cause = (
                f"another transaction has committed, and over {MAX_READS} reads cannot be checked; use BEGIN IMMEDIATE"
            )
        return exception_of(failure("Conflict", f"could not serialize: {cause}"))
