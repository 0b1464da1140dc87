"""Serves rqlite's routes on the raftplug-http server, and defines the permission that each route requires."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final
from urllib.parse import quote

from raftplug_http.hosting import LIMITS, STATUSES, Access, Buffers, Endpoint, Routes, run
from starlette.requests import ClientDisconnect, Request
from starlette.responses import PlainTextResponse, Response

from raftplug import Node, reading, urls
from raftplug.errors import InvalidArgument, RaftplugError
from raftplug.kit.listener import Listener, Right
from raftplug_sqlite.rqlite.answers import failure
from raftplug_sqlite.rqlite.members import Members
from raftplug_sqlite.rqlite.requests import Options
from raftplug_sqlite.rqlite.statements import Statements
from raftplug_sqlite.rqlite.transfers import Transfers

_PORT: Final = 4001
_STANDBY_AFTER_S: Final = 0.5  # If the node starts within this time, the port is opened only once.
Handler = Callable[[Request, Options], Awaitable[Response]]


class _Access(Access):
    basic = True

    def refuse(self, text: str, code: int) -> Response:
        headers = {"WWW-Authenticate": 'Basic realm="rqlite"'} if STATUSES[code] == 401 else None
        return PlainTextResponse(text.removeprefix("etcdserver: ") + "\n", STATUSES[code], headers)


def check(url: str) -> Listener:
    """Raise InvalidArgument if the URL, or a file that it names, is invalid."""
    listener = Listener(url, port=_PORT, options={**LIMITS, "streams": 0, "max_load": "4GB"})
    if not listener.options["requests"] or not reading.size(listener.options["max_load"]):
        raise InvalidArgument("rqlite options requests and max_load must be at least 1")
    if urls.scheme_of(listener.options["advertise"] or url) != "rqlite":
        raise InvalidArgument("rqlite option advertise must be a URL such as rqlite://db1.example.com:4001")
    return listener


async def serve(node: Node, group: str, url: str) -> None:
    """Serve until the node stops."""
    listener = check(url)
    buffers = Buffers(listener.turned_away)
    statements = Statements(node, group, buffers)
    transfers = Transfers(node, group, reading.size(listener.options["max_load"]))
    members = Members(node, group, "https" if listener.tls else "http")
    table: list[tuple[str, str, Handler, Right]] = [
        ("POST", "/db/execute", statements.execute, Right.WRITE),
        ("GET", "/db/query", statements.query, Right.READ),
        ("POST", "/db/query", statements.query, Right.READ),
        ("POST", "/db/request", statements.request, Right.WRITE),
        ("GET", "/db/backup", transfers.backup, Right.READ),
        ("POST", "/db/load", transfers.load, Right.ADMIN),
        ("POST", "/boot", transfers.load, Right.ADMIN),
        ("GET", "/status", members.status, Right.READ),
        ("GET", "/nodes", members.nodes, Right.READ),
        ("GET", "/leader", members.leader, Right.READ),
        ("GET", "/readyz", members.ready, Right.NONE),
        ("DELETE", "/remove", members.remove, Right.ADMIN),
        ("POST", "/snapshot", members.snapshot, Right.ADMIN),
    ]
    endpoints = [
        Endpoint(method, path, partial(_answer, node, handler), right, is_upload=handler == transfers.load)
        for method, path, handler, right in table
    ]
    address = urls.build("rqlite", listener.host, listener.port, "")
    await run(listener, Routes(endpoints, buffers), f"serves {address}", guard=_Access)


async def standby(reason: Callable[[], str], url: str) -> None:
    """Answer health checks until the node has started."""

    async def not_started(request: Request) -> Response:
        if request.url.path == "/readyz" and "noleader" in request.query_params:
            return PlainTextResponse("[+]node ok")
        return PlainTextResponse(f"[-]node has not started: {reason()}\n", 503)

    await asyncio.sleep(_STANDBY_AFTER_S)
    endpoints = [Endpoint(method, "/{path:path}", not_started, Right.NONE) for method in ("GET", "POST", "DELETE")]
    await run(check(url), Routes(endpoints), "answers rqlite's health checks", guard=_Access)


async def _answer(node: Node, handler: Handler, request: Request) -> Response:
    try:
        response = await handler(request, Options(request))
    except RaftplugError as error:
        response = failure(error)
    except ClientDisconnect:
        response = Response(status_code=400)
    except (sqlite3.Error, OSError) as error:
        response = PlainTextResponse(f"{error}\n", 500)
    response.headers["X-RQLITE-SERVED-BY"] = quote(str(node.id))
    return response
