"""Runs statements one by one, as a local SQLite would, and prints their results."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Self

import click

from raftplug import Consistency
from raftplug.cli import echo, emit
from raftplug_sqlite.client import Database, scripts
from raftplug_sqlite.commands.output import print_json, print_table
from raftplug_sqlite.errors import checked


class Session:
    """Runs the statements of one `raftplug sql` command.

    Each statement commits on its own, unless it follows BEGIN.  Leaving the `with` block rolls back an open
    transaction.
    """

    def __init__(self, database: Database, consistency: Consistency, as_json: bool) -> None:
        self._database, self._consistency, self.as_json = database, consistency, as_json
        database.last = [0, 0]

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open."""
        return self._database.in_transaction

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if self.in_transaction:
            self._database.rollback()
            if kind is None:
                raise sqlite3.OperationalError("BEGIN without COMMIT: the transaction was rolled back")

    def run_all(self, statements: Iterable[scripts.Statement]) -> None:
        """Run statements, stopping at the first error.  The error's message includes the statement's line number."""
        for line, sql in statements:
            try:
                self.run(sql)
            except sqlite3.Error as error:
                raise type(error)(f"line {line}: {error}") from None

    def run(self, sql: str) -> None:
        """Run a statement, and print its result."""
        if scripts.tuning(sql):
            return
        if control := scripts.control(sql):
            self._control(control)
        elif (enforced := scripts.foreign_keys(sql)) is not None:
            if self.in_transaction:
                click.echo("warning: PRAGMA foreign_keys has no effect within a transaction", err=True)
            else:
                self._database.foreign_keys = enforced
        elif (result := self.ask(sql))["columns"]:
            (print_json if self.as_json else print_table)(result["columns"], self.rows(result))
        elif self.as_json:
            emit({"changes": result["changes"], "rowid": result["rowid"]}, True)
        elif scripts.keyword(sql) in ("INSERT", "REPLACE", "UPDATE", "DELETE", "WITH"):
            echo(f"{result['changes']} row{'s' * (result['changes'] != 1)} changed")

    def ask(self, sql: str, parameters: Sequence[Any] = ()) -> dict[str, Any]:
        """Run a statement and return its result, which has the first page of rows."""
        if scripts.is_select(sql) or scripts.keyword(sql) in ("EXPLAIN", "PRAGMA"):
            result = self._database.query(sql, parameters, consistency=self._consistency)
            if result.get("error") != "NotReadOnly":
                return checked(result)
        return checked(self._database.execute([(sql, parameters)])[0])

    def rows(self, result: dict[str, Any]) -> Iterator[Any]:
        """Yield all rows of a result, fetching further pages as needed."""
        try:
            yield from result["rows"]
            while "cursor" in result:
                result = checked(self._database.fetch(result))
                yield from result["rows"]
        finally:
            self._database.discard(result)

    def _control(self, control: str) -> None:
        if self.in_transaction == (control == "BEGIN"):
            raise sqlite3.OperationalError(
                f"cannot {control}: {'a' if self.in_transaction else 'no'} transaction is open"
            )
        if control == "BEGIN":
            self._database.begin()
        elif control == "COMMIT":
            self._database.commit()
        else:
            self._database.rollback()
