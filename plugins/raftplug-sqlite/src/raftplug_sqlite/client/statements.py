"""The part of the SQL client that turns statements into requests, and runs them in or outside a transaction."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from typing import Any, Final

import msgpack

from raftplug import Consistency
from raftplug.errors import TooLarge
from raftplug.facade import Steps
from raftplug.outcomes import executed_as, was_executed
from raftplug_sqlite.client import pragmas, scripts
from raftplug_sqlite.client.foreign_keys import plan
from raftplug_sqlite.client.pages import Pages
from raftplug_sqlite.client.requests import Requests
from raftplug_sqlite.client.tickets import Tickets, owner
from raftplug_sqlite.client.transaction import Transaction
from raftplug_sqlite.client.values import inlined, listed
from raftplug_sqlite.errors import checked, refusal
from raftplug_sqlite.results import MAX_STAGED_BYTES, MAX_STEPS, Result, ended, last_after, nothing
from raftplug_sqlite.syntax import verb_of

PIECE_BYTES: Final = 256 << 10
"""How much of a large call or of a database file is uploaded in one log entry."""
_SCHEMA_VERBS: Final = ("create", "alter", "drop", "reindex", "analyze")


class Statements:
    """Runs the statements of one connection.

    Args:
        steps: the maximum number of SQLite virtual machine steps per call.

    Attributes:
        last: the values of last_insert_rowid() and changes(), or empty if calls do not carry them over.
    """

    def __init__(
        self, requests: Requests, tickets: Tickets, transaction: Transaction, pages: Pages, steps: int
    ) -> None:
        self._requests, self._tickets, self._transaction, self._pages = requests, tickets, transaction, pages
        self._steps = steps
        self.last: Sequence[int] = ()

    # -- calls ---------------------------------------------------------------------------------------------------------

    def call(
        self,
        statements: list[Any],
        atomic: bool = True,
        foreign_keys: bool | None = None,
        more: Sequence[Any] = (),
        begins: bool = False,
    ) -> Steps[list[Result]]:
        """Send statements in one log entry, and return their results.

        Args:
            statements: [sql, parameters] pairs.
            atomic: if True, the first error stops the statements and undoes all of them.
            foreign_keys: whether to enforce foreign keys.  None uses the connection's setting.  Ignored inside a
                transaction.
            more: additional parameter sets, as in `executemany`.  There must then be exactly one statement.
            begins: whether to begin a transaction with these statements, if none is open.
        """
        transaction = self._transaction
        setting = transaction.setting() if transaction.ticket or foreign_keys is None else foreign_keys
        statements = statements if more else [inlined(*each) for each in statements]
        for each in statements:
            each[0] = yield from pragmas.resolved(each[0], self.query)
        values, after = plan(statements, setting)
        wanted = {each for each in values if each is not None}
        transaction.set_commit_error(None)
        enforced = transaction.enforced if transaction.ticket else set()
        usual = all(enforced or wanted or [after is not False])
        call: Result = {"op": "execute", "statements": statements, "steps": self._steps}
        if more and self._steps < MAX_STEPS:  # Each row of `executemany` gets a statement's full step budget.
            call["steps"] = min(self._steps * (1 + len(more)), MAX_STEPS)
        if self.last:
            call["last"] = self.last
        if not atomic:
            call["atomic"] = False
        if not usual:
            call["foreign_keys"] = False
        if more:
            call["more"] = more
        if len(wanted | enforced) > 1:
            call["keys"] = [usual if each is None else each for each in values]
        answer = yield from self._send(call, begins, setting)
        results = answer if type(answer) is list else [checked(answer)]
        if transaction.ticket:
            transaction.note_enforced(wanted or {usual})
        if after is not setting:
            transaction.set_foreign_keys(bool(after))
        self.last = self.last and last_after(results, self.last)
        return results

    def _send(self, call: Result, begins: bool, setting: bool | None) -> Steps[Any]:
        """Propose `call`, an "execute" transition with SQL statements, and return the response.

        If another client's transaction is open, first wait behind it in the queue of writers.  If the transition is too
        large for one log entry, upload it in parts.

        Args:
            begins: whether to begin a transaction with these statements, if none is open.
            setting: the foreign key setting for that new transaction.
        """
        deadline = self._requests.deadline()
        try:
            if begins and not self._transaction.ticket:
                ticket, results = yield from self._begin_with(call, deadline)
                ticket = ticket or (yield from self._tickets.turn(deadline))
                self._transaction.enter(ticket, blocks=True, setting=setting)
                if results is not None:
                    return results
            if self._transaction.ticket:
                return (yield from self._transaction.propose(call))
            answer = yield from self._requests.once_supported(self._proposed, call)
            deadline = self._requests.deadline()  # The wait in the queue has a whole timeout of its own.
            while type(answer) is dict:  # The statements have not run.
                ticket = yield from self._tickets.turn(deadline, single=True)
                answer = yield self._requests.propose({**call, "ticket": ticket})
                # Other autocommit statements do not wait for a "single" ticket, so it can expire even during its turn.
                if not (answer == ended() and self._tickets.may_have_expired()):
                    break
            return answer
        except TooLarge as error:
            # If the call may have run, only its results are too large.  Resending it in parts would run it twice.
            if was_executed(error) is not False:
                raise
            if len(data := msgpack.packb(call)) > MAX_STAGED_BYTES:
                text = f"{len(data)} bytes encoded; at most {MAX_STAGED_BYTES} are accepted: send less at a time"
                raise TooLarge(text) from None
            return (yield from self._send_in_parts(data, deadline))

    def _proposed(self, transition: Result) -> Steps[Any]:
        return (yield self._requests.propose(transition))

    def _begin_with(self, call: Result, deadline: float) -> Steps[tuple[int, list[Result] | None]]:
        """Try to begin a transaction and run its first statements (`call`), both in one log entry.

        Return the ticket once it has the turn, or 0 if the caller must take one.  Also return the statements' results,
        or None if the caller must send them in the transaction.

        The ticket arrives only with the results, so nothing renews it while the statements run.  If it expires, they
        are rolled back, and must run again.  Schema changes are rare and often slow, so they always wait for a ticket.
        """
        if verb_of(call["statements"][-1][0]) in _SCHEMA_VERBS:
            return 0, None
        try:
            answer = yield from self._tickets.take({**call, "begin": True, "owner": owner()})
        except TooLarge as error:
            if was_executed(error) is False:
                return 0, None
            # The statements ran, but the response was too large to deliver.  It also contained the ticket, so no one
            # can commit the transaction.  The transaction is rolled back when its lease expires.
            text = "the results of the statement are too large to deliver, so it is rolled back"
            raise refusal(sqlite3.DataError, text) from error
        results = answer.get("results")
        if results and results[-1].get("error") == "InterruptError":  # It would only exceed its steps again.
            return answer["ticket"], results
        with executed_as(False):  # A call that is still waiting for its turn, or was rolled back, has changed nothing.
            ticket = yield from self._tickets.await_turn(answer, deadline)
        return ticket, results if ticket else None

    def _send_in_parts(self, data: bytes, deadline: float) -> Steps[Any]:
        """Upload an encoded "execute" transition that is too large for one log entry in parts, and then execute it."""
        staged = {"op": "execute", "statements": [], "steps": 1, "staged": True}
        is_single = not self._transaction.ticket
        if is_single:
            self._transaction.enter((yield from self._tickets.turn(deadline, single=True)), blocks=True)
        try:
            for start in range(0, len(data), PIECE_BYTES):
                piece = data[start : start + PIECE_BYTES]
                checked((yield from self._transaction.propose({"op": "stage", "data": piece})))
            return (yield from self._transaction.propose(staged))
        finally:
            if is_single:
                self._transaction.release()

    # -- queries -------------------------------------------------------------------------------------------------------

    def query(
        self, sql: str, parameters: Any = (), consistency: Consistency = "linearizable", moment: Any = None
    ) -> Steps[Result]:
        """Run a read-only statement, in the open transaction if there is one.  Return its result with the first page.

        To repeat a query with the same time and random seed, pass its result's "moment".
        """
        query = self.request_for((yield from pragmas.resolved(sql, self.query)), parameters, moment)
        if own := isinstance(query["sql"], str) and self.own_answer(query["sql"]):
            return own
        if self._transaction.ticket:
            self._transaction.require_own()
            query["ticket"], consistency = self._transaction.ticket, "linearizable"
        if not (lease := self._transaction.lease):
            return (yield from self._pages.ask(query, consistency))
        lease.use()
        try:
            result = None
            if not self._transaction.may_have_written():
                result = yield from self._pages.ask_without_quorum(query)
            return result or (yield from self._pages.ask(query, consistency))
        finally:
            lease.rest()

    def request_for(self, sql: str, parameters: Any, moment: Any = None) -> Result:
        """Return the request that runs a query outside a transaction."""
        sql, parameters = inlined(sql, listed(sql, parameters))
        query = {"op": "query", "sql": sql, "parameters": parameters, "steps": self._steps}
        if isinstance(sql, str) and "foreign_keys" in sql.lower():
            query["foreign_keys"] = self._transaction.enforces_foreign_keys()
        if self.last:
            query["last"] = self.last
        if moment:
            query["moment"] = moment
        return query

    def own_answer(self, sql: str) -> Result | None:
        """Answer a pragma about this connection locally.  Return None for any other statement."""
        name, value = scripts.pragma(sql) or ("", None)
        rows: Result = {
            "foreign_keys": {name: int(self._transaction.enforces_foreign_keys())},
            "database_list": {"seq": 0, "name": "main", "file": ""},
        }
        if value is not None or (row := rows.get(name)) is None:
            return None
        table = {"columns": [*row], "types": [None] * len(row), "rows": [[*row.values()]]}
        return nothing() | table | {"changes": 0, "rowid": 0}
