"""HTTP for the state machine "kv": `raftplug node --machine kv --serve http://127.0.0.1:8080`.

server.py       the server, and its settings
hosting.py      the public names with which another package serves its own routes
protocol.py     one connection, in front of uvicorn: direct answers, and bounds for incomplete requests
heads.py        the requests that a connection answers by itself
endpoints.py    all routes of a node
routes.py       routes, each with the right that it requires
access.py       tokens, limits, and requests of other sites
gateway.py      the routes of etcd's JSON gateway
etcd_json.py    its JSON; the translation is in raftplug_kv.etcd
keys.py         the routes of hraftd, and changes as server-sent events
cluster.py      /status: the figures of all nodes
metrics.py      /metrics
health.py       /healthz, /readyz
groups.py       the status and the gauges of every group
answers.py      bodies and errors
page/           the page at /
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING, Any

from raftplug import hookimpl

if TYPE_CHECKING:
    from raftplug import Node
    from raftplug.kit.listener import Listener

__all__ = ["application", "raftplug_services"]


def application(node: Node, group: str, tokens: Collection[str] | None = None, listener: Listener | None = None) -> Any:
    """Return the ASGI application for a group of a node, for a server of your own.

    It has no access control and no TLS: each client that reaches it can read and change all keys.

    Args:
        node: a running node.
        group: the name of a group that runs the state machine "kv".
        tokens: the passwords that `auth/authenticate` accepts, and returns as the token.
        listener: that of raftplug's own server, which has the limits and the address.
    """
    from raftplug_http.endpoints import routes_of

    return routes_of(node, group, tokens, listener)


@hookimpl
def raftplug_services() -> dict[str, Callable[[Node, str, str], Awaitable[None]]]:
    from raftplug_http.server import serve  # Here: a missing module is an error before the node starts.

    return {"http": serve, "https": serve}
