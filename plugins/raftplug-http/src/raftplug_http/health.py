"""/healthz and /readyz, both for a running node and for one that has not started yet."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from raftplug import Node
from raftplug.errors import RaftplugError, Unavailable
from raftplug.kit.listener import Right
from raftplug.kit.probes import Liveness, is_at_rest, unready
from raftplug.problems import problems_in
from raftplug_http.groups import statuses
from raftplug_http.routes import Endpoint

_READ_S: Final = 2.0
_NAMED: Final = 20


async def _alive(request: Request) -> Response:
    return PlainTextResponse("ok\n")


def routes(node: Node, served: str) -> list[Endpoint]:
    """Return the health check routes for a running node.  `served` is the group that the HTTP service exposes."""
    checking: asyncio.Task[list[str]] | None = None
    liveness = Liveness(node)

    async def alive(request: Request) -> Response:
        failure = await liveness.failure()
        return PlainTextResponse(f"{failure or 'ok'}\n", 503 if failure else 200)

    async def ready(request: Request) -> Response:
        nonlocal checking
        # Anyone can call this route without a token, so limit its cost: concurrent requests share one check.
        if checking is None or checking.done():
            checking = asyncio.create_task(_failures(node, served))
        failures = await asyncio.shield(checking)
        return PlainTextResponse("\n".join(failures[:_NAMED] or ["ok"]) + "\n", 503 if failures else 200)

    return [Endpoint("GET", "/healthz", alive, Right.NONE), Endpoint("GET", "/readyz", ready, Right.NONE)]


def standby_routes(reason: Callable[[], str]) -> list[Endpoint]:
    """Return the routes for a node that has not started.  Paths other than the health checks respond with 503."""

    async def not_ready(request: Request) -> Response:
        return PlainTextResponse(f"this node has not started: {reason()}\n", 503)

    async def unavailable(request: Request) -> Response:
        raise Unavailable("this node has not started")

    return [
        Endpoint("GET", "/healthz", _alive, Right.NONE),
        Endpoint("GET", "/readyz", not_ready, Right.NONE),
        *(Endpoint(method, "/{path:path}", unavailable, Right.NONE) for method in ("GET", "POST", "DELETE")),
    ]


async def _failures(node: Node, served: str) -> list[str]:
    """Return one line for each of the node's groups that is not ready, with the reason.

    A group is not ready if it cannot acknowledge a write or serve a read, or if a rolling upgrade must wait for this
    node's replica.  `served`, the group that the HTTP service exposes, is always checked.  Other groups are skipped if
    they are healthy and quiesced (idle, without heartbeats).
    """
    try:
        rows = await statuses(node)
    except RaftplugError as error:
        return [str(error)]
    doubtful = [group for group, row in rows.items() if group == served or row["obstacle"] or not is_at_rest(row)]
    errors = await asyncio.gather(*(_failure(node, group, rows[group]) for group in doubtful))
    return [f"group {group}: {error}" for group, error in zip(doubtful, errors, strict=True) if error]


async def _failure(node: Node, group: str, row: dict[str, Any]) -> str | None:
    """Return why a group is not ready on this node, or None if it is.  `row` is the node's status of that group."""
    # While a rolling restart adds or removes a group, the group may not exist yet, or too few nodes may be
    # configured for it to form a quorum.  Treat such a group as ready, so that the restart can continue.
    if row.get("waiting") or row.get("lacks_nodes"):
        return None
    codes, obstacle = {each.code for each in problems_in(row)}, row["obstacle"]
    if "code_needed" in codes:
        # The installed state machine code cannot reproduce an outcome (a write's result and state change) that callers
        # may have seen.  Leave out the details, because this route needs no token.
        return "it needs other code: see `raftplug status`"
    if "checking_objects" in codes:
        return "this replica is checking its objects against changed code"
    if "index_building" in codes and not row["ready"]:
        return "this replica is building its indexes"
    # Readiness is normally tested with a read, except in two cases.  A witness has no state to read.  And during a
    # rolling upgrade, this replica's code may differ from the code that determines the outcomes of writes.  Until the
    # upgrade is complete, each read would then need a new copy of the leader's state.
    # In both cases, report only `obstacle`: the reason, if any, why the group cannot acknowledge a write.
    if row["witness"] or (row["replica"] == "healing" and "code_differs" in codes and row["ready"]):
        return obstacle["text"] if obstacle else None
    failure = await unready(node, group, _READ_S, row)
    return failure or (None if row["ready"] else "this replica has not caught up with the leader's outcomes")
