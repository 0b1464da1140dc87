"""Decides where the transactions of a DB-API connection begin and end.

By default, `sqlite3` begins a transaction only for BEGIN, SAVEPOINT, INSERT, UPDATE, DELETE and REPLACE.  Any other
write commits by itself, so programs call no `commit` for it.  This driver also begins a transaction for a query, to
protect what it has read.  Such a transaction is not *claimed*: the program may not know of it, and never end it.
"""

import sqlite3
from typing import Any, Final

from raftplug.facade import Steps
from raftplug_sqlite.client import scripts
from raftplug_sqlite.dbapi import savepoints
from raftplug_sqlite.dbapi.session import Session
from raftplug_sqlite.errors import checked
from raftplug_sqlite.results import Result
from raftplug_sqlite.syntax import CHANGING, is_locking, verb_of

_BEGINNING: Final = frozenset({"insert", "update", "delete", "replace"})


class Control:
    """A connection's mode of transaction control.  It runs each write in the transaction that this mode calls for.

    Attributes:
        autocommit: whether only BEGIN and SAVEPOINT begin a transaction.
        is_legacy: whether the connection's `autocommit` is `LEGACY_TRANSACTION_CONTROL`.
        has_named_level: whether the program has chosen an isolation level that `sqlite3` lacks.
        is_managed: whether a framework ends every transaction, as SQLAlchemy does.
        blocks: the number of open `with` blocks.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self.autocommit = self.has_named_level = self.is_managed = False
        self.is_legacy = True
        self.blocks = 0

    @property
    def _begins_for_any_write(self) -> bool:
        """Whether a commit or a rollback follows every write, so that a migration can be atomic."""
        return not self.autocommit and (
            not self.is_legacy or self.has_named_level or self.is_managed or self.blocks > 0
        )

    def write(self, sql: str, rows: list[Any]) -> Steps[list[Result]]:
        """Run a statement through the Raft log, once for each parameter set in `rows`."""
        verb = verb_of(sql)
        if self._session.is_claimed or self._begins_for_any_write:
            yield from self._claim()
            results = yield from self._execute(sql, rows)
            if verb in savepoints.VERBS and (names := self._session.savepoint_names):
                savepoints.follow(names, sql)
                if not names:
                    yield from self._session.commit()
            return results
        if not self.autocommit and (verb in _BEGINNING or is_locking(sql)):
            return (yield from self._write_first(sql, rows))
        # A query comes here if it is too large for a read.  The pragma is meant for the statements that follow it.
        if not self.autocommit and (scripts.is_select(sql) or _defers_foreign_keys(sql)):
            yield from self._open()
            return (yield from self._execute(sql, rows))
        return (yield from self._write_alone(sql, rows))

    def write_nothing(self, sql: str) -> Steps[None]:
        """Handle `executemany` without rows, for which `sqlite3` begins a transaction too."""
        if not (self.autocommit or self._begins_for_any_write) and verb_of(sql) in _BEGINNING:
            yield from self._claim()

    def _write_first(self, sql: str, rows: list[Any]) -> Steps[list[Result]]:
        """Claim a transaction with this statement.  As in `sqlite3`, one that does not compile claims none."""
        session, was_open = self._session, self._session.is_open
        yield from self._claim()
        try:
            return (yield from self._execute(sql, rows))
        except sqlite3.OperationalError as error:
            if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_ERROR:
                session.is_claimed = False
                if not was_open:
                    session.drop()
            raise

    def _write_alone(self, sql: str, rows: list[Any]) -> Steps[list[Result]]:
        """Run and commit a statement.  For a SAVEPOINT, leave the commit to its RELEASE.

        If queries have opened a transaction, the statement runs in it, and so fails if their results have changed.
        """
        session, was_open, is_savepoint = self._session, self._session.is_open, verb_of(sql) == "savepoint"
        if not (was_open or is_savepoint):
            return (yield from self._execute(sql, rows))
        try:
            yield from self._open()
            results = yield from self._execute(sql, rows)
            if is_savepoint:
                savepoints.follow(session.savepoint_names, sql)
                session.is_claimed = True
            else:
                yield from session.commit()
            return results
        except BaseException as error:
            # The program will not roll back, so free the turn, and forget a commit that has violated a foreign key.
            if session.must_wait or not was_open or isinstance(error, sqlite3.IntegrityError):
                session.drop()
            raise

    def _open(self) -> Steps[None]:
        if not self._session.is_open:
            yield from self._session.begin()

    def _claim(self) -> Steps[None]:
        yield from self._open()
        self._session.is_claimed = True

    def _execute(self, sql: str, rows: list[Any]) -> Steps[list[Result]]:
        return list(map(checked, (yield from self._session.execute(sql, rows, verb_of(sql) in CHANGING))))


def _defers_foreign_keys(sql: str) -> bool:
    name, _ = scripts.pragma(sql) or ("", None)
    return name == "defer_foreign_keys"
