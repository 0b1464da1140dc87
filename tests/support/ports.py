"""Loopback ports for tests."""

from __future__ import annotations

import atexit
import contextlib
import socket

_held = socket.socket()
_held.bind(("127.0.0.1", 0))
atexit.register(_held.close)

REFUSED = f"127.0.0.1:{_held.getsockname()[1]}"
"""An address that refuses connections: this process holds the port and never listens.  Keep it out of test ids."""
REFUSED_URL = f"redis://{REFUSED}"


def free_ports(count: int) -> list[int]:
    """Ports of the loopback interface that nothing uses."""
    with contextlib.ExitStack() as sockets:
        listeners = [sockets.enter_context(socket.socket()) for _ in range(count)]
        for listener in listeners:
            listener.bind(("127.0.0.1", 0))
        return [listener.getsockname()[1] for listener in listeners]


def redirect_port_one(monkeypatch):
    """tooz's suite expects localhost:1 to refuse connections; send it to `REFUSED`."""
    resolve = socket.getaddrinfo

    def redirected(host, port, *arguments, **options):
        return resolve(*(_held.getsockname() if port == 1 else (host, port)), *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", redirected)
