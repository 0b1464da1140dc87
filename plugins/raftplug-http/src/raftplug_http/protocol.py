"""Wraps uvicorn's protocol, to limit incomplete requests and to answer small requests directly, bypassing uvicorn.

First, this protocol limits clients that do not send a complete request: it bounds a header's size, the time a header
may take to arrive, and how long a connection may be idle.  Such clients could otherwise use up the memory or the file
descriptors that the node needs.

Second, it answers the small requests that `Heads` recognizes *directly*, because uvicorn and ASGI take more time for
such a request than the state machine does.  All other bytes are *forwarded* to uvicorn.  Responses must be sent in
request order, so a request is answered directly only while uvicorn has no request in progress, and nothing is
forwarded during a direct response.

uvicorn's protocol is wrapped, not subclassed, and is used only through the methods of `asyncio.Protocol`.  So nothing
here depends on its attributes.  Instead, a second HTTP parser finds where the forwarded requests begin and end, and
`Connections.application` reports when uvicorn has answered a request.
"""

from __future__ import annotations

import asyncio
import enum
import re
import time
from collections.abc import Callable
from contextlib import suppress
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Any, Final

import httptools

from raftplug_http.answers import Channel, Json, Pieces, Scope, encoded_failure
from raftplug_http.heads import Heads

_MAX_HEADER_BYTES: Final = 64 << 10
_UNSENT_BYTES: Final = 4 << 10  # A stream waits once this much is queued in addition to the socket's buffer.
_READ_BYTES: Final = 64 << 10
"""The size of one socket read.  With asyncio's default of 256 KB, malloc gets new pages for each read: 20 µs."""
_LAST_CHUNK: Final = b"0\r\n\r\n"
_UPGRADE: Final = b"\nupgrade"
_UPGRADE_FIELD: Final = re.compile(_UPGRADE + b"(?=:)", re.IGNORECASE)


class _Phase(enum.Enum):
    """The parser's position in the current request, after the bytes forwarded so far."""

    BETWEEN_REQUESTS = enum.auto()
    HEADER = enum.auto()
    BODY = enum.auto()


class Connections:
    """Tracks a server's open connections, and provides the protocol factory and the ASGI application for uvicorn.

    Args:
        heads: recognizes the requests that are answered directly.
        uvicorn_protocol: creates the uvicorn protocol to which a connection forwards all other requests.

    Attributes:
        by_addresses: the open connections, keyed by local address and client address.
    """

    def __init__(self, heads: Heads, uvicorn_protocol: Callable[..., asyncio.Protocol]) -> None:
        self.heads = heads
        self.by_addresses: dict[tuple[Any, Any], Protocol] = {}
        self._uvicorn_protocol = uvicorn_protocol

    def protocol(self, *arguments: Any, **options: Any) -> Protocol:
        """Return the protocol for a new connection.  The arguments are uvicorn's, and are only passed on."""
        return Protocol(self, self._uvicorn_protocol(*arguments, **options))

    async def application(self, scope: Scope, receive: Channel, send: Channel) -> None:
        """Handle a request that was forwarded to uvicorn, and notify its connection when the request ends."""
        connection = self.by_addresses.get(_addresses(scope["server"], scope["client"]))
        if connection is None:
            await self.heads.access(scope, receive, send)
            return
        is_end_withheld = False

        async def send_all_but_an_early_end(message: Json) -> None:
            nonlocal is_end_withheld
            is_end = message["type"] == "http.response.body" and not message.get("more_body")
            if is_end and connection.is_receiving_body():
                is_end_withheld = True
                message = {**message, "more_body": True}
            await send(message)

        try:
            await self.heads.access(scope, receive, send_all_but_an_early_end)
            if is_end_withheld:
                await connection.drain(receive, send)
        finally:
            connection.forwarded_request_ended()

    def close(self) -> None:
        """Close each connection once uvicorn has answered the requests already forwarded from that connection."""
        for connection in list(self.by_addresses.values()):
            connection.close_when_answered()


class Protocol(asyncio.Protocol):
    """One HTTP connection, which answers small requests directly and forwards the others to uvicorn.

    Attributes:
        patience_s: how long a request header may take to arrive.  For the first request, this time starts when the
            connection is opened.  It is also how long the rest of a body is discarded after an early response.
        drain_bytes: how much of a body is discarded after an early response, before the connection is closed.
        idle_s: how long a connection may go without a request before it is closed.  It is long because etcd never
            closes idle connections, so etcd clients reuse connections that have been idle for a long time.
    """

    patience_s = 30.0
    drain_bytes = 1 << 30
    idle_s = 3600.0

    def __init__(self, connections: Connections, uvicorn: asyncio.Protocol) -> None:
        self._connections = connections
        self._heads = connections.heads
        self._access = connections.heads.access
        self._uvicorn = uvicorn
        self._loop = asyncio.get_running_loop()
        self._writable = asyncio.Event()
        self._writable.set()
        self._request_timer: asyncio.TimerHandle | None = None
        self._used_at = self._loop.time()
        self._should_close = False

        # Forwarded requests.
        self._parser: Any = httptools.HttpRequestParser(self)
        # As in uvicorn: a request with "Connection: close" must get its response even if more bytes follow it.
        self._parser.set_dangerous_leniencies(lenient_data_after_close=True)
        self._phase = _Phase.BETWEEN_REQUESTS
        self._has_request_ended = False  # Whether a request ended in the most recently parsed bytes.
        self._tail = b""  # The last bytes forwarded, since a header name may be split across two reads.
        self._header_bytes = 0  # Size so far of an incomplete header.
        self._unanswered = 0  # Requests with a complete header but no response yet; several if pipelined.

        # Direct responses.
        self._is_answering = False
        self._pipelined = b""  # Bytes that arrived during a direct response.
        self._incomplete = b""  # A request that is waiting for the rest of its body.
        self._streaming: asyncio.Task[None] | None = None  # The event loop keeps only a weak reference to a task.

    # -- called by the transport -----------------------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        """Register the connection, and start its idle timer and the timeout for receiving its first request."""
        self._transport = transport
        transport.max_size = _READ_BYTES
        transport.set_write_buffer_limits(_UNSENT_BYTES)
        self._addresses = _addresses(transport.get_extra_info("sockname"), transport.get_extra_info("peername"))
        self._connections.by_addresses[self._addresses] = self
        self._socket = self._access.listener.connection(*self._addresses)
        self._idle_timer = self._loop.call_later(self.idle_s, self._close_if_idle)
        self._start_request_timer()
        self._uvicorn.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """Unregister the connection, cancel its timers, and wake `_stream` if it is waiting for the client to read."""
        if self._connections.by_addresses.get(self._addresses) is self:
            del self._connections.by_addresses[self._addresses]
        self._cancel_request_timer()
        self._idle_timer.cancel()
        self._writable.set()
        self._parser = None  # Break the reference cycle, so that this object is freed without the garbage collector.
        # Do not pass `exc` on.  Given an error, uvicorn leaves its keep-alive timer running, and that timer keeps
        # uvicorn's protocol object in memory.
        self._uvicorn.connection_lost(None)

    def eof_received(self) -> bool | None:
        """Let uvicorn decide whether the connection stays open."""
        return self._uvicorn.eof_received()

    def pause_writing(self) -> None:
        """Pause responses, because the client is not reading them fast enough."""
        self._writable.clear()
        self._uvicorn.pause_writing()

    def resume_writing(self) -> None:
        """Resume sending responses."""
        self._writable.set()
        self._uvicorn.resume_writing()

    def data_received(self, data: bytes) -> None:
        """Handle received bytes, which may be one request, part of a request, or several requests."""
        if self._is_answering:
            self._pipelined += data
            self._transport.pause_reading()
            return
        if self._phase is _Phase.BETWEEN_REQUESTS and not self._unanswered:
            data = self._incomplete + data
            self._incomplete = b""
            if self._answer_directly(data):
                return
        self._forward(data)

    # -- forwarded requests ----------------------------------------------------------------------------------------

    def _forward(self, data: bytes) -> None:
        """Pass bytes to uvicorn.  If they end within a header, enforce the header's size and time limits."""
        self._used_at = self._loop.time()
        self._has_request_ended = False
        data, is_valid = self._parse_without_upgrades(data)
        self._uvicorn.data_received(data)
        if not is_valid:
            # uvicorn has responded with 400.  Close the connection: after a parse error, this class's own parser can no
            # longer find the headers of later requests, so it could not enforce their limits.
            self._transport.close()
        elif self._phase is _Phase.BODY or self._has_request_ended:
            self._header_bytes = 0
        else:
            self._header_bytes += len(data)
            if self._header_bytes > _MAX_HEADER_BYTES:
                self._transport.abort()
            else:
                self._start_request_timer()

    def _parse_without_upgrades(self, data: bytes) -> tuple[bytes, bool]:
        """Parse the bytes, renaming any `Upgrade` header.  Return the modified bytes and whether they are valid HTTP.

        Java and `curl --http2` offer HTTP/2 in that header.  A server may ignore the offer, as etcd does, but uvicorn's
        parser would treat the body as data of the new protocol, and drop it.  So the header is hidden by appending a
        suffix to its name.  Removing the header instead would require holding bytes back.
        """
        window = self._tail + data
        start = len(self._tail)
        self._tail = window[-len(_UPGRADE) :]
        pieces = []
        suffix = b""
        ends_of_names = [found.end() for found in _UPGRADE_FIELD.finditer(window)]
        for end in (*ends_of_names, len(window)):
            pieces.append(suffix + window[start:end])
            if not self._parse(pieces[-1]):
                return b"".join(pieces), False
            suffix = b"-Ignored" if self._phase is _Phase.HEADER else b""  # Do not change the same text in a body.
            start = end
        return b"".join(pieces), True

    def _parse(self, data: bytes) -> bool:
        """Feed bytes to the HTTP parser, which calls this object's `on_*` methods.  Return whether they are valid."""
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade:
            pass  # The method is CONNECT, which uvicorn answers like any other.
        except httptools.HttpParserError:
            return False
        return True

    def on_message_begin(self) -> None:
        """Record that the first byte of a request has arrived."""
        self._phase = _Phase.HEADER

    def on_headers_complete(self) -> None:
        """Stop the timeout for receiving the header.  Called by the HTTP parser.

        uvicorn now runs the ASGI application, which enforces the size and time limits for the body.
        """
        self._phase = _Phase.BODY
        self._unanswered += 1
        self._cancel_request_timer()

    def on_message_complete(self) -> None:
        """Record that the last byte of a request has arrived."""
        self._phase = _Phase.BETWEEN_REQUESTS
        self._has_request_ended = True

    def is_receiving_body(self) -> bool:
        """Return whether a part of the body of the request that is being answered has yet to arrive."""
        return self._phase is _Phase.BODY and self._unanswered == 1

    async def drain(self, receive: Channel, send: Channel) -> None:
        """Discard the rest of a request's body, and then end its response, whose content is already sent.

        The end of a response may close the connection, and closing a socket with unread data resets it.  A client that
        reads only after it has sent its body, such as urllib, would then never learn why its upload was refused.
        """
        left, has_more = self.drain_bytes, True
        with suppress(TimeoutError):
            async with asyncio.timeout(self.patience_s):
                while has_more and left >= 0:
                    message = await receive()
                    left -= len(message.get("body", b""))
                    has_more = message.get("more_body", False)
        await send({"type": "http.response.body"})
        if has_more:
            self._transport.close()

    def forwarded_request_ended(self) -> None:
        """Record that the application has answered a forwarded request, or has given up on it."""
        self._unanswered -= 1
        self._used_at = self._loop.time()
        if self._should_close:
            # Defer the close, so that uvicorn can first respond with 500 if the application raised.
            self._loop.call_soon(self._transport.close)

    # -- direct answers --------------------------------------------------------------------------------------------

    def _answer_directly(self, data: bytes) -> bool:
        """Try to handle the request in `data` without uvicorn.  Return False if uvicorn must handle it instead.

        True means that the response has been started, or that `data` is kept until the rest of a small body arrives.
        """
        text, blank_line, body = data.partition(b"\r\n\r\n")
        head = self._heads.find(text) if blank_line else None
        if head is None:
            return False
        if len(body) < head.length <= _READ_BYTES:
            # Many clients send the body separately from the headers.
            self._incomplete = data
            self._start_request_timer()
            return True
        # Leave pipelined requests, slow readers and requests over the concurrency limit to uvicorn.
        if len(body) != head.length or not self._writable.is_set() or not self._access.enter(self._socket):
            return False
        self._cancel_request_timer()
        self._is_answering = True
        head.begin(body, self._respond)
        return True

    def _respond(self, status: int, body: bytes | Pieces) -> None:
        if isinstance(body, bytes):
            head = _response_head(status, int(time.time()))
            self._end_response(b"%bcontent-length: %d\r\n\r\n%b" % (head, len(body), body))
        else:
            self._streaming = self._loop.create_task(self._stream(body))

    async def _stream(self, pieces: Pieces) -> None:
        """Send a large response in chunks, as fast as the client reads it."""
        # Hold back the status line and headers until the first chunk is ready.  If producing that chunk fails, the
        # response can then still have an error status.
        unsent_head = _response_head(HTTPStatus.OK, int(time.time())) + b"transfer-encoding: chunked\r\n\r\n"
        try:
            async for piece in pieces:
                if self._transport.is_closing():
                    break
                with self._access.buffers.sending(self._socket, len(piece)):
                    self._transport.write(b"%b%x\r\n%b\r\n" % (unsent_head, len(piece), piece))
                    unsent_head = b""
                    # Free the chunk before waiting: the transport has a copy, and the memory budget counts only one.
                    del piece
                    await self._writable.wait()
        except Exception as error:
            if not unsent_head:  # The 200 is already sent, so only a truncated body can signal the error.
                self._transport.abort()
            self._respond(*encoded_failure(error))
        else:
            self._end_response(_LAST_CHUNK)

    def _end_response(self, data: bytes) -> None:
        """Send the last bytes of a direct response, then process any bytes that arrived in the meantime."""
        self._access.leave(self._socket)
        self._is_answering = False
        if self._transport.is_closing():
            return
        self._transport.write(data)
        self._used_at = self._loop.time()
        if self._pipelined:
            pipelined = self._pipelined
            self._pipelined = b""
            self._transport.resume_reading()
            self.data_received(pipelined)

    # -- timeouts and closing --------------------------------------------------------------------------------------

    def close_when_answered(self) -> None:
        """Close the connection.  If uvicorn is still handling a request, close it once that request has ended."""
        self._should_close = True
        if not self._unanswered:
            self._transport.close()

    def _close_if_idle(self) -> None:
        """Close the connection if it has been idle for `idle_s`; otherwise schedule the next check.

        This is cheaper than restarting a timer for each request.
        """
        is_busy = self._is_answering or self._unanswered
        left_s = self.idle_s if is_busy else self._used_at + self.idle_s - self._loop.time()
        if left_s > 0:
            self._idle_timer = self._loop.call_later(left_s, self._close_if_idle)
        else:
            self._transport.close()

    def _start_request_timer(self) -> None:
        """Start the request timeout unless it is running, so that a client cannot extend it by trickling bytes."""
        if self._request_timer is None:
            self._request_timer = self._loop.call_later(self.patience_s, self._transport.abort)

    def _cancel_request_timer(self) -> None:
        if self._request_timer is not None:
            self._request_timer.cancel()
            self._request_timer = None


def _addresses(local: Any, peer: Any) -> tuple[Any, Any]:
    """Return the (host, port) of both ends, without the two extra fields that a socket's IPv6 address has.

    An ASGI scope lacks those fields, and its addresses must compare equal to the socket's.
    """
    return local and tuple(local[:2]), peer and tuple(peer[:2])


@lru_cache(16)
def _response_head(status: int, now_s: int) -> bytes:
    """Return the status line and the headers that all direct responses share."""
    status_line = f"HTTP/1.1 {status:d} {HTTPStatus(status).phrase}"
    return f"{status_line}\r\ndate: {formatdate(now_s, usegmt=True)}\r\ncontent-type: application/json\r\n".encode()
