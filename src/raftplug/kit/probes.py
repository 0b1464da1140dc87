"""The checks behind a service's liveness and readiness probes."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from raftplug.base.metering import nothing
from raftplug.errors import RaftplugError
from raftplug.problems import problems_in
from raftplug.wire.overview import UNAVAILABLE

if TYPE_CHECKING:
    from raftplug.node.node import Node

__all__ = ["Liveness", "is_at_rest", "is_available", "unready"]


class Liveness:
    """Checks that a node's event loop is running.

    The check needs neither a quorum nor the transport.  Concurrent checks share one call into the loop.

    Args:
        node: a running node.
        timeout: how many seconds the loop may take to respond before it counts as hung.
    """

    def __init__(self, node: Node, timeout: float = 3.0) -> None:
        self._node = node
        self._timeout = timeout
        self._checking: asyncio.Task[str] | None = None

    async def failure(self) -> str:
        """Return the reason why the node is not alive, or an empty string if it is alive."""
        if self._checking is None or self._checking.done():
            self._checking = asyncio.create_task(self._check())
        return await asyncio.shield(self._checking)

    async def _check(self) -> str:
        try:
            await asyncio.wait_for(self._node._ping(), self._timeout)
        except RaftplugError as error:
            return str(error)
        except TimeoutError:
            return f"this node's event loop has not answered for {self._timeout:g} s: check its disk, and restart it"
        return ""


def is_at_rest(row: dict[str, Any]) -> bool:
    """Return whether a node's status of a group shows it quiesced (idle, without heartbeats) and fully applied.

    Losing the leader or the quorum would end quiescence, so such a group needs no further check.
    """
    return bool(row["quiesced"]) and not row["lag"] and row["ready"] and row["replica"] in ("serving", "witness")


def is_available(group: dict[str, Any]) -> bool:
    """Return whether an item of "groups" in `Client.status` passes `raftplug status --all-groups`."""
    return group.get("state") not in UNAVAILABLE


async def unready(node: Node, group: str, timeout: float, row: dict[str, Any] | None = None) -> str:
    """Return why a group cannot acknowledge writes or this node cannot read it, or an empty string if both work.

    The check does not wake a quiesced group.

    Args:
        node, group: a running node, and the name of one of its groups.
        timeout: the timeout in seconds, applied separately to the status request and to the read.
        row: the node's status of the group, if the caller already has it.
    """
    try:
        row = row or await asyncio.wait_for(node.status_async(group), timeout)
        if row.get("voters") == [] and not row.get("waiting"):  # The group may well work without this node.
            codes = ", ".join(dict.fromkeys(each.code for each in problems_in(row))) or "it is catching up"
            return f"this node does not know the group's members yet ({codes}): see `raftplug status`"
        # Two obstacles do not count.  A missing leader may be elected during the read below.  A failed migration is
        # fixed by a rollout, which an unready node would stall.
        if row["obstacle"] and row["obstacle"]["code"] not in ("no_leader", "migration_failed"):
            return f"{row['obstacle']['text']}: see `raftplug status`"
        level: Any = "stale" if is_at_rest(row) and not row["obstacle"] else "linearizable"
        # The node's loop fails the read at its timeout, with a precise reason.  The extra second covers a hung loop.
        await asyncio.wait_for(node.read_async(nothing, group=group, consistency=level, timeout=timeout), timeout + 1)
    except (RaftplugError, TimeoutError) as error:
        return str(error) or "this node is too busy to answer"
    return ""
