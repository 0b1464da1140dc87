"""`QueryCache`, which lets a read-only connection reuse its prepared queries.

Preparing a query often takes longer than running it, because SQLite calls the authorizer for each column.  apsw has a
statement cache, but it is bounded only in entries, and it returns outdated statements too.  SQLite prepares those again
when they start, which is too late: the engine has already recorded their columns, and would charge steps for the work.
"""

from __future__ import annotations

import sys
from typing import Any, Final

import apsw

ENTRIES: Final = 512
"""apsw keeps the statements of this many executions, and accepts no larger number."""
_MAX_TEXTS: Final = ENTRIES // 4  # Each query also runs three internal statements.
MAX_BYTES: Final = 4 << 20
"""The memory that one connection's statements may retain."""
_MAX_PARAMETER_BYTES: Final = 2 << 10  # A cached statement retains its last parameters.
_MEASURE_EVERY_BYTES: Final = 512 << 10
_MIN_GROWTH_BYTES: Final = 1 << 10
_PAUSE_QUERIES: Final = 2000


class QueryCache:
    """Decides which queries use a connection's statement cache, and limits that cache's memory."""

    def __init__(self, db: apsw.Connection) -> None:
        self._db = db
        self._generation = 0
        self._recent: dict[int, bool] = {}  # Its keys are the hashes of the latest texts, oldest first.
        self._paused_for = 0  # The number of queries that will still bypass the cache.
        self._memory_before = 0  # SQLite's memory usage at the start of the running query.
        self._unmeasured_bytes = 0  # An estimate of the cache's growth since it was last measured.

    def admit(self, sql: str, parameters: Any) -> str | None:
        """Return the text under which to cache a query, or None to bypass the cache.  Call `trim` after running it.

        SQLite does not authorize a cached statement again.  Only queries get this prefix, so a query never finds an
        internal statement, which was prepared with more permissions.
        """
        if self._paused_for:
            self._paused_for -= 1
            return None
        if not self._is_repeated(sql):  # Caching a text that is never used again only slows the query down.
            return None
        values = parameters.values() if type(parameters) is dict else parameters
        if sum(map(sys.getsizeof, values)) > _MAX_PARAMETER_BYTES:
            return None
        self._memory_before = apsw.memory_used()
        return f"/*query {self._generation}*/{sql}"

    def _is_repeated(self, sql: str) -> bool:
        """Record a use of this text, and return whether it was among the latest ones."""
        is_repeated = self._recent.pop(hash(sql), False)
        self._recent[hash(sql)] = True
        if len(self._recent) > _MAX_TEXTS:
            del self._recent[next(iter(self._recent))]
        return is_repeated

    def invalidate(self) -> None:
        """Keep later queries from finding the statements that are cached now."""
        self._generation += 1

    def trim(self) -> None:
        """Empty the cache if it has grown too large.  A short text can be a huge statement, as with nested views."""
        # Measuring visits every cached statement, so first estimate the growth from the memory of the whole process.
        # Other threads distort that estimate, so each query counts for a minimum.
        self._unmeasured_bytes += max(abs(apsw.memory_used() - self._memory_before), _MIN_GROWTH_BYTES)
        if self._unmeasured_bytes < _MEASURE_EVERY_BYTES:
            return
        self._unmeasured_bytes = 0
        used, _ = self._db.status(apsw.SQLITE_DBSTATUS_STMT_USED)
        if used > MAX_BYTES - _MEASURE_EVERY_BYTES:
            for _ in range(ENTRIES):  # apsw cannot clear its cache, but each execution takes over the oldest entry.
                self._db.execute("SELECT 1").fetchall()
            self._paused_for = _PAUSE_QUERIES  # Refilling and emptying the cache all the time is slower than no cache.
