"""A transport without a server: `raftplug node --url tcp://10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400`.

transport.py    which process is behind each connection, and what it is told
sockets.py      frames over non-blocking sockets: the path of every message
handshake.py    proof of the cluster key
directory.py    the signed records that spread between nodes
dialing.py      which addresses to connect to, and when
addresses.py    the URL, and the listening socket
tls.py          certificates
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from raftplug import hookimpl

if TYPE_CHECKING:
    from raftplug import Cluster

__all__ = ["open_tcp", "raftplug_clusters"]


def open_tcp(url: str, **options: Any) -> Cluster:
    """Open the transport of one process.  `Node` and `Client` call this for a tcp:// URL.

    Args:
        url: tcp://HOST:PORT,HOST:PORT with the options listen, advertise, certificate, key and ca.
        options: own_id, cluster, prefix and settings, as every transport gets them.

    Raises:
        InvalidArgument: the URL or a file that it names is invalid.
        TransportError: a node cannot listen.
    """
    from raftplug_tcp.transport import Tcp

    return Tcp(url, **options)


@hookimpl
def raftplug_clusters() -> dict[str, Callable[..., Cluster]]:
    """Provide the scheme tcp://."""
    return {"tcp": open_tcp}
