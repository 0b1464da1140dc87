"""Passes each phase of a consistent cut to all the groups that it names.

One request covers all groups of a node.  Writes wait until every group has paused, so a backup of a thousand groups
must not need a thousand requests.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from raftplug.base.ids import check_group, group_number
from raftplug.base.operations import Cut
from raftplug.errors import InvalidArgument, PermissionDenied
from raftplug.wire.cut import Phase
from raftplug.wire.permissions import Permissions, Right

if TYPE_CHECKING:
    from raftplug.core import Driver


def run_phase(
    drivers: Mapping[str, Driver], mark_ready: Callable[[Driver], None], operation: Cut, permissions: Permissions | None
) -> dict[str, Any]:
    """Carry out `operation` in each of its groups that this node runs, and return their rows: see `raftplug.wire.cut`.

    `permissions` are those of the sender's client key, or None if the sender has the cluster key.
    """
    if operation.phase not in list(Phase):
        raise InvalidArgument(f"a cut has no step {operation.phase!r}")
    groups = [check_group(group) for group in operation.groups]
    for group in groups:
        if permissions is not None and not permissions.allows(group_number(group), Right.BACKUP):
            raise PermissionDenied(f"the client key {permissions.name!r} lacks the right 'backup' in group {group!r}")
    rows = {}
    for group in filter(drivers.__contains__, groups):
        mark_ready(drivers[group])
        rows[group] = drivers[group].cuts.run_phase(operation.id, Phase(operation.phase), operation.pause_ms)
    return rows
