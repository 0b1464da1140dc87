"""A program that serves fakeredis on a port and a unix socket, for `EmbeddedServer` on a host without a real server.

Its arguments are the port, the socket's path and the log's path.  As a process of its own it can be killed and
suspended.  It imports nothing of raftplug.
"""

from __future__ import annotations

import itertools
import os
import socket
import sys
import threading
from pathlib import Path
from typing import Any


class _Connection(socket.socket):
    """The server's end of a client's connection."""

    def sendall(self, data: Any, flags: int = 0, /) -> None:
        """Wait for room: fakeredis makes the descriptor non-blocking, which would cut off a large reply."""
        was_blocking = os.get_blocking(self.fileno())
        os.set_blocking(self.fileno(), True)
        try:
            super().sendall(data, flags)
        finally:
            os.set_blocking(self.fileno(), was_blocking)


def _server(family: socket.AddressFamily, address: Any) -> Any:
    """Return a fakeredis server that listens at `address`.  The import is here, so that its failure is in the log."""
    from fakeredis import TcpFakeServer

    client_numbers = itertools.count()

    class Server(TcpFakeServer):
        address_family = family
        request_queue_size = 511  # The backlog of a real Redis.

        def get_request(self) -> tuple[socket.socket, Any]:
            accepted, _ = self.socket.accept()
            connection = _Connection(fileno=accepted.detach())
            if family == socket.AF_INET:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # fakeredis tells clients apart by address, and those of a unix socket have none.
            return connection, ("client", next(client_numbers))

    return Server(address)


def serve(port: int, path: str) -> None:
    """Serve the same data at both addresses until the process is ended."""
    tcp = _server(socket.AF_INET, ("127.0.0.1", port))
    Path(path).unlink(missing_ok=True)  # A killed server leaves it.
    unix = _server(socket.AF_UNIX, path)
    unix.fake_server = tcp.fake_server
    threading.Thread(target=tcp.serve_forever, daemon=True).start()
    unix.serve_forever()


if __name__ == "__main__":
    _, port_text, socket_path, log_path = sys.argv
    os.dup2(os.open(log_path, os.O_WRONLY | os.O_CREAT, 0o600), sys.stderr.fileno())
    serve(int(port_text), socket_path)
