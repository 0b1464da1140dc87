"""An asyncio protocol that stands between each socket and uvicorn's protocol for it.  It has two jobs.

It bounds clients that send no complete request: the size of a header, the time that it may take, and the time for which
a connection may be idle.  Such clients could otherwise take all memory, or all file descriptors, which the node needs.

It answers the small requests that `Heads` recognizes *directly*, because uvicorn and ASGI need more time for one than
the state machine does.  All other bytes are *forwarded* to uvicorn.  Responses must keep the order of the requests, so
a request is answered directly only while uvicorn has none, and nothing is forwarded during a direct answer.

uvicorn's protocol is wrapped, not subclassed, and is used only through the methods of `asyncio.Protocol`.  So nothing
here depends on its attributes.  A second parser shows where the forwarded requests begin and end, and
`Connections.application` when uvicorn has answered one.
"""

from __future__ import annotations

import asyncio
import enum
import re
import time
from collections.abc import Callable
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Any, Final

import httptools

from raftplug_http.answers import Channel, Pieces, Scope, encoded_failure
from raftplug_http.heads import Heads

_MAX_HEADER_BYTES: Final = 64 << 10
_UNSENT_BYTES: Final = 4 << 10  # Beyond the socket's buffer, before a stream waits.
_READ_BYTES: Final = 64 << 10
"""The size of one read.  For the 256 KB that asyncio would ask for, malloc gets new pages each time: 20 µs."""
_LAST_CHUNK: Final = b"0\r\n\r\n"
_UPGRADE: Final = b"\nupgrade"
_UPGRADE_FIELD: Final = re.compile(_UPGRADE + b"(?=:)", re.IGNORECASE)


class _Phase(enum.Enum):
    """Where in a request the bytes that were forwarded end."""

    BETWEEN_REQUESTS = enum.auto()
    HEADER = enum.auto()
    BODY = enum.auto()


class Connections:
    """The open connections of one server.  It gives uvicorn its protocol factory and its ASGI application.

    Args:
        heads: recognizes the requests that are answered directly.
        uvicorn_protocol: makes the protocol to which a connection forwards the other requests.

    Attributes:
        by_addresses: each connection, by its local address and that of its client.
    """

    def __init__(self, heads: Heads, uvicorn_protocol: Callable[..., asyncio.Protocol]) -> None:
        self.heads = heads
        self.by_addresses: dict[tuple[Any, Any], Protocol] = {}
        self._uvicorn_protocol = uvicorn_protocol

    def protocol(self, *arguments: Any, **options: Any) -> Protocol:
        """Return the protocol for a new connection.  The arguments are uvicorn's, and are only passed on."""
        return Protocol(self, self._uvicorn_protocol(*arguments, **options))

    async def application(self, scope: Scope, receive: Channel, send: Channel) -> None:
        """Answer a forwarded request, and then tell its connection."""
        connection = self.by_addresses.get(_addresses(scope["server"], scope["client"]))
        try:
            await self.heads.access(scope, receive, send)
        finally:
            if connection is not None:
                connection.forwarded_request_ended()

    def close(self) -> None:
        """Close each connection once uvicorn has answered the requests that it has from it."""
        for connection in list(self.by_addresses.values()):
            connection.close_when_answered()


class Protocol(asyncio.Protocol):
    """One connection.

    Attributes:
        patience_s: how long the header of a request may take, and that of the first one to arrive.
        idle_s: after how long without a request the connection is closed.  It is long because etcd closes no idle
            connection, so its clients send on one that they have not used for long.
    """

    patience_s = 30.0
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
        # As in uvicorn: bytes after a request with "Connection: close" must not cost that request its answer.
        self._parser.set_dangerous_leniencies(lenient_data_after_close=True)
        self._phase = _Phase.BETWEEN_REQUESTS
        self._has_request_ended = False  # In the bytes that were parsed last.
        self._tail = b""  # The last bytes that were forwarded: a field's name may be split between two reads.
        self._header_bytes = 0  # Of a header that is not complete.
        self._unanswered = 0  # Requests whose header is complete.  A client that pipelines has several.

        # Direct answers.
        self._is_answering = False
        self._pipelined = b""  # What arrived during the answer.
        self._incomplete = b""  # A request that waits for the rest of its body.
        self._streaming: asyncio.Task[None] | None = None  # The event loop keeps only a weak reference.

    # -- called by the transport -----------------------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        """Start the timeout of the first request."""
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
        """Cancel the timers, and wake a direct answer that waits for the client."""
        if self._connections.by_addresses.get(self._addresses) is self:
            del self._connections.by_addresses[self._addresses]
        self._cancel_request_timer()
        self._idle_timer.cancel()
        self._writable.set()
        self._parser = None  # It refers to this object, which would then wait for the garbage collector.
        # After an error uvicorn would leave its keep-alive timer running, and so keep its protocol in memory.
        self._uvicorn.connection_lost(None)

    def eof_received(self) -> bool | None:
        """Let uvicorn decide whether the connection stays open."""
        return self._uvicorn.eof_received()

    def pause_writing(self) -> None:
        """Make responses wait, since the client does not read them fast enough."""
        self._writable.clear()
        self._uvicorn.pause_writing()

    def resume_writing(self) -> None:
        """Let responses go on."""
        self._writable.set()
        self._uvicorn.resume_writing()

    def data_received(self, data: bytes) -> None:
        """Take a request, a part of one, or several."""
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
        """Give bytes to uvicorn, and bound the header that they leave incomplete."""
        self._used_at = self._loop.time()
        self._has_request_ended = False
        data, is_valid = self._parse_without_upgrades(data)
        self._uvicorn.data_received(data)
        if not is_valid:
            self._transport.close()  # uvicorn has answered with 400.  No later header could be bounded.
        elif self._phase is _Phase.BODY or self._has_request_ended:
            self._header_bytes = 0
        else:
            self._header_bytes += len(data)
            if self._header_bytes > _MAX_HEADER_BYTES:
                self._transport.abort()
            else:
                self._start_request_timer()

    def _parse_without_upgrades(self, data: bytes) -> tuple[bytes, bool]:
        """Parse the bytes, and rename each header field `Upgrade`.  Return them, and whether they are valid HTTP.

        Java and `curl --http2` offer HTTP/2 in that field.  A server may ignore the offer, as etcd does, but uvicorn's
        parser would take the body for bytes of the new protocol, and drop it.  A suffix to the name hides the field;
        to remove it, bytes would have to be held back.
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
            suffix = b"-Ignored" if self._phase is _Phase.HEADER else b""  # A body may hold the same text.
            start = end
        return b"".join(pieces), True

    def _parse(self, data: bytes) -> bool:
        """Run the parser, which calls the `on_` methods.  Return whether the bytes are valid HTTP."""
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade:
            pass  # The method is CONNECT, which uvicorn answers like any other.
        except httptools.HttpParserError:
            return False
        return True

    def on_message_begin(self) -> None:
        """Note the first byte of a request."""
        self._phase = _Phase.HEADER

    def on_headers_complete(self) -> None:
        """Note that uvicorn will run the application, which bounds the size and the time of the body."""
        self._phase = _Phase.BODY
        self._unanswered += 1
        self._cancel_request_timer()

    def on_message_complete(self) -> None:
        """Note the last byte of a request."""
        self._phase = _Phase.BETWEEN_REQUESTS
        self._has_request_ended = True

    def forwarded_request_ended(self) -> None:
        """Note that the application has answered a request, or has given up."""
        self._unanswered -= 1
        self._used_at = self._loop.time()
        if self._should_close:
            self._loop.call_soon(self._transport.close)  # If the application raised, uvicorn first answers with 500.

    # -- direct answers --------------------------------------------------------------------------------------------

    def _answer_directly(self, data: bytes) -> bool:
        """Begin to answer a request, or wait for the rest of its body.  Return False if uvicorn must take it."""
        text, blank_line, body = data.partition(b"\r\n\r\n")
        head = self._heads.find(text) if blank_line else None
        if head is None:
            return False
        if len(body) < head.length <= _READ_BYTES:
            self._incomplete = data  # Many clients send the body by itself.
            self._start_request_timer()
            return True
        # uvicorn can split pipelined requests, wait for a slow reader, and refuse a request that exceeds the limit.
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
        """Send a large answer as fast as the client reads it."""
        # The head goes out with the first piece, so that an error before that piece gets a status of its own.
        unsent_head = _response_head(HTTPStatus.OK, int(time.time())) + b"transfer-encoding: chunked\r\n\r\n"
        try:
            async for piece in pieces:
                if self._transport.is_closing():
                    break
                with self._access.buffers.sending(self._socket, len(piece)):
                    self._transport.write(b"%b%x\r\n%b\r\n" % (unsent_head, len(piece), piece))
                    unsent_head = b""
                    del piece  # The transport has a copy, and the budget counts only one.
                    await self._writable.wait()
        except Exception as error:
            if not unsent_head:  # Only the missing last chunk can tell the client now.
                self._transport.abort()
            self._respond(*encoded_failure(error))
        else:
            self._end_response(_LAST_CHUNK)

    def _end_response(self, data: bytes) -> None:
        """Send the last bytes of an answer, and go on with what has arrived meanwhile."""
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
        """Close the connection now, or after the forwarded request that is being answered."""
        self._should_close = True
        if not self._unanswered:
            self._transport.close()

    def _close_if_idle(self) -> None:
        """Close the connection, or check again later.  That is cheaper than a new timer for each request."""
        is_busy = self._is_answering or self._unanswered
        left_s = self.idle_s if is_busy else self._used_at + self.idle_s - self._loop.time()
        if left_s > 0:
            self._idle_timer = self._loop.call_later(left_s, self._close_if_idle)
        else:
            self._transport.close()

    def _start_request_timer(self) -> None:
        """Start the timeout unless it runs: a client must not extend it by sending byte after byte."""
        if self._request_timer is None:
            self._request_timer = self._loop.call_later(self.patience_s, self._transport.abort)

    def _cancel_request_timer(self) -> None:
        if self._request_timer is not None:
            self._request_timer.cancel()
            self._request_timer = None


def _addresses(local: Any, peer: Any) -> tuple[Any, Any]:
    """Return host and port of both ends.  A socket's IPv6 address has two more parts than that of an ASGI scope."""
    return local and tuple(local[:2]), peer and tuple(peer[:2])


@lru_cache(16)
def _response_head(status: int, now_s: int) -> bytes:
    """Return the status line, and the headers that all direct answers have."""
    status_line = f"HTTP/1.1 {status:d} {HTTPStatus(status).phrase}"
    return f"{status_line}\r\ndate: {formatdate(now_s, usegmt=True)}\r\ncontent-type: application/json\r\n".encode()
