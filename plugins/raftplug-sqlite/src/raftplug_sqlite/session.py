"""Serializable transactions that do not block others for long while they only read.

Such a transaction gives way after `PATIENCE`.  If it continues, it queues again and repeats its reads: when their
answers are the same, it is as if it had begun only now.
"""

import time
from collections.abc import Callable
from typing import Any, TypeVar

from raftplug.errors import InvalidArgument
from raftplug_sqlite.client import Database, Result, TransactionEnded, checked

T = TypeVar("T")
PATIENCE = 1.0
MAX_READS = 1000


class Session:
    def __init__(self, database: Database) -> None:
        self.database, database.last = database, [0, 0]
        self.foreign_keys = self.is_open = self._written = self._conflict = self._explicit = False
        self._reads: list[tuple[str, Any, Any]] = []
        self._reading = 0.0

    def begin(self, immediate: bool = False, explicit: bool = False) -> None:
        """As in `sqlite3`, an `explicit` BEGIN may follow queries: it ends the transaction that they opened."""
        if explicit and self.is_open and not (self._written or self._explicit):
            self.end(False)
        self.database.begin(self.foreign_keys, 0 if immediate else PATIENCE)
        self.is_open, self._written, self._explicit = True, immediate, explicit

    def set_foreign_keys(self, enforced: bool) -> None:
        """As in `sqlite3`, this has no effect in a transaction that has written."""
        if not self._written:
            self.foreign_keys = self.database.foreign_keys = enforced

    def end(self, commit: bool) -> None:
        written, conflict = self._written, self._conflict
        self.is_open = self._written = self._conflict = False
        self._reads, self._reading = [], 0.0
        if commit and written and not conflict:
            self.database.commit()
        else:
            try:
                self.database.rollback()
            except InvalidArgument:  # A pool's finalizer may run in one of raftplug's threads, which must not wait.
                self.database.abandon()
        if commit and conflict:
            raise TransactionEnded("the transaction was rolled back after an error")

    def query(self, sql: str, parameters: Any) -> Result:
        def ask() -> Result:
            began, result = time.monotonic(), self._ask(sql, parameters)
            if self.is_open and not self._written and len(self._reads) <= MAX_READS:
                self._reads.append((sql, parameters, result.get("checksum")))
                self._reading += time.monotonic() - began
            return result

        return self._resumed(ask)

    def execute(self, statements: list[Any]) -> list[Result]:
        try:
            return self._resumed(lambda: self.database.execute(statements, foreign_keys=self.foreign_keys))
        finally:
            self._written = self.is_open

    def _ask(self, sql: str, parameters: Any) -> Result:
        result = self.database.query(sql, parameters)
        return checked(result) if result.get("error") == "Ended" else result

    def _resumed(self, call: Callable[[], T]) -> T:
        if not self._conflict:
            try:
                return call()
            except TransactionEnded:
                if self._written or not self.is_open:
                    raise
            self._conflict = True
            self.database.rollback()
            self.database.begin(self.foreign_keys, PATIENCE + 2 * self._reading)
            if len(self._reads) <= MAX_READS and all(self._is_same(*read) for read in self._reads):
                self._conflict = False
                return call()
            self.database.rollback()
        raise TransactionEnded(
            "could not serialize: another transaction changed what this one read; roll back and retry"
        )

    def _is_same(self, sql: str, parameters: Any, checksum: Any) -> bool:
        result = self._ask(sql, parameters)
        self.database.discard(result)
        return bool(result.get("checksum") == checksum)
