"""An open connection to a Redis: a non-blocking socket, the parser of its replies, and the encoding of commands.

redis-py opens the connection and logs in.  After that only its socket is used, because redis-py's own calls block, and
the transport must poll several sockets in one thread.  hiredis parses the replies.
"""

from __future__ import annotations

import socket
import ssl
from typing import Any, Final

import hiredis

from raftplug.transport import tls
from raftplug.transport.redis.errors import NO_REDIS, Lost, os_text

READ_BYTES: Final = 1 << 16
PARTIAL: Final = object()
"""A parser returns it while the reply is not complete."""
_TLS_RECORD_BYTES: Final = 1 << 14  # The most that one record holds.
_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Wire:
    """An open connection: a non-blocking socket, the bytes to send, and an incremental parser.

    Args:
        connection: of redis-py, after the handshake.

    Attributes:
        fd: the socket's file descriptor.
        is_plain: whether the socket has no TLS.
        has_progressed: a sign of life: bytes have arrived, or a part of a long write has left.  The caller clears it.
        out: the bytes to send.
        peer: IP address and port of the server, over TCP.
    """

    __slots__ = (
        "_buffer",
        "_connection",
        "_end_reason",
        "_parser",
        "_socket",
        "fd",
        "has_progressed",
        "is_plain",
        "out",
        "peer",
    )

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._socket: socket.socket = connection._sock  # redis-py has no public name for it.
        self._socket.setblocking(False)
        self.is_plain = not isinstance(self._socket, ssl.SSLSocket)
        self._parser = hiredis.Reader(notEnoughData=PARTIAL)
        self._buffer = bytearray(READ_BYTES)
        self._end_reason = ""  # Why the connection has ended, once it has.
        self.fd = self._socket.fileno()
        self.peer = self._socket.getpeername()[:2]
        self.has_progressed = False
        self.out = bytearray()

    def greeting(self, field: str) -> str:
        """Return a field of the server's reply to HELLO, which needs no right; empty if it is unknown, as in RESP2."""
        fields = getattr(self._connection, "handshake_metadata", None)
        value = fields.get(field.encode(), fields.get(field, "")) if isinstance(fields, dict) else ""
        return value.decode(errors="replace") if isinstance(value, bytes) else str(value)

    def flush(self) -> None:
        """Send as many bytes as the socket takes without blocking.

        Raises:
            Lost: the connection ended.
        """
        out = self.out
        while out:
            try:
                count = self._socket.send(out)
            except _WOULD_BLOCK:
                return
            except OSError as error:
                raise Lost(self._handle_error(error)) from None
            if count == len(out):
                out.clear()
                return
            del out[:count]
            self.has_progressed = True

    def read(self) -> list[Any]:
        """Return the complete replies that have arrived, also those before the end of the connection.

        Raises:
            Lost: the connection ended, and no reply is left.
        """
        while not self._end_reason:
            try:
                count = self._socket.recv_into(self._buffer)
            except _WOULD_BLOCK:
                break
            except OSError as error:
                self._end_reason = self._handle_error(error)
                break
            if not count:
                self._end_reason = "the server closed the connection"
                break
            self.has_progressed = True
            self._parser.feed(self._buffer, 0, count)  # type: ignore[arg-type]  # Its stub lacks bytearray.
            if count < READ_BYTES and self.is_plain:
                break  # The socket is empty, so save a system call.  TLS returns one record at a time.
        try:
            replies: list[Any] = list(iter(self._parser.gets, PARTIAL))
        except hiredis.ProtocolError:
            raise Lost(NO_REDIS) from None
        # RESP3 lets a server send notifications, which answer no command.
        if hiredis.PushNotification in map(type, replies):
            replies = [reply for reply in replies if not isinstance(reply, hiredis.PushNotification)]
        if self._end_reason and not replies:
            raise Lost(self._end_reason)
        return replies

    def _handle_error(self, error: OSError) -> str:
        """Clean up after an error of the socket, and return its text."""
        if not self.is_plain:
            tls.clear_errors()
        return os_text(error)

    def send_now(self, data: bytearray) -> int:
        """For the fast path over TLS: send what the socket takes, and return its size.  `read` reports an error."""
        try:
            return self._socket.send(data)
        except _WOULD_BLOCK:
            pass
        except OSError as error:
            self._end_reason = self._handle_error(error)
        return 0

    def receive_now(self, most: int) -> bytes:
        """For the fast path over TLS: return up to `most` bytes that have arrived.  `read` reports an error.

        It takes only whole records, because a poll would not see the rest of one that waits in OpenSSL.
        """
        data = b""
        try:
            while len(data) + _TLS_RECORD_BYTES <= most:
                record = self._socket.recv(_TLS_RECORD_BYTES)
                data += record
                if len(record) < _TLS_RECORD_BYTES:
                    break  # It ends a write of the server.  The next poll shows whether there is another.
        except _WOULD_BLOCK:
            pass
        except OSError as error:
            self._end_reason = self._handle_error(error)
        return data

    def feed(self, data: bytes) -> None:
        """Add bytes that the fast path has read from the socket, but not parsed.  `read` returns their replies."""
        self._parser.feed(data)

    def has_partial_reply(self) -> bool:
        """Return whether the parser holds the beginning of a reply."""
        return bool(self._parser.has_data())

    def close(self) -> None:
        """Close the connection."""
        self._connection.disconnect()

    def forked(self) -> None:
        """In a forked child: close its copy of the socket, and send nothing to the server."""
        self._socket.close()


def pack(*words: bytes) -> bytes:
    """Encode a command in RESP, the protocol of Redis: as an array of strings."""
    return b"*%d\r\n" % len(words) + b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words])


def pack_beginning(*words: bytes) -> bytes:
    """Encode a command without its last word, for which the array leaves room."""
    return b"*%d\r\n" % (len(words) + 1) + b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words])


def pack_last(word: bytes) -> bytes:
    """Encode one string, such as the last word of a command from `pack_beginning`."""
    return b"$%d\r\n%b\r\n" % (len(word), word)
