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

    ORDER = "it was told to take over"
    ORIGINAL = "it is the original, and this node's cluster is a copy that has not replaced it"
    DESCENT = "it was recovered or restored from this node's cluster"
    DATA = "it has data, and this node's cluster has none"
    GROWTH = "it has grown, and this node belongs to a second founding of it"


def restored_mark(cluster_id: bytes, at_ms: int = 0) -> bytes:
    """Stands among the replaced ids for the cluster that was copied, with the time of the restore or recovery."""
    return hashlib.blake2b(cluster_id, digest_size=10, person=b"raftplug parent").digest() + at_ms.to_bytes(6)


def _copied_ms(replaced: bytes, parent: Side) -> int | None:
    """When a cluster with these `replaced` ids was made from `parent`: None if it was not, NEVER if that is unknown."""
    _, mark, rest = replaced.partition(restored_mark(parent[0].cluster_id)[:10])
    return int.from_bytes(rest[:6]) if mark else NEVER if parent[0].cluster_id in split_ids(replaced) else None


def _made_ms(copy: Side, parent: Side) -> int | None:
    """`_copied_ms` by the reader's clock.  Whatever the restoring host said, a copy is made before it runs."""
    node = max(copy, key=lambda each: len(each.replaces))
    at_ms = _copied_ms(node.replaces, parent)
    return at_ms if at_ms is None or at_ms == NEVER else min(at_ms + node.skew_ms, _since_ms(copy) or NEVER)


def split_ids(replaced: bytes) -> list[bytes]:
    """The cluster ids and marks in a record's `replaces`."""
    return [replaced[at : at + 16] for at in range(0, len(replaced), 16)]


def is_copy(copy: Side, other: Side) -> bool:
    """Whether `copy` was restored or recovered from `other`."""
    return any(_copied_ms(node.replaces, other) is not None for node in copy)


def is_sibling(one: NodeRecord, other: NodeRecord) -> bool:
    """Whether both were last copied from one cluster, to different addresses: by other backups, or other peers."""
    return bool(one.replaces) and one.replaces[-16:-6] == other.replaces[-16:-6] and one.names != other.names


def _went_on(parent: Side, at_ms: int) -> bool:
    """Whether a cluster worked after a copy was made.  It is not enough that it was down then, and has come back."""
    return any(
        each.written_ms > at_ms or (each.led_ms > at_ms and not each.paused_ms < at_ms < each.resumed_ms)
        for each in (node.tenure for node in parent)
    )


def is_replaced(side: Side, recovered: bytes, now_ms: int) -> bool:
    """Whether the word of a stopped cluster, that it was recovered from this one, is of the past and still holds."""
    at_ms = _copied_ms(recovered, side) or 0
    is_overridden = _taken_ms(side) > (0 if at_ms == NEVER else at_ms) or now_ms < at_ms < NEVER
    return side[0].cluster_id in split_ids(recovered) and not (_went_on(side, at_ms) or is_overridden)


def is_outlived(copy: Side, other: Side) -> bool:
    """Whether `other` went on working after `copy` was made from it, or from an ancestor that the two share."""
    if (at_ms := _made_ms(copy, other)) is not None:
        return _went_on(other, at_ms)
    replaced, skew_ms = max(((node.replaces, node.skew_ms) for node in copy), key=lambda each: len(each[0]))
    is_akin = any(id[:10] in node.replaces for id in split_ids(replaced) for node in other) and not is_copy(other, copy)
    at_ms = min(int.from_bytes(replaced[-6:]) + skew_ms, _since_ms(copy))
    return is_akin and _since_ms(other) < _since_ms(copy) and _went_on(other, at_ms)


def _standing(copy: Side, other: Side) -> Ground | None:
    """DESCENT if `copy` has replaced `other`, ORIGINAL if it is a mere clone; None if neither, or in doubt."""
    is_recovered = any(other[0].cluster_id in split_ids(node.replaces) for node in copy)
    if not (is_copy(copy, other) or is_outlived(copy, other)):
        return None
    ours, theirs = _names(copy) | {node.tenure.name for node in copy} - {""}, _names(other)
    if ours and theirs and ours.isdisjoint(theirs):
        return Ground.ORIGINAL
    is_stray = any(node.tenure.origin for node in copy) and _since_ms(other) < _since_ms(copy)
    # The operator has gone back to the old directories, or the recovered one is not the only one of its node.
    at_ms = _made_ms(copy, other) or 0
    serving = {node.id for node in other if node.claim.is_led and node.tenure.led_ms > at_ms}
    has_twin = any(node.id in serving and not node.tenure.led_ms for node in copy)
    # It has had an election, but its directory does not say where, as one of 0.4.0: that counts as here.
    is_unplaced = all(node.cluster_id and not (node.tenure.led_ms or node.tenure.origin) for node in copy)
    is_back = serving and not _is_led(copy) and (has_twin or not (is_recovered or is_unplaced))
    if is_outlived(copy, other) or is_stray or is_back or (is_recovered and _has_removed(other, copy)):
        written_ms = max(node.tenure.written_ms for node in copy)  # Writes that it took in the original's place.
        return None if written_ms and not _went_on(other, written_ms) else Ground.ORIGINAL
    return Ground.DESCENT


def _has_removed(side: Side, nodes: Side) -> bool:
    """Whether a cluster has removed all of `nodes`.  A node that was down at the time does not know it."""
    ids = {str(node.id) for node in nodes}
    others = [node for node in side if str(node.id) not in ids]
    informed = [node for node in others if node.claim.is_led] or others
    said_ms = max((node.tenure.led_ms for node in informed), default=0) or NEVER  # A killed node's record stays.
    informed = informed + [node for node in others if node.tenure.led_ms > said_ms and not node.is_starting]
    return bool(informed) and all(ids.issubset(node.claim.removed) for node in informed)


def prevails(one: Side, other: Side) -> Ground | None:
    """The ground on which `one` prevails.  It is None for at least one order of the arguments."""
    pro, contra = _grounds(one, other), _grounds(other, one)
    first = next((ground for ground in Ground if pro[ground] != contra[ground]), None)
    return first if first and pro[first] else None


def _grounds(one: Side, other: Side) -> dict[Ground, bool]:
    ours, theirs = _names(one), _names(other)
    is_kin = not (ours and theirs and ours.isdisjoint(theirs))
    whole, part = (max(node.claim.size for node in side) for side in (one, other))
    is_minority = (part == 1 or 0 < 2 * part < whole) and not any(node.replaces for node in other)
    has_same_peers = any(a.claim.peers == b.claim.peers != "" for a in one for b in other)
    descends = is_copy(one, other)
    return {
        Ground.ORDER: _taken_ms(one) > max(_taken_ms(other), 0 if descends else _since_ms(other)),
        Ground.ORIGINAL: _standing(other, one) is Ground.ORIGINAL,
        Ground.DESCENT: _standing(one, other) is Ground.DESCENT,
        Ground.DATA: is_kin and all(node.claim.is_empty for node in other),
        Ground.GROWTH: is_kin and is_minority and not descends and (one[0].names == other[0].names or has_same_peers),
    }


def seniority(side: Side) -> tuple[int, int, bytes]:
    """Where lineage cannot tell, the lower one goes on: that with a leader, or which had one last, or came first."""
    return -(NEVER if _is_led(side) else max(node.tenure.led_ms for node in side)), _since_ms(side), side[0].cluster_id


def _names(side: Side) -> set[str]:
    return {name for node in side for name in node.cluster_names}


def _is_led(side: Side) -> bool:
    return any(node.claim.is_led for node in side)


def _since_ms(side: Side) -> int:
    return min(node.tenure.since_ms for node in side)


def _taken_ms(side: Side) -> int:
    return max(node.tenure.taken_ms for node in side)
