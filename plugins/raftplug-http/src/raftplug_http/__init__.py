"""An HTTP service for the "kv" state machine: `raftplug node --machine kv --serve http://127.0.0.1:8080`.

server.py       the server and its settings
hosting.py      the public API that lets another package serve its own routes
protocol.py     a connection in front of uvicorn: answers small requests directly, and limits incomplete ones
heads.py        recognizes the requests that can be answered without uvicorn
endpoints.py    collects all routes of a node
routes.py       route classes; each route declares the access right that it requires
access.py       token checks, request limits and cross-origin protection
gateway.py      the routes of etcd's JSON gateway
etcd_json.py    the gateway's JSON encoding; raftplug_kv.etcd translates the requests
keys.py         the hraftd-compatible routes, and key changes as server-sent events
cluster.py      /status: the status of all nodes
metrics.py      /metrics
health.py       /healthz, /readyz
groups.py       reads the status and the gauges of every group
answers.py      request bodies and error responses
ranges.py       reads a key range of any size in pages, at one revision
buffers.py      charges request and response bodies to a memory budget
page/           the status page at /
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterator
from typing import TYPE_CHECKING, Any

from raftplug import hookimpl

if TYPE_CHECKING:
    from raftplug import Node
    from raftplug.kit.listener import Listener

__all__ = ["application", "raftplug_services"]


def application(node: Node, group: str, tokens: Collection[str] | None = None, listener: Listener | None = None) -> Any:
    """Return an ASGI application that serves one group of a node, to run in your own ASGI server.

    The application has no access control and no TLS: any client that reaches it can read and change all keys.

    Args:
        node: a running node.
        group: the name of a group that runs the state machine "kv".
        tokens: the passwords that `auth/authenticate` accepts.  It returns the password itself as the token.
        listener: the listener of raftplug's built-in server, which supplies the limits and the address.
    """
    from raftplug_http.endpoints import routes_of

    if isinstance(tokens, str):
        tokens = [tokens, *tokens.replace(",", " ").split()] if tokens else []  # As from a file or a variable.
    elif isinstance(tokens, Iterator):  # The first request would use it up.
        tokens = list(tokens)
    return routes_of(node, group, tokens, listener)


@hookimpl
def raftplug_services() -> dict[str, Callable[[Node, str, str], Awaitable[None]]]:
    """Register the HTTP service for the URL schemes http:// and https://."""
    # Import the server now, not when it is first run, so that a missing dependency is reported before the node starts.
    from raftplug_http.server import serve

    return {"http": serve, "https": serve}
