"""Which of two clusters that serve the same group goes on.  Both judge the same records, so they agree."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from enum import StrEnum

from raftplug._base.constants import NEVER
from raftplug.wire.directory_record import NodeRecord

Side = Sequence[NodeRecord]
"""Records of one cluster; at least one."""


class Ground(StrEnum):
    """Why another cluster prevails over this node's; the strongest first."""

    DESCENT = "it was recovered or restored from this node's cluster"
    DATA = "it has data, and this node's cluster has none"
    GROWTH = "it has grown, and this node belongs to a second founding of it"


def restored_mark(cluster_id: bytes, at_ms: int = 0) -> bytes:
    """Stands for a backup's cluster among the replaced ids, with the time of the restore.  Clients follow no mark."""
    return hashlib.blake2b(cluster_id, digest_size=10, person=b"raftplug parent").digest() + at_ms.to_bytes(6)


def _is_restored(replaced: bytes, parent: Side) -> bool:
    """Whether a restore has replaced `parent`.  It has only cloned a cluster that went on serving meanwhile."""
    _, mark, rest = replaced.partition(restored_mark(parent[0].cluster_id)[:10])
    at_ms = int.from_bytes(rest[:6])
    went_on = (node.claim.is_led and node.claim.since_ms < at_ms < (node.when_ms or NEVER) for node in parent)
    return bool(mark) and not any(went_on)


def _has_removed(side: Side, nodes: Side) -> bool:
    """Whether a cluster has removed all of `nodes`.  A node that was down at the time does not know it."""
    ids = {str(node.id) for node in nodes}
    others = [node for node in side if str(node.id) not in ids]
    informed = [node for node in others if node.claim.is_led] or others
    return bool(informed) and all(ids.issubset(node.claim.removed) for node in informed)


def prevails(one: Side, other: Side) -> Ground | None:
    """The ground on which `one` prevails.  It is None for at least one order of the arguments."""
    pro, contra = _grounds(one, other), _grounds(other, one)
    first = next((ground for ground in Ground if pro[ground] != contra[ground]), None)
    return first if first and pro[first] else None


def _grounds(one: Side, other: Side) -> dict[Ground, bool]:
    ours, theirs = ({name for node in side for name in node.cluster_names} for side in (one, other))
    is_kin = not (ours and theirs and ours.isdisjoint(theirs))
    id, replaced = other[0].cluster_id, b"".join(node.replaces for node in one)
    whole, part = (max(node.claim.size for node in side) for side in (one, other))
    is_minority = (part == 1 or 0 < 2 * part < whole) and not any(node.replaces for node in other)
    has_same_peers = any(a.claim.peers == b.claim.peers != "" for a in one for b in other)
    descends = id in replaced or (is_kin and _is_restored(replaced, other))
    return {
        Ground.DESCENT: descends and not (id in replaced and _has_removed(other, one)),
        Ground.DATA: is_kin and all(node.claim.is_empty for node in other),
        Ground.GROWTH: is_kin and is_minority and (one[0].names == other[0].names or has_same_peers),
    }


def seniority(side: Side) -> tuple[bool, int, bytes]:
    """Where lineage cannot tell, the lower one goes on: that with a leader, then that with the oldest process."""
    return not any(node.claim.is_led for node in side), min(node.claim.since_ms for node in side), side[0].cluster_id
