"""Scans SQL texts for what a connection must know before it runs them, and caches the results for the whole process.

Each new connection needs the scan of every definition in the schema, and the writer reconnects after each schema
change.  A scan depends only on its text, not on the connection or the revision of the execution rules.  So a cached
scan is never outdated, and replicas get the same results whatever their caches hold.
"""

from __future__ import annotations

import re
import sys
import threading
from collections import deque
from collections.abc import Callable
from functools import lru_cache
from typing import Final, NamedTuple, TypeVar

from raftplug_sqlite import stacks
from raftplug_sqlite.engine import dates, parts
from raftplug_sqlite.syntax import verb_of

Text = TypeVar("Text", str, bytes)
Scan = TypeVar("Scan")

_CHANGES: Final = re.compile(r"""\bchanges["\]`]?\s*(?:\(\s*[)*/-]|/\*|--)""", re.IGNORECASE)
_MAY_INDEX: Final = re.compile(r"\b(?:index|as)\b", re.IGNORECASE)
_SHORT_CHARACTERS: Final = 4096
_ENTRY_BYTES: Final = 250  # What the cache itself needs to hold one entry.


class Definition(NamedTuple):
    """What the SQL of a table, index, view or trigger requires of a connection.

    Attributes:
        date_calls: its calls of date functions with modifiers.
        calls_changes: whether it may call changes().
        called: the names of the functions that it calls.
        indexed: the names of the functions whose results an index may store, among other words.
        weight: how much stack SQLite may need to compile it: see stacks.py.
    """

    date_calls: dates.Calls
    calls_changes: bool
    called: tuple[str, ...]
    indexed: tuple[str, ...]
    weight: int


def _statement(sql: str) -> tuple[str, dates.Calls]:
    return verb_of(sql), dates.calls_in(sql)


def definition(sql: str) -> Definition:
    """Scan the SQL that defines a table, index, view or trigger."""
    words = re.split(r"(?a)\W", sql.lower()) if _MAY_INDEX.search(sql) else ()
    return Definition(
        date_calls=dates.calls_in(sql),
        calls_changes=bool(_CHANGES.search(sql)),
        called=tuple(set(parts.called_in(sql))),
        indexed=tuple(set(words)),
        weight=stacks.weight(sql),
    )


def _stored_definition(sql: bytes) -> Definition:
    return definition(sql.decode(errors="replace"))


def _size(value: object) -> int:
    """Return an upper bound on the bytes that a text or its scan keeps in memory."""
    if value is dates.NONE:  # Most scans share this object.
        return 0
    items = value if isinstance(value, tuple | frozenset) else ()
    return sys.getsizeof(value) + sum(map(_size, items))


class Cache(dict[Text, Scan]):
    """Maps any text to its scan, and keeps the latest scans that fit into `max_bytes`.  Thread-safe.

    Unlike `functools.lru_cache`, this bounds the memory.  It is a dict so that a hit runs no Python code.
    """

    def __init__(self, scan: Callable[[Text], Scan], max_bytes: int) -> None:
        self._scan: Callable[[Text], Scan] = scan
        self._max_bytes = max_bytes
        self._sizes: deque[tuple[Text, int]] = deque()  # Each text with the size of its entry, oldest first.
        self._bytes = 0
        self._mutex = threading.Lock()

    def __missing__(self, text: Text) -> Scan:
        scan = self._scan(text)
        size = _ENTRY_BYTES + _size(text) + _size(scan)
        with self._mutex:
            if size <= self._max_bytes and text not in self:
                self[text] = scan
                self._sizes.append((text, size))
                self._bytes += size
            while self._bytes > self._max_bytes:
                oldest, size = self._sizes.popleft()
                del self[oldest]
                self._bytes -= size
        return scan


DEFINITIONS: Final = Cache(_stored_definition, 13 << 20)
"""The scan of each definition, by its text in `sqlite_schema`, which need not be valid UTF-8."""
WEIGHTS: Final = Cache(stacks.weight, 1 << 20)
"""How much stack SQLite may need to compile each statement."""
_LONG_STATEMENTS: Final = Cache(_statement, 2 << 20)
_short_statement: Final = lru_cache(256)(_statement)  # A miss is cheaper here, and statements with literals all miss.


def statement(sql: str) -> tuple[str, dates.Calls]:
    """Return a statement's first keyword and its date function calls."""
    return _short_statement(sql) if len(sql) <= _SHORT_CHARACTERS else _LONG_STATEMENTS[sql]
