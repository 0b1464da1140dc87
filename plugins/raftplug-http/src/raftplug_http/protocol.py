"""`Protocol`: uvicorn's, which answers small requests by itself, and has bounds for clients that send no complete one.

Without the bounds such clients could take all memory, or all files that the process may open, which its node needs.
Only this module uses uvicorn's internals; server.py imports it only for the versions that it was tested with.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from uvicorn.protocols.http.httptools_impl import STATUS_LINE, HttpToolsProtocol

from raftplug_http.answers import Pieces, encoded_failure
from raftplug_http.heads import Heads

_HEADER_BYTES: Final = 64 << 10
_UNSENT_BYTES: Final = 4 << 10  # Beyond the socket's buffer, before a stream waits.
_READ_BYTES: Final = 64 << 10
"""At once.  For the 256 KB that asyncio would ask for, malloc gets new pages each time, which costs 20 µs."""


class Protocol(HttpToolsProtocol):
    """One connection.

    Args:
        heads: find the requests that it answers by itself.

    Attributes:
        patience_s: how long the header of a request may take, and that of the first one to arrive.
    """

    patience_s = 30.0

    def __init__(self, heads: Heads, **more: Any) -> None:
        super().__init__(**more)
        self._heads = heads
        self._is_between = True  # No request has begun to arrive since the last one.
        self._is_answering = False  # By itself.
        self._early = b""  # What arrived meanwhile.
        self._partial = b""  # A head that it knows, and a part of the body.
        self._used_at = 0.0
        self._streaming: asyncio.Task[None] | None = None

    def connection_made(self, transport: Any) -> None:
        """Start the timeout of the first request."""
        super().connection_made(transport)
        transport.max_size = _READ_BYTES
        transport.set_write_buffer_limits(_UNSENT_BYTES)
        self._header_bytes = 0  # Of a header that is not complete.
        self._is_in_header = True
        self._has_ended = False
        self._patience: asyncio.TimerHandle | None = None
        self._connection = self._heads.access.listener.connection(self.server, self.client)
        self._limit()

    def connection_lost(self, exc: Exception | None) -> None:
        """The client is gone."""
        self._relax()
        self._unset_keepalive_if_required()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Take a request, or a part of one."""
        if self._is_answering:
            self._early += data
            self.transport.pause_reading()
            return
        if self._is_between and (self.cycle is None or self.cycle.response_complete):
            data, self._partial = self._partial + data, b""
            if self._begin(data):
                return
        self._has_ended = False
        super().data_received(data)
        if not self._is_in_header or self._has_ended:
            self._header_bytes = 0
            return
        self._header_bytes += len(data)
        if self._header_bytes > _HEADER_BYTES:
            self.transport.abort()
        elif self._patience is None:
            self._limit()

    def _begin(self, data: bytes) -> bool:
        """Begin to answer a request, or wait for the rest of its body; False if it needs more than that."""
        text, end, body = data.partition(b"\r\n\r\n")
        head = self._heads.find(text) if end else None
        if head is not None and len(body) < head.length <= _READ_BYTES:
            self._partial = data  # Many clients send the body by itself.
            if self._patience is None:
                self._limit()
            return True
        if head is None or len(body) != head.length or self.flow.write_paused:
            return False
        if not self._heads.access.enter(self._connection):
            return False
        self._relax()
        self._is_answering = True
        head.begin(body, self._answer)
        return True

    def _answer(self, status: int, body: bytes | Pieces) -> None:
        if isinstance(body, bytes):
            self._end(b"%bcontent-length: %d\r\n\r\n%b" % (self._head(status), len(body), body))
        else:
            self._streaming = self.loop.create_task(self._stream(body))

    def _head(self, status: int) -> bytes:
        headers = b"".join([b"%b: %b\r\n" % header for header in self.server_state.default_headers])
        return b"%b%bcontent-type: application/json\r\n" % (STATUS_LINE[status], headers)

    async def _stream(self, pieces: Pieces) -> None:
        """Send a large answer as fast as the client reads it."""
        head = self._head(200) + b"transfer-encoding: chunked\r\n\r\n"
        try:
            async for piece in pieces:
                if self.transport.is_closing():
                    break
                with self._heads.access.buffers.sending(self._connection, len(piece)):
                    self.transport.write(b"%b%x\r\n%b\r\n" % (head, len(piece), piece))
                    head = piece = b""
                    await self.flow.drain()
        except Exception as error:
            if not head:  # Only the missing end can tell the client now.
                self.transport.abort()
            self._answer(*encoded_failure(error))
        else:
            self._end(b"0\r\n\r\n")

    def _end(self, data: bytes) -> None:
        """Send the last bytes of an answer, and go on with what has arrived."""
        self._heads.access.leave(self._connection)
        self._is_answering = False
        if self.transport.is_closing():
            return
        self.transport.write(data)
        self._used_at = self.loop.time()
        if self.timeout_keep_alive_task is None:
            self.timeout_keep_alive_handler()
        if self._early:
            early, self._early = self._early, b""
            self.transport.resume_reading()
            self.data_received(early)

    def timeout_keep_alive_handler(self) -> None:
        """Close the connection if it was not used for long."""
        left_s = self._used_at + self.timeout_keep_alive - self.loop.time()
        if left_s > 0 or self._is_answering:
            self.timeout_keep_alive_task = self.loop.call_later(max(left_s, 1.0), self.timeout_keep_alive_handler)
        else:
            super().timeout_keep_alive_handler()

    def on_message_begin(self) -> None:
        """A request begins."""
        super().on_message_begin()
        self._is_between = False

    def on_headers_complete(self) -> None:
        """The rest is the body, whose size and time the application bounds."""
        self._relax()
        self._is_in_header = False
        super().on_headers_complete()

    def on_message_complete(self) -> None:
        """What follows is the next request."""
        super().on_message_complete()
        self._is_in_header = self._has_ended = self._is_between = True

    def _limit(self) -> None:
        self._patience = self.loop.call_later(self.patience_s, self.transport.abort)

    def _relax(self) -> None:
        if self._patience is not None:
            self._patience.cancel()
            self._patience = None
