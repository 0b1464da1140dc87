"""The checks behind a service's liveness and readiness probes."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from raftplug._base.metering import nothing
from raftplug.errors import RaftplugError
from raftplug.problems import problems_in
from raftplug.wire.overview import UNAVAILABLE

if TYPE_CHECKING:
    from raftplug.node.node import Node

__all__ = ["Liveness", "is_at_rest", "is_available", "unready"]


class Liveness:
    """Checks that a node's event loop runs, which needs no quorum or transport.  Concurrent checks share one call.

    Args:
        node: a running node.
        timeout: seconds after which the loop counts as hanging.
    """

    def __init__(self, node: Node, timeout: float = 3.0) -> None:
        self._node = node
        self._timeout = timeout
        self._checking: asyncio.Task[str] | None = None

    async def failure(self) -> str:
        """Return why the node is not alive; empty if it is."""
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
    """Return whether a node's status shows a quiesced, applied group.  The loss of leader or quorum would end that."""
    return bool(row["quiesced"]) and not row["lag"] and row["ready"] and row["replica"] in ("serving", "witness")


def is_available(group: dict[str, Any]) -> bool:
    """Return whether an item of "groups" in `Client.status` passes `raftplug status --all-groups`."""
    return group.get("state") not in UNAVAILABLE


async def unready(node: Node, group: str, timeout: float, row: dict[str, Any] | None = None) -> str:
    """Return why a group cannot acknowledge a write, or this node cannot read it; empty if both can.  It wakes nobody.

    Args:
        node, group: a running node, and the name of one of its groups.
        timeout: seconds for the read, and as many for the status.
        row: the node's status of the group, if the caller has it.
    """
    try:
        row = row or await asyncio.wait_for(node.status_async(group), timeout)
        if row.get("voters") == [] and not row.get("waiting"):  # The group may well work without this node.
            codes = ", ".join(dict.fromkeys(each.code for each in problems_in(row))) or "it is catching up"
            return f"this node does not know the group's members yet ({codes}): see `raftplug status`"
        # An election may end during the read.  A failed migration needs a rollout, which an unready node would stall.
        if row["obstacle"] and row["obstacle"]["code"] not in ("no_leader", "migration_failed"):
            return f"{row['obstacle']['text']}: see `raftplug status`"
        level: Any = "stale" if is_at_rest(row) and not row["obstacle"] else "linearizable"
        # The loop ends the read at its timeout, with the precise reason.  The extra second is for a loop that hangs.
        await asyncio.wait_for(node.read_async(nothing, group=group, consistency=level, timeout=timeout), timeout + 1)
    except (RaftplugError, TimeoutError) as error:
        return str(error) or "this node is too busy to answer"
    return ""
