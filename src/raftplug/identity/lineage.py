"""Cluster lineage: whether one of two clusters is a copy of the other, and what the original has done since.

A *copy* is a cluster that was restored from a backup of another, its *original*, or recovered from one of its data
directories.  A copy may be the replacement of a lost cluster, or a mere drill, and `rivalry` must tell which.  The
evidence is in the nodes' discovery records:

* `replaces` is a sequence of 16-byte items, the latest last.  A restore adds a *mark*: 10 bytes of a digest of the
  original's id, and 6 bytes for the time.  A recovery adds the original's id itself, and then a mark.
* The *run history* (`RunHistory`) of the node's directory says when it had a leader and a write under the present
  prefix.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Final

from raftplug._base.constants import NEVER
from raftplug.wire.directory_record import NodeRecord

Side = Sequence[NodeRecord]
"""Records of one cluster; at least one."""

_ITEM_BYTES: Final = 16
_DIGEST_BYTES: Final = 10
_TIME_BYTES: Final = 6


# -- descent -----------------------------------------------------------------------------------------------------------


def restored_mark(cluster_id: bytes, at_ms: int = 0) -> bytes:
    """Return the mark that says that a copy was made of this cluster at this time."""
    digest = hashlib.blake2b(cluster_id, digest_size=_DIGEST_BYTES, person=b"raftplug parent").digest()
    return digest + at_ms.to_bytes(_TIME_BYTES)


def split_ids(replaced: bytes) -> list[bytes]:
    """Return the cluster ids and marks in a record's `replaces`."""
    return [replaced[at : at + _ITEM_BYTES] for at in range(0, len(replaced), _ITEM_BYTES)]


def is_copy(copy: Side, other: Side) -> bool:
    """Return whether `copy` was restored or recovered from `other`."""
    return any(_copied_ms(node.replaces, other) is not None for node in copy)


def is_sibling(one: NodeRecord, other: NodeRecord) -> bool:
    """Return whether both are copies of one cluster with different addresses: from other backups, or other peers."""
    last_digest = slice(-_ITEM_BYTES, -_TIME_BYTES)  # The last mark, without its time.
    has_same_original = bool(one.replaces) and one.replaces[last_digest] == other.replaces[last_digest]
    return has_same_original and one.names != other.names


def _is_recovered(copy: Side, original: Side) -> bool:
    """Return whether `copy` was made from a data directory of `original`, and not from a backup."""
    return any(original[0].cluster_id in split_ids(node.replaces) for node in copy)


def _copied_ms(replaced: bytes, original: Side) -> int | None:
    """Return when a cluster with these `replaced` items was made from `original`.

    That is None if it was not made from it, and NEVER if it was, but no mark has the time.
    """
    digest = restored_mark(original[0].cluster_id)[:_DIGEST_BYTES]
    _, mark, rest = replaced.partition(digest)
    if mark:
        return int.from_bytes(rest[:_TIME_BYTES])
    return NEVER if original[0].cluster_id in split_ids(replaced) else None


def _made_ms(copy: Side, other: Side) -> int | None:
    """Return when `copy` was made from `other`, by the reader's clock; None if it is no copy of it.

    Of two copies of one ancestor, the one that came to this prefix later counts as a copy of the other.  Otherwise a
    drill from an old backup would be a stranger to a production cluster that was itself restored.
    """
    node = max(copy, key=lambda node: len(node.replaces))  # Members that joined later may not have all items yet.
    at_ms = _copied_ms(node.replaces, other)
    if at_ms == NEVER:
        return NEVER
    if at_ms is None:
        digests = [item[:_DIGEST_BYTES] for item in split_ids(node.replaces)]
        has_common_ancestor = any(digest in theirs.replaces for digest in digests for theirs in other)
        if not has_common_ancestor or is_copy(other, copy) or since_ms(copy) <= since_ms(other):
            return None
        at_ms = int.from_bytes(node.replaces[-_TIME_BYTES:])
    # Whatever the clock of the restoring host said, a copy is made before it runs.
    first_run_ms = since_ms(copy) or NEVER  # 0 is unknown, and so sets no limit.
    return min(at_ms + node.skew_ms, first_run_ms)


# -- what a cluster has done -------------------------------------------------------------------------------------------


def is_led(side: Side) -> bool:
    """Return whether the cluster has a leader now."""
    return any(node.claim.is_led for node in side)


def since_ms(side: Side) -> int:
    """Return when the cluster first ran under this prefix."""
    return min(node.run_history.since_ms for node in side)


def taken_ms(side: Side) -> int:
    """Return when the cluster was last told to take over, or 0 if it never was."""
    return max(node.run_history.taken_ms for node in side)


def had_leader(side: Side, at_ms: int) -> bool:
    """Return whether the cluster had a leader at a time.  It is not enough that it has come back since."""
    return any(node.run_history.had_leader(at_ms) for node in side)


def went_on(side: Side, at_ms: int) -> bool:
    """Return whether the cluster had a leader at a time, or has acknowledged a write since."""
    return had_leader(side, at_ms) or any(node.run_history.written_ms > at_ms for node in side)


# -- a copy and its original -------------------------------------------------------------------------------------------


def is_outlived(copy: Side, other: Side) -> bool:
    """Return whether `other` went on serving after `copy` was made from it, so that the copy may lack writes."""
    made_ms = _made_ms(copy, other)
    return made_ms is not None and went_on(other, made_ms)


def follows_loss(copy: Side, other: Side) -> bool:
    """Return whether `copy` was made to replace `other`, which had no leader at that time."""
    made_ms = _made_ms(copy, other)
    if made_ms is None or had_leader(other, made_ms):
        return False
    if any(node.run_history.origin for node in copy) and since_ms(other) < since_ms(copy):
        return False  # It came from another prefix, so it was made for that one, as a drill is.
    # The directory of a removed node is stale.  Its cluster had gone on without it, so it cannot replace that.
    return not (_is_recovered(copy, other) and _has_removed(other, copy))


def was_abandoned(copy: Side, original: Side) -> bool:
    """Return whether the operator has evidently gone back to the original since the copy was made."""
    made_ms = _made_ms(copy, original) or 0
    if is_outlived(copy, original):
        return True
    # Without a write, the evidence is that the original has a leader again, and the copy has none.
    serving = {node.id for node in original if node.claim.is_led and node.run_history.led_ms > made_ms}
    if is_led(copy) or not serving:
        return False
    if any(node.id in serving and not node.run_history.led_ms for node in copy):
        return True  # The node's own directory serves, so a spare copy of it was recovered.
    # A copy that has a cluster id has had an election.  If its run history shows none, and no other prefix, its
    # directory is of release 0.4.0, which did not record that.  It may have served here.
    is_unplaced = all(node.cluster_id and not (node.run_history.led_ms or node.run_history.origin) for node in copy)
    # A recovery uses up the survivor's directory, so old nodes that elect a leader are no sign of going back.
    return not (_is_recovered(copy, original) or is_unplaced)


def is_replaced(side: Side, recovered: bytes, now_ms: int) -> bool:
    """Return whether a cluster must stay down because a recovered node, which has stopped since, replaces it.

    Such a node leaves a *farewell* record with its `replaces` when it stops, and `recovered` has the items of all of
    those.  Without that, old nodes could serve their stale state while the recovered cluster restarts.
    """
    if side[0].cluster_id not in split_ids(recovered):
        return False
    at_ms = _copied_ms(recovered, side) or 0
    is_dated = at_ms != NEVER
    # An order to take over overrides an earlier recovery, and any recovery whose time is unknown.
    was_told_later = taken_ms(side) > (at_ms if is_dated else 0)
    is_in_future = is_dated and now_ms < at_ms  # Then it is of another clock, and cannot be compared with anything.
    return not (went_on(side, at_ms) or was_told_later or is_in_future)


def _has_removed(side: Side, nodes: Side) -> bool:
    """Return whether a cluster has removed all of `nodes`.

    A node that was down at the time does not know it.  So only the best informed are asked: those with a leader, if
    there are any.
    """
    ids = {str(node.id) for node in nodes}
    others = [node for node in side if str(node.id) not in ids]
    informed = [node for node in others if node.claim.is_led] or others
    # A killed node's record goes on claiming a leader, so also ask those that had one later.  A starting node has not
    # read its logs yet.
    informed_ms = max((node.run_history.led_ms for node in informed), default=0) or NEVER  # 0: nobody is later.
    later = [node for node in others if node.run_history.led_ms > informed_ms and not node.is_starting]
    return bool(informed) and all(ids.issubset(node.claim.removed) for node in informed + later)
