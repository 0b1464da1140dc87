"""Passes each step of a consistent cut to all the groups that it names.

One request covers all groups of a node.  Writes wait until every group has paused, so a backup of a thousand groups
must not need a thousand requests.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from raftplug.base.ids import check_group, group_number
from raftplug.base.operations import Cut
from raftplug.errors import InvalidArgument, PermissionDenied
from raftplug.wire.cut import Step
from raftplug.wire.grant import Grant, Right

if TYPE_CHECKING:
    from raftplug.core import Driver


def step_all(
    drivers: Mapping[str, Driver], mark_ready: Callable[[Driver], None], operation: Cut, grant: Grant | None
) -> dict[str, Any]:
    """Carry out `operation` in each of its groups that this node runs, and return their rows: see `raftplug.wire.cut`.

    `grant` has the rights of the sender's client key, and is None if the sender has the cluster key.
    """
    if operation.step not in list(Step):
        raise InvalidArgument(f"a cut has no step {operation.step!r}")
    groups = [check_group(group) for group in operation.groups]
    for group in groups:
        if grant is not None and not grant.allows(group_number(group), Right.BACKUP):
            raise PermissionDenied(f"the client key {grant.name!r} lacks the right 'backup' in group {group!r}")
    rows = {}
    for group in filter(drivers.__contains__, groups):
        mark_ready(drivers[group])
        rows[group] = drivers[group].cuts.step(operation.id, Step(operation.step), operation.pause_ms)
    return rows
