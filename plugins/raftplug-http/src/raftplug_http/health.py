"""/healthz and /readyz, also of a node that has not started yet."""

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
    """The routes of a running node."""
    checking: asyncio.Task[list[str]] | None = None
    liveness = Liveness(node)

    async def alive(request: Request) -> Response:
        failure = await liveness.failure()
        return PlainTextResponse(f"{failure or 'ok'}\n", 503 if failure else 200)

    async def ready(request: Request) -> Response:
        nonlocal checking
        if checking is None or checking.done():  # The route needs no token, so concurrent requests share one check.
            checking = asyncio.create_task(_failures(node, served))
        failures = await asyncio.shield(checking)
        return PlainTextResponse("\n".join(failures[:_NAMED] or ["ok"]) + "\n", 503 if failures else 200)

    return [Endpoint("GET", "/healthz", alive, Right.NONE), Endpoint("GET", "/readyz", ready, Right.NONE)]


def standby_routes(reason: Callable[[], str]) -> list[Endpoint]:
    """The routes of a node that has not started; the last ones match every path."""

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
    """A line for each group that cannot acknowledge a write or answer a read, or in which a rollout must wait."""
    try:
        rows = await statuses(node)
    except RaftplugError as error:
        return [str(error)]
    doubtful = [group for group, row in rows.items() if group == served or row["obstacle"] or not is_at_rest(row)]
    errors = await asyncio.gather(*(_failure(node, group, rows[group]) for group in doubtful))
    return [f"group {group}: {error}" for group, error in zip(doubtful, errors, strict=True) if error]


async def _failure(node: Node, group: str, row: dict[str, Any]) -> str | None:
    if row.get("waiting") or row.get("lacks_nodes"):  # A rolling restart adds or drops it, and must go on.
        return None
    codes, obstacle = {each.code for each in problems_in(row)}, row["obstacle"]
    if "code_needed" in codes:
        return "it needs other code: see `raftplug status`"  # The cause is not for a route without a token.
    # A witness has no state.  Under other code's writes each read needs a new copy, which only the rollout ends.
    if row["witness"] or (row["replica"] == "healing" and "code_differs" in codes and row["ready"]):
        return obstacle["text"] if obstacle else None
    failure = await unready(node, group, _READ_S, row)
    return failure or (None if row["ready"] else "this replica has not caught up with the leader's outcomes")
