"""What records tell of two clusters' past: whether one is a copy of the other, and what the original did since.

A *copy* is a cluster that was restored from a backup of another, its *original*, or recovered from one of its data
directories.  Its records name the original, and say when the copy was made.  Every record also has the `Tenure` of its
directory: when it had a leader and a write.  `rivalry` decides on these answers.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from raftplug._base.constants import NEVER
from raftplug.wire.directory_record import NodeRecord

Side = Sequence[NodeRecord]
"""Records of one cluster; at least one."""


# -- descent -----------------------------------------------------------------------------------------------------------


def restored_mark(cluster_id: bytes, at_ms: int = 0) -> bytes:
    """Stands among the replaced ids for the cluster that was copied, with the time of the restore or recovery."""
    return hashlib.blake2b(cluster_id, digest_size=10, person=b"raftplug parent").digest() + at_ms.to_bytes(6)


def split_ids(replaced: bytes) -> list[bytes]:
    """The cluster ids and marks in a record's `replaces`."""
    return [replaced[at : at + 16] for at in range(0, len(replaced), 16)]


def is_copy(copy: Side, other: Side) -> bool:
    """Whether `copy` was restored or recovered from `other`."""
    return any(_copied_ms(node.replaces, other) is not None for node in copy)


def is_sibling(one: NodeRecord, other: NodeRecord) -> bool:
    """Whether both were last copied from one cluster, to different addresses: by other backups, or other peers."""
    return bool(one.replaces) and one.replaces[-16:-6] == other.replaces[-16:-6] and one.names != other.names


def _is_recovered(copy: Side, original: Side) -> bool:
    return any(original[0].cluster_id in split_ids(node.replaces) for node in copy)


def _copied_ms(replaced: bytes, original: Side) -> int | None:
    """When a cluster with these `replaced` ids was made from `original`: None if it was not, NEVER if it is unknown."""
    _, mark, rest = replaced.partition(restored_mark(original[0].cluster_id)[:10])
    if mark:
        return int.from_bytes(rest[:6])
    return NEVER if original[0].cluster_id in split_ids(replaced) else None


def _made_ms(copy: Side, other: Side) -> int | None:
    """When `copy` was made from `other`, or from an ancestor of both after `other` came here; by the reader's clock.

    Whatever the clock of the restoring host said, a copy is made before it runs.
    """
    node = max(copy, key=lambda node: len(node.replaces))
    at_ms = _copied_ms(node.replaces, other)
    if at_ms == NEVER:
        return NEVER
    if at_ms is None:
        has_common_ancestor = any(id[:10] in theirs.replaces for id in split_ids(node.replaces) for theirs in other)
        if not has_common_ancestor or is_copy(other, copy) or since_ms(copy) <= since_ms(other):
            return None
        at_ms = int.from_bytes(node.replaces[-6:])
    return min(at_ms + node.skew_ms, since_ms(copy) or NEVER)


# -- what a cluster has done -------------------------------------------------------------------------------------------


def is_led(side: Side) -> bool:
    """Whether the cluster has a leader now."""
    return any(node.claim.is_led for node in side)


def since_ms(side: Side) -> int:
    """When the cluster first ran under this prefix."""
    return min(node.tenure.since_ms for node in side)


def taken_ms(side: Side) -> int:
    """When the cluster was last told to take over; 0 if never."""
    return max(node.tenure.taken_ms for node in side)


def had_leader(side: Side, at_ms: int) -> bool:
    """Whether the cluster had a leader at a time.  It is not enough that it was down then, and has come back."""
    return any(node.tenure.had_leader(at_ms) for node in side)


def went_on(side: Side, at_ms: int) -> bool:
    """Whether the cluster had a leader at a time, or has acknowledged a write since."""
    return had_leader(side, at_ms) or any(node.tenure.written_ms > at_ms for node in side)


# -- a copy and its original -------------------------------------------------------------------------------------------


def is_outlived(copy: Side, other: Side) -> bool:
    """Whether `other` went on serving after `copy` was made from it, or from an ancestor that the two share."""
    made_ms = _made_ms(copy, other)
    return made_ms is not None and went_on(other, made_ms)


def follows_loss(copy: Side, other: Side) -> bool:
    """Whether `copy` was made to replace `other`, which had no leader at that time."""
    made_ms = _made_ms(copy, other)
    if made_ms is None or had_leader(other, made_ms):
        return False
    if any(node.tenure.origin for node in copy) and since_ms(other) < since_ms(copy):
        return False  # It was made for another prefix, as a drill is.
    return not (_is_recovered(copy, other) and _has_removed(other, copy))


def was_abandoned(copy: Side, original: Side) -> bool:
    """Whether the operator has evidently gone back to the original since the copy was made."""
    made_ms = _made_ms(copy, original) or 0
    if is_outlived(copy, original):
        return True
    serving = {node.id for node in original if node.claim.is_led and node.tenure.led_ms > made_ms}
    if is_led(copy) or not serving:
        return False
    if any(node.id in serving and not node.tenure.led_ms for node in copy):
        return True  # The node's own directory serves, so a spare copy of it was recovered.
    # A directory of 0.4.0 does not say where it has had its elections.  It may have served here.
    is_unplaced = all(node.cluster_id and not (node.tenure.led_ms or node.tenure.origin) for node in copy)
    # A recovery uses up the survivor's directory, so old nodes that elect a leader are no sign of going back.
    return not (_is_recovered(copy, original) or is_unplaced)


def is_replaced(side: Side, recovered: bytes, now_ms: int) -> bool:
    """Whether the word of a stopped cluster, that it was recovered from this one, is of the past and still holds."""
    at_ms = _copied_ms(recovered, side) or 0
    is_overridden = taken_ms(side) > (0 if at_ms == NEVER else at_ms) or now_ms < at_ms < NEVER
    return side[0].cluster_id in split_ids(recovered) and not (went_on(side, at_ms) or is_overridden)


def _has_removed(side: Side, nodes: Side) -> bool:
    """Whether a cluster has removed all of `nodes`.  A node that was down at the time does not know it."""
    ids = {str(node.id) for node in nodes}
    others = [node for node in side if str(node.id) not in ids]
    informed = [node for node in others if node.claim.is_led] or others
    said_ms = max((node.tenure.led_ms for node in informed), default=0) or NEVER  # A killed node's record stays.
    informed = informed + [node for node in others if node.tenure.led_ms > said_ms and not node.is_starting]
    return bool(informed) and all(ids.issubset(node.claim.removed) for node in informed)
