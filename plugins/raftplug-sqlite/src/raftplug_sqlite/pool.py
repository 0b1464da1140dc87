"""Connections for queries, which are kept between them."""

from __future__ import annotations

import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

import apsw

from raftplug_sqlite.engine import Engine

_MOST_IDLE: Final = 12


class Pool:
    """Any thread may use it."""

    def __init__(self) -> None:
        self._mutex = threading.RLock()  # A finalizer returns connections.
        self._idle: list[Engine] = []
        self._path: Path | None = None

    def take(self, path: Path) -> Engine:
        """A connection with an open transaction, which sees what is committed now."""
        with self._mutex:
            idle = self._idle.pop() if self._idle and path == self._path else None
        engine = idle or Engine(path, writes=False)
        try:
            engine.control("BEGIN")
            engine.study_schema()
        except BaseException:
            engine.close()
            raise
        return engine

    def put(self, engine: Engine) -> None:
        with suppress(apsw.Error):
            engine.rollback()
            with self._mutex:
                if engine.path == self._path and not engine.altered and len(self._idle) < _MOST_IDLE:
                    self._idle.append(engine)
                    return
        engine.close()

    def follow(self, path: Path | None) -> None:
        """Keep only connections to this file, so that the space of an earlier one is freed."""
        if path != self._path:
            with self._mutex:
                self._path, idle, self._idle = path, self._idle, []
            for engine in idle:
                engine.close()
