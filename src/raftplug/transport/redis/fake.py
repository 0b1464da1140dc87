"""Lets the transport use an in-process fakeredis server, as applications do in their tests.

The transport polls sockets, but a fakeredis connection has no real socket.  So a `Bridge` creates a socket pair, and a
thread at the other end acts as the server: it parses each command, runs it on fakeredis, and encodes the reply.
"""

from __future__ import annotations

import contextlib
import socket
from typing import Any

import hiredis
import redis

from raftplug.runtime import threads
from raftplug.transport.redis.wire import READ_BYTES, pack_last


def is_fake(connection_class: Any) -> bool:
    """Return whether this class connects to a fakeredis server inside this process."""
    return any(each.__module__.startswith("fakeredis.") for each in getattr(connection_class, "__mro__", ()))


class Bridge:
    """Gives a fakeredis connection a real socket.  Provides `_sock` and `disconnect`, which `Wire` needs."""

    def __init__(self, connection: Any) -> None:
        self._sock, server_end = socket.socketpair()
        threads.start("raftplug-fakeredis", _serve, server_end, connection)

    def disconnect(self) -> None:
        """Close the socket; the thread ends after its current command."""
        self._sock.close()


def _serve(server_end: socket.socket, connection: Any) -> None:
    """Execute the commands from the socket on `connection`, until either is closed."""
    commands = hiredis.Reader()
    with server_end, contextlib.suppress(OSError, redis.RedisError):
        while data := server_end.recv(READ_BYTES):
            commands.feed(data)
            while words := commands.gets():
                try:
                    connection.send_command(*words)
                    reply = _encode(connection.read_response(disable_decoding=True))
                except redis.ResponseError as error:
                    one_line = " ".join(str(error).split())
                    reply = b"-%b\r\n" % one_line.encode()
                server_end.sendall(reply)
    connection.disconnect()


def _encode(reply: Any) -> bytes:
    """Encode a reply in RESP3, the protocol of Redis."""
    if reply is None:
        return b"_\r\n"
    if isinstance(reply, int):
        return b":%d\r\n" % reply
    if isinstance(reply, dict):
        return b"%%%d\r\n" % len(reply) + b"".join(_encode(each) for pair in reply.items() for each in pair)
    if isinstance(reply, list | tuple):
        return b"*%d\r\n" % len(reply) + b"".join(map(_encode, reply))
    return pack_last(reply if isinstance(reply, bytes) else str(reply).encode())
