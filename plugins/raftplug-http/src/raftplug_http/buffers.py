"""`Buffers`: the memory that the large bodies of all requests, and of all answers, take together."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Final

from raftplug_kv.errors import KVError

from raftplug.kit.listener import Connection
from raftplug_http.answers import Application, Channel, Json, Scope

SMALL_BYTES: Final = 32 << 10
"""A body up to this size never waits, and is never refused for lack of memory."""
_ELEMENT_BYTES: Final = 16
_POLL_S: Final = 0.02


class TooManyRequests(KVError):
    """The bodies of concurrent requests exceed the budget."""

    code = 8


class Buffers:
    """Refuses large requests, and delays large answers, beyond a budget.

    Attributes:
        most_bytes: the budget of each direction.
        patience_s, least_rate: while answers wait, a reader has this time, plus that of its bytes at this rate.
        received, unsent: the bytes in use.
    """

    most_bytes = 32 << 20
    patience_s = 2.0
    least_rate = 512 << 10

    def __init__(self) -> None:
        self.received = self.unsent = 0
        self._deadlines: dict[Connection, float] = {}
        self._turn = asyncio.Lock()

    def is_busy(self) -> bool:
        """Whether `turn` would wait for another answer."""
        return self._turn.locked()

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait for room to make one large piece of an answer, which is to be sent right after the block."""
        async with self._turn:
            await asyncio.sleep(0)  # Small requests go first.
            while self.unsent >= self.most_bytes:
                for connection, deadline in self._deadlines.items():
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
        if connection is not None:
            self._deadlines[connection] = time.monotonic() + self.patience_s + size / self.least_rate
        try:
            yield
        finally:
            self.unsent -= size
            if connection is not None:
                self._deadlines.pop(connection, None)

    async def run(
        self, application: Application, connection: Connection | None, scope: Scope, receive: Channel, send: Channel
    ) -> None:
        """Answer an ASGI request, and count its bytes."""
        own = 0

        async def counted_receive() -> Any:
            nonlocal own
            message = await receive()
            size = len(message.get("body", b""))
            if size and own + size > SMALL_BYTES and self.received + size > self.most_bytes:
                raise TooManyRequests("etcdserver: too many requests")
            own += size
            self.received += size
            return message

        async def counted_send(message: Json) -> None:
            size = len(message.get("body", b""))
            if size <= SMALL_BYTES:
                await send(message)
                return
            with self.sending(connection, size):
                await send({**message, "more_body": True})
                await send({**message, "body": b""})  # The server waits for the socket before a write, not after it.

        try:
            await application(scope, counted_receive, counted_send)
        finally:
            self.received -= own


def is_large(answer: Any) -> bool:
    """Whether an answer of the state machine exceeds about `SMALL_BYTES`; it looks at no more than that."""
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
