"""Writes with `queue`: acknowledged at once, then executed in order and in batches."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from raftplug.errors import NotLeader, Overloaded, Unavailable
from raftplug.kit.batching import SerialBatcher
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
    size: int
    share: int  # Of `_BATCH_BYTES`.  A statement counts for at least one part in `_BATCH`.
    errors: asyncio.Future[list[str]]


class Queue:
    """The queued writes of one node, in its memory."""

    def __init__(self, database: Callable[[], AsyncDatabase]) -> None:
        self._database = database
        self._writes = SerialBatcher[_Write](self._start, lambda write: write.share, _BATCH, _BATCH_BYTES)
        self._bytes = 0
        self._sequence = time.time_ns()

    def put(self, statements: list[Statement], atomic: bool) -> tuple[int, asyncio.Future[list[str]]]:
        """Add a request; return its sequence number and a future of its errors."""
        size = size_of(statements)
        if len(self._writes) >= _CAPACITY or self._bytes + size > _CAPACITY_BYTES:
            raise Overloaded("the queue is full")
        atomic = atomic and len(statements) > 1
        share = max(size, len(statements) * _BATCH_BYTES // _BATCH)
        if atomic or any(scripts.pragma(sql) for sql, _ in statements):  # Neither must concern other requests.
            share = _BATCH_BYTES + 1
        self._writes.put(write := _Write(statements, atomic, size, share, asyncio.Future()))
        self._bytes += size
        self._sequence += 1
        return self._sequence, write.errors

    def _start(self) -> None:
        self._task = asyncio.create_task(self._run())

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
        while batch := self._writes.take():
            self._bytes -= sum(write.size for write in batch)
            messages = await self._write([each for write in batch for each in write.statements], batch[0].atomic)
            if failed := list(filter(None, messages)):
                _logger.warning("%d queued statements failed, the first with %r", len(failed), failed[0])
            for write in batch:
                write.errors.set_result(list(filter(None, messages[: len(write.statements)])))
                del messages[: len(write.statements)]

    async def _write(self, statements: list[Statement], atomic: bool) -> list[str]:
        while True:
            try:
                return [each.get("message", "") for each in await self._database().execute(statements, atomic=atomic)]
            except (NotLeader, Overloaded, Unavailable):  # Certainly not executed.
                await asyncio.sleep(_RETRY_S)
            except Exception as error:  # The requests after these still need the sender.
                return [str(error)] * len(statements)
