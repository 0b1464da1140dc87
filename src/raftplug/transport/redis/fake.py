"""Gives a connection of fakeredis the socket that the transport polls."""

from __future__ import annotations

import contextlib
import socket
from typing import Any

import hiredis
import redis

from raftplug._util import threads
from raftplug.transport.redis.wire import READ_BYTES, pack_last


def is_fake(connection_class: Any) -> bool:
    """Return whether this class connects to a fakeredis server inside this process."""
    return any(each.__module__.startswith("fakeredis.") for each in getattr(connection_class, "__mro__", ()))


class Bridge:
    """Stands for a redis-py connection.  A thread executes the commands from its socket on the given connection."""

    def __init__(self, connection: Any) -> None:
        self._sock, inner = socket.socketpair()
        threads.start("raftplug-fakeredis", _serve, inner, connection)

    def disconnect(self) -> None:
        """Close the socket; the thread ends after its current command."""
        self._sock.close()


def _serve(inner: socket.socket, connection: Any) -> None:
    commands = hiredis.Reader()
    with inner, contextlib.suppress(OSError, redis.RedisError):
        while data := inner.recv(READ_BYTES):
            commands.feed(data)
            while words := commands.gets():
                try:
                    connection.send_command(*words)
                    reply = _encode(connection.read_response(disable_decoding=True))
                except redis.ResponseError as error:
                    reply = b"-%b\r\n" % " ".join(str(error).split()).encode()
                inner.sendall(reply)
    connection.disconnect()


def _encode(reply: Any) -> bytes:
    if reply is None:
        return b"_\r\n"
    if isinstance(reply, int):
        return b":%d\r\n" % reply
    if isinstance(reply, dict):
        return b"%%%d\r\n" % len(reply) + b"".join(_encode(each) for pair in reply.items() for each in pair)
    if isinstance(reply, list | tuple):
        return b"*%d\r\n" % len(reply) + b"".join(map(_encode, reply))
    return pack_last(reply if isinstance(reply, bytes) else str(reply).encode())
