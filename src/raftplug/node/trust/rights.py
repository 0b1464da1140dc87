"""The right that a client key needs for each kind of request and message.  Anything unlisted needs the cluster key."""

from __future__ import annotations

from typing import Any, Final

from raftplug.base import operations as ops
from raftplug.base.constants import FRAGMENT, REQUEST, ItemKind, MessageKind
from raftplug.core import decode
from raftplug.wire import administration as admin
from raftplug.wire.flow_control import kind_in
from raftplug.wire.frames import Item
from raftplug.wire.permissions import Permissions, Right

_QUERIES: Final = (ops.Ask, ops.Await)
OF_REQUESTS: Final[dict[type, Right]] = {
    **dict.fromkeys((ops.Ask, ops.Await, ops.Keep, ops.ReadIndex, ops.ShowLeadership, ops.ShowStatus), Right.READ),
    **dict.fromkeys((admin.ListMembers, admin.ListGroups), Right.READ),
    **dict.fromkeys((ops.Propose, ops.OpenSession, ops.CloseSession, ops.RemoveSessions), Right.WRITE),
    **dict.fromkeys((ops.MakeSnapshot, ops.Cut, admin.RecordBackup), Right.BACKUP),
    **dict.fromkeys((ops.TransferLeadership, ops.Erase), Right.CLUSTER),
    **dict.fromkeys((admin.Change, admin.Join, admin.Renew, admin.ChangeGroup), Right.CLUSTER),
}
OF_ITEMS: Final[dict[int, Right | None]] = {
    # Any key may send these.  A request is checked once it is reassembled, so that a denial can be sent back.
    **dict.fromkeys((ItemKind.REQUEST, ItemKind.FRAGMENT, ItemKind.RECEIPT, ItemKind.NODE_HEARTBEAT)),
    ItemKind.PIECE_REQUEST: Right.BACKUP,
    **dict.fromkeys((*MessageKind, ItemKind.QUIESCE, ItemKind.QUIESCE_RESPONSE, ItemKind.REPLY), Right.CLUSTER),
    **dict.fromkeys((ItemKind.DIGESTS, ItemKind.MACHINE_VERSION, ItemKind.HOLD, ItemKind.REPORT), Right.CLUSTER),
    **dict.fromkeys((ItemKind.DISPLACED, ItemKind.INCARNATIONS_WANTED, ItemKind.INCARNATIONS), Right.CLUSTER),
    **dict.fromkeys((ItemKind.GREETING, ItemKind.RENEW, ItemKind.PIECE), Right.CLUSTER),
}


def right_for(operation: ops.Operation, machine: Any) -> Right:
    """Return the right that a client key needs to make this request to a group with this state machine."""
    if isinstance(operation, _QUERIES) and _needs_write(machine, operation.query):
        return Right.WRITE
    request = admin.decode(operation.verb, operation.arguments) if type(operation) is ops.Administer else operation
    return OF_REQUESTS.get(type(request)) or Right.CLUSTER


def may_send(permissions: Permissions, item: Item) -> bool:
    """Return whether a client whose key has these `permissions` may send this message (`item`)."""
    # A fragment is part of a large message, which could be a leader's log entries.  So check the kind of that message:
    # only requests are allowed, and kind 0, which merely asks the receiver to acknowledge fragments.
    if item.kind == FRAGMENT:
        return kind_in(item.body) in (REQUEST, 0)
    right = OF_ITEMS.get(item.kind, Right.CLUSTER)
    return right is None or permissions.allows(item.group, right)


def _needs_write(machine: Any, query: bytes) -> bool:
    """Return whether the state machine says that this encoded query needs the right to write."""
    try:
        return hasattr(machine, "query_needs_write") and bool(machine.query_needs_write(decode(query)))
    except Exception:
        return True  # If the state machine cannot classify the query, assume that it may write.
