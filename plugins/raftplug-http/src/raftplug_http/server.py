"""The server behind `raftplug node --serve http://…`.  Its settings are query parameters of that URL."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import uvicorn
from raftplug_kv import Machine
from raftplug_kv.etcd import OPTIONS, limits_of

from raftplug import urls
from raftplug.errors import InvalidArgument, RaftplugError
from raftplug.kit.batching import counted_as
from raftplug.kit.listener import Listener
from raftplug_http import health, metrics
from raftplug_http.access import Access
from raftplug_http.groups import store_status
from raftplug_http.heads import Heads
from raftplug_http.protocol import Connections
from raftplug_http.routes import Routes

if TYPE_CHECKING:
    from raftplug import Node

_logger = logging.getLogger("raftplug.http")
_PORT: Final = 8080
_NEVER_S: Final = 10 * 365 * 24 * 3600
_STANDBY_AFTER_S: Final = 0.5  # Delay the standby server, so that a node that starts quickly opens its port only once.
LIMITS: Final = {"requests": 1_000, "streams": 10_000}  # Default limits on concurrent requests and streams.


def check(url: str) -> Listener:
    """Validate a service URL, and return its listener.  A node calls this before it starts.

    Raises:
        InvalidArgument: the URL, or a file that it names, is invalid.
    """
    listener = Listener(url, port=_PORT, options=LIMITS | OPTIONS, tls_scheme="https")
    if not listener.options["requests"]:
        raise InvalidArgument("HTTP option requests must be at least 1")
    limits_of(listener.options)
    if urls.scheme_of(listener.options["advertise"] or url) not in ("http", "https"):
        raise InvalidArgument("HTTP option advertise must be an http:// or https:// URL")
    return listener


def _uvicorn_protocol(application: Access) -> Any:
    """Return the protocol class that uvicorn uses for its setting `http="httptools"`."""
    config = uvicorn.Config(application, http="httptools", ws="none", lifespan="off", log_config=None)
    config.load()
    return config.http_protocol_class


def _is_worth_a_line(record: logging.LogRecord) -> bool:
    """Filter out the log record that uvicorn writes for each request cancelled at node shutdown."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))


async def serve(node: Node, group: str, url: str) -> None:
    """Serve HTTP until the node stops."""
    from raftplug_http.endpoints import routes_of

    listener = check(url)
    routes = routes_of(node, group, listener.tokens, listener)
    await run(listener, routes, f"serves {_address(url)}", await _not_kv(node, group))


async def standby(node: Node, group: str, url: str, reason: Callable[[], str]) -> None:
    """Serve health checks and metrics until the node has started.  `reason` returns why it has not started yet."""
    await asyncio.sleep(_STANDBY_AFTER_S)
    routes = Routes([*metrics.standby_routes(node, group), *health.standby_routes(reason)])
    await run(check(url), routes, f"answers health checks at {_address(url)}")


def _address(url: str) -> str:
    return f"{urlsplit(url).scheme}://{urlsplit(url).netloc}"


async def run(
    listener: Listener, routes: Routes, announcement: str, not_kv: str = "", *, guard: type[Access] = Access
) -> None:
    """Serve `routes` with uvicorn until cancelled.

    Args:
        listener: supplies the socket, TLS and tokens.  It must have the options in `LIMITS`.
        routes: the ASGI application.
        announcement: the message to log once the port is open.
        not_kv: the error message for key-value routes if the group does not run the "kv" state machine; else empty.
        guard: the middleware class that checks access.
    """
    access = guard(routes, listener, not_kv=not_kv)
    tls = listener.tls
    connections = Connections(Heads(routes, access), _uvicorn_protocol(access))
    protocol_factory: Any = connections.protocol
    config = uvicorn.Config(
        connections.application,
        interface="asgi3",
        log_config=None,
        access_log=False,
        lifespan="off",
        http=protocol_factory,
        ws="none",
        proxy_headers=False,
        server_header=False,
        timeout_graceful_shutdown=0,
        # Disable uvicorn's idle timeout, since some requests bypass uvicorn.  protocol.py closes idle connections.
        timeout_keep_alive=_NEVER_S,
        ssl_context_factory=None if tls is None else lambda *_: tls,
    )
    logging.getLogger("uvicorn.error").addFilter(_is_worth_a_line)
    with listener.listen(2 * sum(listener.options[name] for name in LIMITS)) as listening:
        _logger.info("%s", announcement)
        try:
            await uvicorn.Server(config).serve(sockets=[listening])
        finally:  # Close the connections, or clients would keep sending requests that are never read.
            connections.close()


vars(serve).update(check=check, standby=standby, machines=("kv", Machine, object))


async def _not_kv(node: Node, group: str) -> str:
    """Return the error message for key-value routes if the group does not run the "kv" state machine.

    Returns an empty string if the group runs "kv", or if its state machine cannot be determined.
    """
    with suppress(RaftplugError), counted_as(0):
        if not await node.read_async(store_status, group=group, consistency="stale", timeout=2):
            name = (await asyncio.to_thread(node.status, group)).get("machine")
            return f"this route needs the state machine kv, but group {group} runs {name or 'another one'}"
    return ""
