"""A peer-to-peer transport that needs no server: `raftplug node --url tcp://10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400`.

transport.py    manages connections: identifies the process behind each one, and sends it records and pings
sockets.py      sends and receives frames over non-blocking sockets; every message passes through it
handshake.py    proves knowledge of the cluster key
directory.py    the signed discovery records that nodes pass on to each other
dialing.py      decides which addresses to connect to, and when
addresses.py    parses the URL, and opens the listening socket
tls.py          TLS certificates
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from raftplug import hookimpl

if TYPE_CHECKING:
    from raftplug import Cluster

__all__ = ["open_tcp", "raftplug_clusters"]


def open_tcp(url: str, **options: Any) -> Cluster:
    """Open the TCP transport for one node or client.  `Node` and `Client` call this for a tcp:// URL.

    Args:
        url: `tcp://HOST:PORT,HOST:PORT`, with the URL options `listen`, `advertise`, `certificate`, `key` and `ca`.
        options: `own_id`, `cluster`, `prefix` and `settings`, which every transport receives.

    Raises:
        InvalidArgument: the URL or a file that it names is invalid.
        TransportError: a node cannot listen.  The error's `may_pass` attribute is set if the cause may be temporary,
            because the node's host name does not resolve to this host yet.
    """
    from raftplug_tcp.transport import Tcp

    return Tcp(url, **options)


def _check_url(url: str, *, has_key: bool, **more: Any) -> None:
    from raftplug_tcp.addresses import Options, require_loopback
    from raftplug_tcp.tls import Certificates

    options = Options(url)
    if options.files:
        Certificates(options.files)
    if not has_key:
        require_loopback(*options.seeds, options.listen, options.advertise)


vars(open_tcp).update(
    check_url=_check_url, path_options=("certificate", "key", "ca"), public_options=("listen", "advertise")
)


@hookimpl
def raftplug_clusters() -> dict[str, Callable[..., Cluster]]:
    """Register the transport for the tcp:// URL scheme."""
    return {"tcp": open_tcp}
