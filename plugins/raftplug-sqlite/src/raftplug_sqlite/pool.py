"""Connections for queries, which are kept between them."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Final
from weakref import WeakSet

import apsw

from raftplug_sqlite.engine import Engine
from raftplug_sqlite.files import opened
from raftplug_sqlite.libraries import Function

_MOST_IDLE: Final = 12


class Pool:
    """Any thread may use it."""

    def __init__(self) -> None:
        self._mutex = threading.RLock()  # A finalizer returns connections.
        self.installed: list[Function] = []  # For new connections.
        self.versions: dict[str, int] = {}  # Of their libraries.
        self._idle: list[Engine] = []
        self._path: Path | None = None
        self._fresh: WeakSet[Engine] = WeakSet()  # Those that have the present statistics.

    def take(self, path: Callable[[], Path]) -> Engine:
        """A connection with an open transaction, which sees what is committed now."""
        return opened(path, self._take, self.put)

    def _take(self, path: Path) -> Engine:
        with self._mutex:
            fresh, installed = self._fresh, self.installed
            idle = self._idle.pop() if self._idle and path == self._path else None
        engine = idle or Engine(path, writes=False, installed=installed)
        try:
            engine.control("BEGIN")
            engine.study_schema()
        except BaseException:
            engine.close()
            raise
        with self._mutex:
            if installed is self.installed:
                fresh.add(engine)
                return engine
        engine.close()  # It may see indexes that other functions have built.
        return self._take(path)

    def paused(self) -> AbstractContextManager[object]:
        """Within it, no other thread gets a connection."""
        return self._mutex

    def put(self, engine: Engine) -> None:
        with suppress(apsw.Error):
            engine.rollback()
            with self._mutex:
                is_usable = engine.path == self._path and engine in self._fresh and not engine.altered
                if is_usable and len(self._idle) < _MOST_IDLE:
                    self._idle.append(engine)
                    return
        engine.close()

    def follow(self, path: Path | None) -> None:
        """Keep only connections to this file, so that the space of an earlier one is freed."""
        if path != self._path:
            self.renew(path)

    def renew(self, path: Path | None) -> None:
        """Use only new connections: SQLite does not notice the statistics of another connection's ANALYZE."""
        with self._mutex:
            self._path, self._fresh, idle, self._idle = path, WeakSet(), self._idle, []
        for engine in idle:
            engine.close()
