"""Writes with `queue`: acknowledged at once, then executed in order and in batches."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from raftplug.errors import NotLeader, Overloaded, RaftplugError, Unavailable
from raftplug.kit.state import size_of
from raftplug_sqlite import scripts
from raftplug_sqlite.client import AsyncDatabase
from raftplug_sqlite.rqlite.requests import Statement

_CAPACITY: Final = 1024
_CAPACITY_BYTES: Final = 16 << 20
_BATCH: Final = 128
_BATCH_BYTES: Final = 128 << 10
_RETRY_S: Final = 0.25
_DRAIN_S: Final = 3.0
_logger = logging.getLogger("raftplug.rqlite")


class _Write(NamedTuple):
    statements: list[Statement]
    atomic: bool
    is_alone: bool  # Not merged with other requests: it is atomic, or has a pragma that must not concern them.
    size: int
    errors: asyncio.Future[list[str]]


class Queue:
    """The queued writes of one node, in its memory."""

    def __init__(self, database: Callable[[], AsyncDatabase]) -> None:
        self._database = database
        self._writes: deque[_Write] = deque()
        self._bytes = 0
        self._sequence = time.time_ns()
        self._task: asyncio.Task[None] | None = None

    def put(self, statements: list[Statement], atomic: bool) -> tuple[int, asyncio.Future[list[str]]]:
        """Add a request; return its sequence number and a future of its errors."""
        size = size_of(statements)
        if len(self._writes) >= _CAPACITY or self._bytes + size > _CAPACITY_BYTES:
            raise Overloaded("the queue is full")
        atomic = atomic and len(statements) > 1
        is_alone = atomic or any(scripts.pragma(sql) for sql, _ in statements)
        self._writes.append(_Write(statements, atomic, is_alone, size, asyncio.Future()))
        self._bytes += size
        self._sequence += 1
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())
        return self._sequence, self._writes[-1].errors

    async def _run(self) -> None:
        try:
            await self._drain()
        except asyncio.CancelledError:  # The node stops, and can be used for a few more seconds.
            _logger.warning("stopping with queued writes: the batch in flight may be lost")
            with suppress(TimeoutError):
                await asyncio.wait_for(self._drain(), _DRAIN_S)
            if self._writes:
                _logger.warning("%d queued requests were not written", len(self._writes))
            raise

    async def _drain(self) -> None:
        while self._writes:
            batch = self._take()
            messages = await self._write([each for write in batch for each in write.statements], batch[0].atomic)
            if failed := list(filter(None, messages)):
                _logger.warning("%d queued statements failed, the first with %r", len(failed), failed[0])
            for write in batch:
                write.errors.set_result(list(filter(None, messages[: len(write.statements)])))
                del messages[: len(write.statements)]

    def _take(self) -> list[_Write]:
        batch = [self._writes.popleft()]
        size, count = batch[0].size, len(batch[0].statements)
        while self._writes and not (batch[0].is_alone or self._writes[0].is_alone):
            size, count = size + self._writes[0].size, count + len(self._writes[0].statements)
            if size > _BATCH_BYTES or count > _BATCH:
                break
            batch.append(self._writes.popleft())
        self._bytes -= sum(write.size for write in batch)
        return batch

    async def _write(self, statements: list[Statement], atomic: bool) -> list[str]:
        while True:
            try:
                return [each.get("message", "") for each in await self._database().execute(statements, atomic=atomic)]
            except (NotLeader, Overloaded, Unavailable):  # Certainly not executed.
                await asyncio.sleep(_RETRY_S)
            except (RaftplugError, sqlite3.Error) as error:
                return [str(error)] * len(statements)
