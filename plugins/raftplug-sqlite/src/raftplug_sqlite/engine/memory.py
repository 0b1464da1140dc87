"""Limits SQLite's memory, so that a statement that needs too much fails instead of getting the process killed.

SQLite has a single limit for the whole process, so a statement may hit it because of another statement's usage.  An
out-of-memory error therefore becomes a replicated result only if it recurs while other statements use little memory.
"""

from __future__ import annotations

import mmap
import threading
import time
from typing import Final

import apsw

from raftplug.errors import LocalFailure

MAX_STATEMENT_BYTES = 1 << 30
_TIMEOUT_S: Final = 120.0
_POLL_S: Final = 0.01
_mutex: Final = threading.RLock()  # Reentrant, because a finalizer may close a connection at any moment.
_caches = 0


def reserve(size: int) -> None:
    """Raise the memory limit by the cache size of a new connection.  Pass a negative size when a connection closes."""
    global _caches
    with _mutex:
        _caches += size
        apsw.hard_heap_limit(MAX_STATEMENT_BYTES + _caches if _caches else 0)


def is_calm() -> bool:
    """Return whether at least half of the memory allowed for a statement is free."""
    return apsw.memory_used() < _caches + MAX_STATEMENT_BYTES // 2


def await_calm() -> None:
    """Wait until other statements have freed their memory.

    Raise LocalFailure if they do not free it in time, or if the host itself lacks the memory.
    """
    until = time.monotonic() + _TIMEOUT_S
    while not is_calm():
        if time.monotonic() > until:
            raise LocalFailure("SQLite is out of memory: other connections of this process hold it")
        time.sleep(_POLL_S)
    try:
        mmap.mmap(-1, MAX_STATEMENT_BYTES, access=mmap.ACCESS_COPY).close()
    except OSError as error:
        raise LocalFailure(f"SQLite is out of memory: {error}") from None
