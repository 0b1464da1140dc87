"""Cluster lineage: whether one of two clusters is a copy of the other, and what the original has done since.

A *copy* is a cluster that was restored from a backup of another cluster, its *original*, or recovered from one of the
original's data directories.  A copy may be the replacement for a lost cluster, or only a recovery drill, and `rivalry`
must tell which.  The evidence is in the nodes' discovery records:

* `replaces` is a sequence of 16-byte items, oldest first.  A restore appends a *mark*: a 10-byte digest of the
  original's id and a 6-byte timestamp.  A recovery appends the original's id itself, followed by a mark.
* The *run history* (`RunHistory`) of the node's data directory says when it had a leader and a write under the current
  key prefix.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Final

from raftplug.base.constants import NEVER
from raftplug.wire.directory_record import NodeRecord

Side = Sequence[NodeRecord]
"""The discovery records of one cluster; at least one."""

_ITEM_BYTES: Final = 16
_DIGEST_BYTES: Final = 10
_TIME_BYTES: Final = 6


# -- descent -----------------------------------------------------------------------------------------------------------


def restored_mark(cluster_id: bytes, at_ms: int = 0) -> bytes:
    """Return the 16-byte mark recording that this cluster was copied at `at_ms`."""
    digest = hashlib.blake2b(cluster_id, digest_size=_DIGEST_BYTES, person=b"raftplug parent").digest()
    return digest + at_ms.to_bytes(_TIME_BYTES)


def split_ids(replaced: bytes) -> list[bytes]:
    """Split a record's `replaces` into its 16-byte items: cluster ids and timestamp marks."""
    return [replaced[at : at + _ITEM_BYTES] for at in range(0, len(replaced), _ITEM_BYTES)]


def is_copy(copy: Side, other: Side) -> bool:
    """Return whether `copy` was restored or recovered from `other`."""
    return any(_copied_ms(node.replaces, other) is not None for node in copy)


def is_sibling(one: NodeRecord, other: NodeRecord) -> bool:
    """Return whether both are copies of one cluster, but have different addresses (from different backups or peers)."""
    last_digest = slice(-_ITEM_BYTES, -_TIME_BYTES)  # The last mark, without its time.
    has_same_original = bool(one.replaces) and one.replaces[last_digest] == other.replaces[last_digest]
    return has_same_original and one.names != other.names


def _is_recovered(copy: Side, original: Side) -> bool:
    """Return whether `copy` was made from a data directory of `original`, and not from a backup."""
    return any(original[0].cluster_id in split_ids(node.replaces) for node in copy)


def _copied_ms(replaced: bytes, original: Side) -> int | None:
    """Return when a cluster whose lineage is `replaced` was copied from `original`.

    The result is None if it is not a copy of `original`, and NEVER if it is a copy but the time was not recorded.
    """
    digest = restored_mark(original[0].cluster_id)[:_DIGEST_BYTES]
    _, mark, rest = replaced.partition(digest)
    if mark:
        return int.from_bytes(rest[:_TIME_BYTES])
    return NEVER if original[0].cluster_id in split_ids(replaced) else None


def _made_ms(copy: Side, other: Side) -> int | None:
    """Return when `copy` was made from `other`, by the reader's clock, or None if it is not a copy of `other`.

    If both are copies of one ancestor, the one that came to this key prefix later counts as a copy of the other.
    Otherwise a drill from an old backup would look unrelated to a production cluster that was itself restored.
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
    # Cap the time at the copy's first run, since the restoring host's clock may have been wrong.
    first_run_ms = since_ms(copy) or NEVER  # 0 means unknown, which sets no limit.
    return min(at_ms + node.skew_ms, first_run_ms)


# -- what a cluster has done -------------------------------------------------------------------------------------------


def is_led(side: Side) -> bool:
    """Return whether the cluster has a leader now."""
    return any(node.claim.is_led for node in side)


def since_ms(side: Side) -> int:
    """Return when the cluster first ran under this prefix."""
    return min(node.run_history.since_ms for node in side)


def taken_ms(side: Side) -> int:
    """Return when the cluster was last started with `take_over`, or 0 if it never was."""
    return max(node.run_history.taken_ms for node in side)


def had_leader(side: Side, at_ms: int) -> bool:
    """Return whether the cluster had a leader at `at_ms`.  Having regained a leader since then does not count."""
    return any(node.run_history.had_leader(at_ms) for node in side)


def went_on(side: Side, at_ms: int) -> bool:
    """Return whether the cluster had a leader at `at_ms`, or has acknowledged a write since then."""
    return had_leader(side, at_ms) or any(node.run_history.written_ms > at_ms for node in side)


# -- a copy and its original -------------------------------------------------------------------------------------------


def is_outlived(copy: Side, other: Side) -> bool:
    """Return whether `other` kept serving after `copy` was made from it, so that the copy may lack writes."""
    made_ms = _made_ms(copy, other)
    return made_ms is not None and went_on(other, made_ms)


def follows_loss(copy: Side, other: Side) -> bool:
    """Return whether `copy` was made to replace `other`, which had no leader at that time."""
    made_ms = _made_ms(copy, other)
    if made_ms is None or had_leader(other, made_ms):
        return False
    if any(node.run_history.origin for node in copy) and since_ms(other) < since_ms(copy):
        return False  # The copy came from another prefix, so it was made for that prefix, like a drill.
    # A copy recovered from a removed node is stale, so it cannot replace the cluster that continued without that node.
    return not (_is_recovered(copy, other) and _has_removed(other, copy))


def was_abandoned(copy: Side, original: Side) -> bool:
    """Return whether the operator has evidently gone back to the original since the copy was made."""
    made_ms = _made_ms(copy, original) or 0
    if is_outlived(copy, original):
        return True
    # The original has had no write since, so the only evidence is that it has a leader again and the copy has none.
    serving = {node.id for node in original if node.claim.is_led and node.run_history.led_ms > made_ms}
    if is_led(copy) or not serving:
        return False
    if any(node.id in serving and not node.run_history.led_ms for node in copy):
        return True  # The node's real data directory is serving, so the recovery used a spare copy of it.
    # A copy that has a cluster id has had an election.  If its run history shows neither a leader nor another prefix,
    # its data directory is from release 0.4.0, which recorded neither.  Such a copy may have served here.
    is_unplaced = all(node.cluster_id and not (node.run_history.led_ms or node.run_history.origin) for node in copy)
    # A recovery converts the surviving data directory itself, so if old nodes then elect a leader, that does not show
    # that the operator went back.
    return not (_is_recovered(copy, original) or is_unplaced)


def is_replaced(side: Side, recovered: bytes, now_ms: int) -> bool:
    """Return whether a cluster must stay down because it is replaced by a recovered node that has since stopped.

    At shutdown, a recovered node leaves a farewell record with its `replaces`.  `recovered` concatenates the items
    of all farewells.  Without this check, old nodes could serve stale state while the recovered cluster restarts.
    """
    if side[0].cluster_id not in split_ids(recovered):
        return False
    at_ms = _copied_ms(recovered, side) or 0
    is_dated = at_ms != NEVER
    # `take_over` overrides an earlier recovery, and any recovery whose time is unknown.
    was_told_later = taken_ms(side) > (at_ms if is_dated else 0)
    is_in_future = is_dated and now_ms < at_ms  # If so, the clocks differ, and the time cannot be compared.
    return not (went_on(side, at_ms) or was_told_later or is_in_future)


def _has_removed(side: Side, nodes: Side) -> bool:
    """Return whether the cluster `side` has removed all of `nodes` from its membership.

    A node that was down during the removal does not know about it.  So only the best-informed nodes are consulted:
    those that have a leader, if there are any.
    """
    ids = {str(node.id) for node in nodes}
    others = [node for node in side if str(node.id) not in ids]
    informed = [node for node in others if node.claim.is_led] or others
    # A killed node's record still claims a leader, so also consult the nodes that had a leader more recently.  Skip a
    # starting node, which has not read its logs yet.
    informed_ms = max((node.run_history.led_ms for node in informed), default=0) or NEVER  # If 0, no node is later.
    later = [node for node in others if node.run_history.led_ms > informed_ms and not node.is_starting]
    return bool(informed) and all(ids.issubset(node.claim.removed) for node in informed + later)
