"""`Budget`: the memory that the large bodies of all requests, and of all answers, take together."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Final

from raftplug.kit.listener import Connection
from raftplug_kv.errors import KVError

SMALL_BYTES: Final = 32 << 10
"""A body up to this size never waits, and is never refused for lack of memory."""
_ELEMENT_BYTES: Final = 16
_POLL_S: Final = 0.02


class TooManyRequests(KVError):
    """The bodies of concurrent requests exceed the budget."""

    code = 8


class Budget:
    """A memory budget: beyond it, large requests are refused and large responses wait.

    Attributes:
        most_bytes: the budget of each direction.
        patience_s, least_rate: while responses wait, a reader is disconnected if it falls `patience_s` behind
            `least_rate`.
        received, unsent: the bytes in use.
    """

    most_bytes = 32 << 20
    patience_s = 2.0
    least_rate = 512 << 10

    def __init__(self) -> None:
        self.received = self.unsent = 0
        self._deadlines: dict[object, tuple[Connection, float]] = {}
        self._turn = asyncio.Lock()

    def is_busy(self) -> bool:
        """Whether `turn` would wait for another answer."""
        return self._turn.locked()

    def is_tight(self) -> bool:
        """Whether `turn` would wait, for another answer or for room."""
        return self.is_busy() or self.unsent >= self.most_bytes

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait for room to build one large chunk of a response, which must be sent right after the block."""
        async with self._turn:
            await asyncio.sleep(0)  # Small requests go first.
            while self.unsent >= self.most_bytes:
                for connection, deadline in self._deadlines.values():
                    if deadline < time.monotonic():
                        connection.drop()
                await asyncio.sleep(_POLL_S)
            yield

    async def room_for(self, answer: Any) -> None:
        """Wait until an answer of the state machine may be encoded."""
        if is_large(answer):
            async with self.turn():
                pass

    @contextmanager
    def sending(self, connection: Connection | None, size: int) -> Iterator[None]:
        """Count bytes until the socket has taken them."""
        self.unsent += size
        answer = object()  # With HTTP/2 a connection carries several.
        if connection is not None:
            self._deadlines[answer] = connection, time.monotonic() + self.patience_s + size / self.least_rate
        try:
            yield
        finally:
            self.unsent -= size
            self._deadlines.pop(answer, None)


def is_large(answer: Any) -> bool:
    """Whether an answer of the state machine exceeds about `SMALL_BYTES`.  It stops counting at that size."""
    left, pending = SMALL_BYTES, [answer]
    for each in pending:
        kind = type(each)
        if kind is bytes:
            left -= len(each)
        elif kind is list or kind is dict:
            left -= _ELEMENT_BYTES * len(each)
            if left < 0:
                break
            pending += each.values() if kind is dict else each
    return left < 0
