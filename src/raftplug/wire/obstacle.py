"""The single place that determines whether a group can acknowledge a write, and how many more failures it survives.

A node uses what it hears from its peers, and a client uses the nodes' responses.  The result is the "obstacle" field of
a status.  The exit code of `raftplug status`, the probes, the status page and the metric `raftplug_writable` only
repeat it.  The number of voters that are up, and the "survives" field, are derived from the same facts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from raftplug.base.ids import Id
from raftplug.problems import Problem

OF_DISK: Final = ("disk_full", "disk_stuck", "disk_read_only")
"""The problems that keep a node from acknowledging writes in any group."""
WAITING: Final = Problem("group_waiting", "the group is not bootstrapped yet")
"""The obstacle of a group that a rolling restart is adding.  It fails no health check, or the restart would stall."""
NOT_ACKNOWLEDGING: Final = "not_acknowledging"
"""The problem code for a voter whose acknowledgements do not reach the leader, whatever the cause."""
OF_VOTER: Final = (NOT_ACKNOWLEDGING, *OF_DISK, "directory_empty", "download_no_room", "group_failed")
"""The problems that keep a voter from counting towards a quorum.  If several apply, the last one is reported."""
_OF_LEADER: Final = ("code_needed", "apply_stuck", "entry_held")

Codes = Mapping[Id, Collection[str]]
"""The codes of the known problems of each node."""


def judge(voters: Collection[Id], leader: Id | None, missing: Collection[Id], codes: Codes) -> Problem | None:
    """Return why the group cannot acknowledge a write, or None if it can.

    The problem's text contains only node ids and problem codes, so it is safe to show publicly.

    Args:
        voters, leader: the group's voters and leader, as far as they are known.
        missing: the voters that are not being heard from.
        codes: the codes of each node's known problems.
    """
    unfit = _unfit(voters, missing, codes)
    if 2 * len(unfit.keys() & voters) >= len(voters):
        named = [f"{id}: {unfit[id]}" for id in voters if id in unfit] or ["no voter is known"]
        named += [code for code in ("redis_unreachable", "redis_error") if any(code in each for each in codes.values())]
        return Problem("no_quorum", f"no quorum ({', '.join(named)})")
    if leader is None or "group_failed" in codes.get(leader, ()):
        return Problem("no_leader", "no leader")
    stops = (code for code in _OF_LEADER if code in codes.get(leader, ()))
    return next((Problem(code, f"the leader has stopped ({leader}: {code})") for code in stops), None)


def remedied(obstacle: Problem | None, problems: Iterable[Problem]) -> Problem | None:
    """Give an obstacle that is a stuck or failed replica the remedy from that replica's `problems`.

    That remedy depends on the call at which the replica is: for example, only a write can be skipped.
    """
    if obstacle is None or obstacle.code not in ("apply_stuck", "group_failed"):
        return obstacle
    remedy = next((each.remedy for each in problems if each.code == obstacle.code), None)
    return Problem(obstacle.code, obstacle, remedy)


def acknowledging(voters: Collection[Id], missing: Collection[Id], codes: Codes) -> set[Id]:
    """Return the voters that count as up: they are heard from, and have no problem that stops acknowledgements."""
    return set(voters).difference(_unfit(voters, missing, codes))


def failures_survived(
    voters: Collection[Id],
    outgoing: Collection[Id],
    witnesses: Collection[Id],
    missing: Collection[Id],
    codes: Codes,
    unheard: Mapping[Id, Collection[Id]],
) -> int:
    """Return how many more nodes, whichever they are, may fail before a working group stops acknowledging writes.

    The leader may be among the failures.  So the group survives n failures if more than n voters could lead, and each
    of them can reach n more voters than it needs for a majority.

    Args:
        voters, outgoing, witnesses: the group's members by role; `outgoing` is empty unless the configuration is joint.
        missing: the voters that are not being heard from.
        codes: the codes of each node's known problems.
        unheard: for each node, the peers that it does not hear from.
    """
    up = acknowledging({*voters, *outgoing}, missing, codes)
    # A voter that is repairing its log acknowledges entries, but cannot be counted on in an election.
    electors = {id for id in up if "log_repair" not in codes.get(id, ())}
    candidates = [id for id in electors if id not in witnesses and set(_OF_LEADER).isdisjoint(codes.get(id, ()))]
    halves = [half for half in (voters, outgoing) if half]  # A joint configuration needs a majority of each.

    def spare_voters(candidate: Id) -> int:
        heard = electors.difference(unheard.get(candidate, ()))
        linked = {id for id in heard if candidate not in unheard.get(id, ())}
        return min(len(linked.intersection(half)) - (len(half) // 2 + 1) for half in halves)

    spares = sorted(map(spare_voters, candidates), reverse=True)
    return max((failures for failures, spare in enumerate(spares) if spare >= failures), default=0)


def _unfit(voters: Collection[Id], missing: Collection[Id], codes: Codes) -> dict[Id, str]:
    """Return the nodes that do not count towards a quorum, each with the reason."""
    unfit = dict.fromkeys(missing, "not heard")
    return unfit | {id: code for id in voters for code in OF_VOTER if code in codes.get(id, ())}


def state_of(obstacle: Problem) -> str:
    """Return the state of a group that has this obstacle, as one of `overview.STATES`."""
    return {"no_quorum": "no quorum", "no_leader": "no leader", "group_waiting": "waiting"}.get(obstacle.code, "failed")
