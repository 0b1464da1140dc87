"""Loopback ports for tests."""

from __future__ import annotations

import atexit
import errno
import secrets
import socket

_held = socket.socket()
_held.bind(("127.0.0.1", 0))
atexit.register(_held.close)

REFUSED = f"127.0.0.1:{_held.getsockname()[1]}"
"""An address that refuses connections: this process holds the port and never listens.  Keep it out of test ids."""
REFUSED_URL = f"redis://{REFUSED}"

_PORTS = range(20_000, 32_768)  # Below those that the kernel assigns.
_CLAIMS = 40
_claims: list[socket.socket] = []
atexit.register(lambda: [each.close() for each in _claims])


def free_ports(count: int) -> list[int]:
    """Return loopback ports that stay free until their server starts, and while it restarts.

    The UDP port of the same number stays bound, which keeps parallel tests from choosing it.
    """
    while len(_claims) > _CLAIMS:
        _claims.pop(0).close()
    ports = []
    while len(ports) < count:
        claim, port = socket.socket(type=socket.SOCK_DGRAM), secrets.choice(_PORTS)
        try:
            claim.bind(("127.0.0.1", port))
            with socket.socket() as probe:
                probe.bind(("127.0.0.1", port))
        except OSError as error:
            claim.close()
            if error.errno != errno.EADDRINUSE:
                raise
        else:
            _claims.append(claim)
            ports.append(port)
    return ports


def redirect_port_one(monkeypatch):
    """tooz's suite expects localhost:1 to refuse connections; send it to `REFUSED`."""
    resolve = socket.getaddrinfo

    def redirected(host, port, *arguments, **options):
        return resolve(*(_held.getsockname() if port == 1 else (host, port)), *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", redirected)
