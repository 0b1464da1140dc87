"""`Connection`: splits a beanstalkd client's byte stream into commands and job bodies, using bounded memory."""

from __future__ import annotations

import asyncio
import re
from typing import Final, cast

from raftplug.kit.listener import Listener
from raftplug_queue.beanstalkd.front import Front
from raftplug_queue.beanstalkd.session import Session
from raftplug_queue.beanstalkd.syntax import MAX_LINE, BadLine, parse

# An HTTP request line or header.  A long line may be discarded unseen, but a browser sends several short headers.
_HTTP: Final = re.compile(r"[A-Z]+ \S+ HTTP/\d|[A-Za-z-]+:")
_READ_AHEAD: Final = 16 << 10
_SMALL_BODY: Final = 16 << 10
_BODY_BUDGET: Final = 64 << 20  # The total size of the bodies above `_SMALL_BODY` that a node receives at once.
_BODY_S: Final = 60.0  # The timeout for receiving a body above `_SMALL_BODY`.
_TURN: Final = 64  # How many commands of one connection run before it yields to the event loop.


class Connection(asyncio.BufferedProtocol):
    """One beanstalkd client connection, which runs one command at a time.

    It stops reading from the socket while the client has sent too far ahead, or does not read its replies.

    Args:
        front: the state that the node's connections share.
        listener: enforces the node's connection budget.
        scratch: the buffer that the socket is read into; all connections share it.
    """

    def __init__(self, front: Front, listener: Listener, scratch: memoryview) -> None:
        self._front, self._listener, self._scratch = front, listener, scratch
        self._buffer = bytearray()
        self._put: list[int] = []  # The arguments of a `put` whose body comes next.
        # The bytes of that body that are still to be consumed, including CR LF.  A refused body is consumed too.
        self._missing = 0
        self._refusal = b""
        self._budgeted: tuple[int, asyncio.TimerHandle] | None = None
        self._is_running = self._is_advancing = self._is_blocked = self._is_paused = False
        self._is_overlong = self._is_busy = self._has_ended = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._socket = self._listener.connection(*map(transport.get_extra_info, ("sockname", "peername")))
        self._session = Session(self._front, self._send)

    def connection_lost(self, error: Exception | None) -> None:
        self._free_budget()
        self._session.close()
        self._buffer.clear()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._scratch

    def buffer_updated(self, nbytes: int) -> None:
        self._buffer += self._scratch[:nbytes]
        self._advance()

    def eof_received(self) -> bool:
        """Answer the commands already received, then close.  TLS cannot be half-closed, so it closes immediately."""
        self._has_ended = True
        self._session.stop_waiting()
        self._advance()
        return self._listener.tls is None

    def pause_writing(self) -> None:
        self._is_blocked = True

    def resume_writing(self) -> None:
        self._is_blocked = False
        self._advance()

    def _send(self, reply: bytes) -> None:
        self._is_running = False
        if not self._transport.is_closing():
            self._transport.write(reply + b"\r\n")
            if not self._is_advancing:
                self._advance()

    def _advance(self) -> None:
        self._is_advancing, is_starved = True, False
        for _ in range(_TURN):
            if self._is_running or self._is_blocked or self._transport.is_closing():
                break
            if not (self._buffer and (self._take_body() if self._missing else self._take_line())):
                is_starved = True
                break
        else:
            asyncio.get_running_loop().call_soon(self._advance)
        self._is_advancing = False
        if self._has_ended:
            if is_starved:
                self._transport.close()
        elif self._is_paused != (not is_starved and len(self._buffer) > _READ_AHEAD):
            self._is_paused = not self._is_paused
            (self._transport.pause_reading if self._is_paused else self._transport.resume_reading)()
        if self._socket is not None and self._is_busy != bool(self._is_running or self._session.held):
            self._is_busy = not self._is_busy
            (self._socket.begin if self._is_busy else self._socket.end)()

    def _take_line(self) -> bool:
        end = self._buffer.find(b"\r\n")
        if end < 0:
            if len(self._buffer) > MAX_LINE + 1:
                self._is_overlong = True
                del self._buffer[:-1]
            return False
        line = self._buffer[:end].decode("latin-1")
        del self._buffer[: end + 2]
        if _HTTP.match(line):  # Any web page can make a browser send a request whose body holds commands.
            self._listener.refused("a client sends HTTP to the beanstalkd port")
            self._transport.close()
            return True
        try:
            if self._is_overlong:
                self._is_overlong = False
                raise BadLine(b"BAD_FORMAT")
            command, arguments = parse(line)
        except BadLine as bad:
            self._send(bad.args[0])
            return True
        self._front.counts[command] += 1
        if command == "put":
            self._expect_body(*arguments)
        elif command == "quit":
            self._transport.close()
        else:
            self._is_running = True
            self._session.run(command, arguments)
        return True

    def _expect_body(self, priority: int, delay: int, ttr: int, size: int, rest: str) -> None:
        self._put, self._missing, self._refusal = [priority, delay, ttr], size + 2, b""
        if size > self._front.max_job:
            self._refusal = b"JOB_TOO_BIG"
        elif rest:
            self._missing = 0
            self._send(b"BAD_FORMAT")
        elif size > _SMALL_BODY and self._front.body_bytes + size > _BODY_BUDGET:
            self._refusal = b"OUT_OF_MEMORY"
            self._listener.turned_away("the bodies of concurrent jobs exceed their budget")
        else:
            self._session.act_as("producers")
            if size > _SMALL_BODY:
                self._front.body_bytes += size
                self._budgeted = size, asyncio.get_running_loop().call_later(_BODY_S, self._transport.abort)

    def _free_budget(self) -> None:
        if self._budgeted is not None:
            self._front.body_bytes -= self._budgeted[0]
            self._budgeted[1].cancel()
            self._budgeted = None

    def _take_body(self) -> bool:
        count = min(self._missing, len(self._buffer))
        if count < self._missing and not self._refusal:
            return False
        data = bytes(self._buffer[:count])
        del self._buffer[:count]
        self._missing -= count
        if self._missing:
            return False
        self._free_budget()
        if self._refusal or not data.endswith(b"\r\n"):
            self._send(self._refusal or b"EXPECTED_CRLF")
        else:
            self._is_running = True
            self._session.run("put", [*self._put, data[:-2]])
        return True
