"""`Relay`: carries the listener's connections to grpcio.

grpcio cannot adopt a socket.  It listens on a Unix socket in a private directory, so that TLS, its reloading and the
connection budget are those of every other service.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Final

from raftplug.kit.listener import Connection
from raftplug_grpc.bursts import Bursts, CallCounter

_CHUNK: Final = 256 << 10
_FIRST_BYTES_S: Final = 30.0


class Relay:
    """Connects clients to the socket at `path`."""

    def __init__(self, directory: str) -> None:
        self.path = f"{directory}/grpc"
        self.bursts = Bursts()
        self._numbers = count()
        self._connections: dict[str, Connection] = {}

    def connection(self, peer: str) -> Connection | None:
        """The connection of a peer as grpcio names it; None if it is gone."""
        return self._connections.get(peer.rpartition("-")[2])

    async def talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, connection: Connection) -> None:
        """Copy both ways until one side closes."""
        first = await asyncio.wait_for(reader.readexactly(1), _FIRST_BYTES_S)
        name = str(next(self._numbers))
        with connection.costing(2), socket.socket(socket.AF_UNIX) as inner:
            inner.setblocking(False)
            inner.bind(f"{self.path}-{name}")
            os.unlink(f"{self.path}-{name}")
            await asyncio.get_running_loop().sock_connect(inner, self.path)
            answers, requests = await asyncio.open_unix_connection(sock=inner)
            counter = CallCounter()

            def forward(data: bytes) -> None:
                self.bursts.expected += counter.count(data)
                requests.write(data)

            forward(first)
            self._connections[name] = connection
            ways = (reader, forward, requests), (answers, writer.write, writer)
            copies = [asyncio.create_task(_copy(*way)) for way in ways]
            try:
                await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
            finally:
                del self._connections[name]
                requests.transport.abort()
                for each in copies:
                    each.cancel()


async def _copy(reader: asyncio.StreamReader, write: Callable[[bytes], None], writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(_CHUNK):
            write(data)
            await writer.drain()
