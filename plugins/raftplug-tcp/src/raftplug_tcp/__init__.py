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
        TransportError: a node cannot listen; `may_pass` is set while its host name does not resolve to this machine.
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


vars(open_tcp).update(check_url=_check_url, path_options=("certificate", "key", "ca"))


@hookimpl
def raftplug_clusters() -> dict[str, Callable[..., Cluster]]:
    """Provide the scheme tcp://."""
    return {"tcp": open_tcp}
