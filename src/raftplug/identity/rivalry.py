"""Decides which of two conflicting clusters (*rivals*) keeps running, when both serve a group under one key prefix.

Clients could write to either, so one must stop.  Usually one is a copy of the other (see `lineage`).  There is no
arbiter.  Instead the nodes of both clusters, and clients, derive the same `Facts` from the same discovery records.  The
first rule in `RULES` that holds for exactly one of the two clusters decides, so all reach the same verdict.  If there
is no such rule, `seniority` decides, and it never ties.  `lineage` supplies the history.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import Final, NamedTuple

from raftplug.base.constants import NEVER
from raftplug.identity import lineage
from raftplug.identity.lineage import Side


class Facts(NamedTuple):
    """Facts about one cluster ("it") in relation to its rival.

    Only writes that were acknowledged under this key prefix count.

    Attributes:
        was_told: it was started with `take_over`, more recently than the rival.
        is_copy: it was restored or recovered from the rival, or from the rival's ancestor while the rival served.
        has_other_name: the two clusters have different names.
        follows_loss: it is a copy that was made after the rival was lost.
        has_taken_place: it began to run while the rival had no leader, and has acknowledged writes since.
        was_abandoned: the operator has gone back to the rival since the copy was made.
        wrote_last: it has acknowledged writes, and the rival has not served since.
        is_empty: it has never had a write.
        is_second_founding: it was bootstrapped again with the rival's initial members, and is much smaller.
    """

    was_told: bool = False
    is_copy: bool = False
    has_other_name: bool = False
    follows_loss: bool = False
    has_taken_place: bool = False
    was_abandoned: bool = False
    wrote_last: bool = False
    is_empty: bool = False
    is_second_founding: bool = False


class Ground(StrEnum):
    """Why a cluster wins a conflict.  The value is the explanation that the losing cluster's nodes report."""

    ORDER = "it was told to take over"
    NAME = "it is the original, and this node's cluster is a copy with another name"
    DESCENT = "it was recovered or restored from this node's cluster"
    SUCCESSION = "it was recovered or restored after this node's cluster was lost, and has acknowledged writes since"
    ORIGINAL = "it is the original, and this node's cluster is a copy that has not replaced it"
    DATA = "it has data, and this node's cluster has none"
    GROWTH = "it has grown, and this node belongs to a duplicate that was bootstrapped separately"


RULES: Final[dict[Ground, Callable[[Facts, Facts], bool]]] = {
    # An explicit `take_over` wins, because the operator knows more than the records do.
    Ground.ORDER: lambda one, rival: one.was_told,
    # The original beats a renamed copy, because clients that ask for the original's name could not use the copy.
    Ground.NAME: lambda one, rival: rival.is_copy and rival.has_other_name,
    # A copy replaces a lost original; that is what a restore or recovery is for.  Returning old nodes do not undo it.
    Ground.DESCENT: lambda one, rival: one.is_copy and one.follows_loss and not one.was_abandoned,
    # A replacement with acknowledged writes wins, as clients rely on those, whatever the returning old nodes have done.
    Ground.SUCCESSION: lambda one, rival: one.follows_loss and one.has_taken_place,
    # Any other copy is a drill or a mistake, and loses.  But if it has the newest writes, the later rules decide.
    Ground.ORIGINAL: lambda one, rival: rival.is_copy and not rival.wrote_last,
    # An empty cluster stops, since that loses no data.
    Ground.DATA: lambda one, rival: rival.is_empty and not rival.has_other_name,
    # A second bootstrap loses: the initial members lost their volumes and started over before the others returned.
    Ground.GROWTH: lambda one, rival: rival.is_second_founding and not rival.has_other_name,
}
"""The conditions under which `one` prevails over the conflicting cluster `rival`, strongest first."""

REPLACEMENTS: Final = (Ground.ORDER, Ground.DESCENT, Ground.SUCCESSION)
"""The reasons for which a cluster replaces the conflicting one, so that new clients choose it."""


def judge(one: Facts, rival: Facts) -> Ground | None:
    """Return why the cluster `one` prevails over `rival`; None if `rival` prevails or no rule tells the two apart."""
    for ground, holds in RULES.items():
        if holds(one, rival) != holds(rival, one):
            return ground if holds(one, rival) else None
    return None


def prevails(one: Side, rival: Side) -> Ground | None:
    """Return why the cluster `one` prevails over `rival` according to their discovery records, or None.

    At most one of `prevails(a, b)` and `prevails(b, a)` is not None.
    """
    return judge(facts_of(one, rival), facts_of(rival, one))


def seniority(side: Side) -> tuple[int, int, bytes]:
    """Return the tie-breaker for when no rule decides a conflict.  The cluster with the lower key keeps running.

    That is the cluster that has a leader, or else had one more recently, or else started first.
    """
    led_ms = NEVER if lineage.is_led(side) else max(node.run_history.led_ms for node in side)
    return -led_ms, lineage.since_ms(side), side[0].cluster_id


def facts_of(one: Side, rival: Side) -> Facts:
    """Derive the facts about the cluster `one` from its discovery records and those of the conflicting cluster."""
    is_copy = lineage.is_copy(one, rival) or lineage.is_outlived(one, rival)
    has_other_name = _has_other_name(one, rival, is_copy)
    written_ms = max(node.run_history.written_ms for node in one)
    began_in_outage = not lineage.had_leader(rival, lineage.since_ms(one))
    return Facts(
        was_told=_was_told(one, rival),
        is_copy=is_copy,
        has_other_name=has_other_name,
        follows_loss=not has_other_name and lineage.follows_loss(one, rival),
        has_taken_place=written_ms > 0 and began_in_outage,
        was_abandoned=lineage.was_abandoned(one, rival),
        wrote_last=written_ms > 0 and not lineage.went_on(rival, written_ms),
        is_empty=all(node.claim.is_empty for node in one),
        is_second_founding=_is_second_bootstrap(one, rival),
    )


def _was_told(one: Side, rival: Side) -> bool:
    """Return whether `one` was started with a `take_over` that applies to `rival`, and is newer than `rival`'s own.

    A `take_over` applies only to the clusters that were here at the time, and to the cluster that `one` was copied
    from.  Its time is stored, so without that limit it would also defeat any later restore of the same cluster.
    """
    arrived_ms = 0 if lineage.is_copy(one, rival) else lineage.since_ms(rival)
    return lineage.taken_ms(one) > max(lineage.taken_ms(rival), arrived_ms)


def _has_other_name(one: Side, rival: Side, is_copy: bool) -> bool:
    """Return whether both clusters have names, and none in common.  A cluster has two names during a rename."""
    ours = {name for node in one for name in node.cluster_names}
    theirs = {name for node in rival for name in node.cluster_names}
    if is_copy:  # It may have been renamed since it took the original's place.
        ours |= {node.run_history.name for node in one if node.run_history.name}
    return bool(ours and theirs) and ours.isdisjoint(theirs)


def _is_second_bootstrap(one: Side, rival: Side) -> bool:
    """Return whether `one` looks like the initial members of `rival`, started again on empty directories."""
    if any(node.replaces for node in one) or lineage.is_copy(rival, one):
        return False  # A restore or recovery explains the two clusters.
    size = max(node.claim.size for node in one)
    rival_size = max(node.claim.size for node in rival)
    is_size_known = size > 0
    is_small = size == 1 or (is_size_known and 2 * size < rival_size)
    peers_digests = {node.claim.peers for node in one if node.claim.peers}  # It is empty without the option `peers`.
    has_same_peers = any(node.claim.peers in peers_digests for node in rival)
    return is_small and (has_same_peers or one[0].names == rival[0].names)
