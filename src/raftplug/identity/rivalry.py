"""Decides which of two *rivals* goes on: clusters that serve a group of the same name under one prefix.

Clients could write to either, so one must stop.  Usually one is a *copy*, restored or recovered from the other, its
*original*.  There is no arbiter.  Instead the nodes of both clusters, and clients, derive the same `Facts` from the
same discovery records.  The first row of `RULES` that holds for exactly one of the two decides, so all reach the same
verdict.  If no row does, `seniority` decides, which never ties.  `lineage` answers the questions about the past.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import Final, NamedTuple

from raftplug._base.constants import NEVER
from raftplug.identity import lineage
from raftplug.identity.lineage import Side


class Facts(NamedTuple):
    """What is true of one cluster, in relation to its rival.  A write counts only if it was acknowledged here.

    Attributes:
        was_told: it was started with `take_over`, later than the rival.
        is_copy: it was restored or recovered from the rival, or from the rival's ancestor while the rival served.
        has_other_name: the two clusters have different names.
        follows_loss: it is a copy that was made after the rival was lost.
        has_taken_place: it began to run while the rival had no leader, and has acknowledged writes since.
        was_abandoned: the operator has gone back to the rival since the copy was made.
        wrote_last: it has acknowledged writes, and the rival has not served since.
        is_empty: it has never had a write.
        is_second_founding: it was bootstrapped again with the rival's initial members, and is much smaller than it.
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
    """Why a cluster prevails, as a node of its rival is told."""

    ORDER = "it was told to take over"
    NAME = "it is the original, and this node's cluster is a copy with another name"
    DESCENT = "it was recovered or restored from this node's cluster"
    SUCCESSION = "it was recovered or restored after this node's cluster was lost, and has acknowledged writes since"
    ORIGINAL = "it is the original, and this node's cluster is a copy that has not replaced it"
    DATA = "it has data, and this node's cluster has none"
    GROWTH = "it has grown, and this node belongs to a second founding of it"


RULES: Final[dict[Ground, Callable[[Facts, Facts], bool]]] = {
    # The operator knows more than the records do.
    Ground.ORDER: lambda one, rival: one.was_told,
    # Clients that ask for the original by its name could not use the copy.
    Ground.NAME: lambda one, rival: rival.is_copy and rival.has_other_name,
    # This is what a restore or recovery is for.  Old nodes that merely return do not undo it.
    Ground.DESCENT: lambda one, rival: one.is_copy and one.follows_loss and not one.was_abandoned,
    # Clients rely on the copy's writes, whatever the old nodes have done since their return.
    Ground.SUCCESSION: lambda one, rival: one.follows_loss and one.has_taken_place,
    # Any other copy is a drill or a mistake.  But if it has the newest writes, the later rows must decide.
    Ground.ORIGINAL: lambda one, rival: rival.is_copy and not rival.wrote_last,
    # An empty cluster loses nothing.
    Ground.DATA: lambda one, rival: rival.is_empty and not rival.has_other_name,
    # The initial members have lost their volumes, and bootstrapped the cluster again before the others returned.
    Ground.GROWTH: lambda one, rival: rival.is_second_founding and not rival.has_other_name,
}
"""When `one` prevails over its rival, the strongest ground first."""

REPLACEMENTS: Final = (Ground.ORDER, Ground.DESCENT, Ground.SUCCESSION)
"""The grounds on which a cluster takes its rival's place, so that new clients choose it."""


def judge(one: Facts, rival: Facts) -> Ground | None:
    """Return the ground on which `one` prevails; None if its rival does, or if no rule tells the two apart."""
    for ground, holds in RULES.items():
        if holds(one, rival) != holds(rival, one):
            return ground if holds(one, rival) else None
    return None


def prevails(one: Side, rival: Side) -> Ground | None:
    """Return the ground on which `one` prevails, by the records.  It is None for at least one order of the two."""
    return judge(facts_of(one, rival), facts_of(rival, one))


def seniority(side: Side) -> tuple[int, int, bytes]:
    """Return a key for where no rule decides.  The lower goes on: it has a leader, had one last, or came first."""
    led_ms = NEVER if lineage.is_led(side) else max(node.run_history.led_ms for node in side)
    return -led_ms, lineage.since_ms(side), side[0].cluster_id


def facts_of(one: Side, rival: Side) -> Facts:
    """Derive the facts about a cluster from its records and its rival's."""
    # Releases up to 0.5.0 know only the last outage, and no succession.  Judging as they do keeps both sides agreed.
    has_old_release = any(node.run_history.outages is None for node in (*one, *rival))
    if has_old_release:
        rival = [node._replace(run_history=node.run_history._replace(outages=None)) for node in rival]
    is_copy = lineage.is_copy(one, rival) or lineage.is_outlived(one, rival)
    has_other_name = _has_other_name(one, rival, is_copy)
    written_ms = max(node.run_history.written_ms for node in one)
    began_in_outage = not lineage.had_leader(rival, lineage.since_ms(one))
    return Facts(
        was_told=_was_told(one, rival),
        is_copy=is_copy,
        has_other_name=has_other_name,
        follows_loss=not has_other_name and lineage.follows_loss(one, rival),
        has_taken_place=written_ms > 0 and began_in_outage and not has_old_release,
        was_abandoned=lineage.was_abandoned(one, rival),
        wrote_last=written_ms > 0 and not lineage.went_on(rival, written_ms),
        is_empty=all(node.claim.is_empty for node in one),
        is_second_founding=_is_second_bootstrap(one, rival),
    )


def _was_told(one: Side, rival: Side) -> bool:
    """Return whether `one` has an order to take over that concerns this rival, and is later than the rival's own.

    An order concerns the clusters that were here at the time, and the one from which the cluster was copied.  It is
    stored, so it would otherwise defeat any later restore of this very cluster.
    """
    arrived_ms = 0 if lineage.is_copy(one, rival) else lineage.since_ms(rival)
    return lineage.taken_ms(one) > max(lineage.taken_ms(rival), arrived_ms)


def _has_other_name(one: Side, rival: Side, is_copy: bool) -> bool:
    """Return whether both clusters have names, and share none.  A cluster has two while it is renamed."""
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
