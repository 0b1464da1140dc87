"""The one judgement of whether a group can acknowledge a write now, and of how many more failures it survives.

A node makes it from what it hears, and a client from the nodes' answers.  The result is the field "obstacle" of a
status, which the exit code of `raftplug status`, the probes, the page and the metric `raftplug_writable` only repeat.
The count of the voters that are up, and the field "survives", follow from the same facts.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from raftplug._base.ids import Id
from raftplug.problems import Problem

OF_DISK: Final = ("disk_full", "disk_stuck", "disk_read_only")
"""The problems with which a node acknowledges nothing, in any group."""
WAITING: Final = Problem("group_waiting", "it is not founded yet")
"""The obstacle of a group that a rolling restart adds.  It fails no check, or the restart could not go on."""
NOT_ACKNOWLEDGING: Final = "not_acknowledging"
"""The code of a voter whose acknowledgements the leader misses, whatever the cause."""
OF_VOTER: Final = (NOT_ACKNOWLEDGING, *OF_DISK, "directory_empty", "download_no_room", "group_failed")
"""The problems with which a voter counts for no quorum.  Of several, the last one is named."""
_OF_LEADER: Final = ("code_needed", "apply_stuck", "entry_held")

Codes = Mapping[Id, Collection[str]]
"""The codes of the known problems of each node."""


def judge(voters: Collection[Id], leader: Id | None, missing: Collection[Id], codes: Codes) -> Problem | None:
    """Why the group cannot acknowledge a write; None if it can.  The text has only ids and codes, so it may be public.

    Args:
        voters, leader: of the group, as far as they are known.
        missing: the voters that are not heard.
        codes: those of the known problems of each node.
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


def acknowledging(voters: Collection[Id], missing: Collection[Id], codes: Codes) -> set[Id]:
    """Return the voters that count as up: those that are heard, and have no problem that stops acknowledgements."""
    return set(voters).difference(_unfit(voters, missing, codes))


def failures_survived(
    voters: Collection[Id],
    outgoing: Collection[Id],
    witnesses: Collection[Id],
    missing: Collection[Id],
    codes: Codes,
    unheard: Mapping[Id, Collection[Id]],
) -> int:
    """Return how many more nodes may fail, whichever they are, before a group that works stops acknowledging writes.

    The leader may be among them.  So the group survives n failures if more than n voters could lead, and each of these
    has n voters more than it needs for a majority.

    Args:
        voters, outgoing, witnesses: of the group; `outgoing` is empty unless the configuration is joint.
        missing: the voters that are not heard.
        codes: those of the known problems of each node.
        unheard: the peers that each node does not hear.
    """
    up = acknowledging({*voters, *outgoing}, missing, codes)
    electors = {id for id in up if "log_repair" not in codes.get(id, ())}  # Under repair it acknowledges, but no more.
    candidates = [id for id in electors if id not in witnesses and set(_OF_LEADER).isdisjoint(codes.get(id, ()))]
    halves = [half for half in (voters, outgoing) if half]  # A joint configuration needs a majority of each.

    def spare_voters(candidate: Id) -> int:
        heard = electors.difference(unheard.get(candidate, ()))
        linked = {id for id in heard if candidate not in unheard.get(id, ())}
        return min(len(linked.intersection(half)) - (len(half) // 2 + 1) for half in halves)

    spares = sorted(map(spare_voters, candidates), reverse=True)
    return max((failures for failures, spare in enumerate(spares) if spare >= failures), default=0)


def _unfit(voters: Collection[Id], missing: Collection[Id], codes: Codes) -> dict[Id, str]:
    """Return the reason for each node that counts for no quorum."""
    unfit = dict.fromkeys(missing, "not heard")
    return unfit | {id: code for id in voters for code in OF_VOTER if code in codes.get(id, ())}


def state_of(obstacle: Problem) -> str:
    """The state of a group that has this obstacle: one of `overview.STATES`."""
    return {"no_quorum": "no quorum", "no_leader": "no leader", "group_waiting": "waiting"}.get(obstacle.code, "failed")
