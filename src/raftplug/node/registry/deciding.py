"""The rules on which group may create new groups, and on how that role passes to another one.

If two groups could each choose the initial members of a new group, one name could get two logs.  So only the *deciding
group* chooses them.  A `Decider` names that group, with an epoch that rises at each succession.

Normally the deciding group logs its successor itself.  That entry follows all of its decisions, so a successor that
knows of it knows them too.  A group that no node starts any more cannot log anything.  A group of the same voters then
takes over in two steps:

1. It logs a *claim* (`Decider.heir`).  On each node that has the claim on its disk, the old group decides nothing more,
   even if it is started again.
2. Once all voters have reported the claim, and with it the groups that the old one has created, it takes the role.

The functions here are pure, and `list_writer` applies them.  `nodes` has the *profile* of each node that runs: what it
has told the others of its configuration and its disk (see `profiles`).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from raftplug._base.ids import Id
from raftplug.node.registry.profiles import Profile
from raftplug.wire.description import Decider

if TYPE_CHECKING:
    from raftplug.core import Configuration

Nodes = Mapping[Id, Profile]


def is_confirmed(decider: Decider, members: Configuration, nodes: Nodes) -> bool:
    """Return whether a quorum of the deciding group's `members` has no newer decider, or claim, on its disks."""
    agreeing = {id for id, profile in nodes.items() if decider.merged(profile.newest) == decider}
    return bool(members.has_quorum(agreeing))


def is_reported_by_all(decider: Decider, voters: Collection[Id], nodes: Nodes) -> bool:
    """Return whether all `voters` run, and report `decider` as the newest one on their disks."""
    return all(id in nodes and nodes[id].newest == decider for id in voters)


def is_left_out(decider: Decider, voters: Collection[Id], nodes: Nodes) -> bool:
    """Return whether `voters` are exactly those of the deciding group, and all of them run without that group.

    Only then is it certain that the group decides nothing now.  A silent voter might be running it behind a partition.
    """
    if not is_reported_by_all(decider, voters, nodes):
        return False
    names = {str(id) for id in voters}
    return all(decider.group not in nodes[id].machines and set(nodes[id].voters) == names for id in voters)


def can_decide(decider: Decider, nodes: Nodes) -> bool:
    """Return whether a majority of the deciding group's voters, as any node knows them, runs it and has its log."""
    running = {
        str(id) for id, profile in nodes.items() if decider.group in profile.machines and str(id) in profile.voters
    }
    return any(2 * len(running.intersection(profile.voters)) > len(profile.voters) for profile in nodes.values())


def count_voters_without(group: str, members: Configuration, nodes: Nodes) -> int:
    """Return how many voters of `members` run, but are not configured for `group`."""
    return sum(id in nodes and group not in nodes[id].machines for id in members.voters)


def successor(candidates: Collection[tuple[str, Configuration]], nodes: Nodes, is_urgent: bool) -> str | None:
    """Return the best of the candidates, each a group with its members, to take the deciding role; None if none fits.

    A group that some of its voters have dropped may be on its way out itself.  It is chosen only if the matter
    `is_urgent`, and a quorum still runs it.
    """
    ranked = []
    for group, members in candidates:
        configured = {id for id, profile in nodes.items() if group in profile.machines}
        if members.has_quorum(configured):
            ranked.append((count_voters_without(group, members, nodes), group))
    if not ranked:
        return None
    missing_voters, group = min(ranked)
    return group if is_urgent or not missing_voters else None


def agreed_machine(group: str, members: Configuration, nodes: Nodes, is_allowed: bool) -> str | None:
    """Return the state machine with which a quorum of `members` is configured for a new group; None if there is none.

    A quorum is needed so that one node's misspelt group, or wrong machine, leaves no trace in the cluster.  Unless an
    operator has allowed the group (`is_allowed`), one of these nodes must also have the option `bootstrap`.
    """
    machines = {id: nodes[id].machines[group] for id in members.voters if id in nodes and group in nodes[id].machines}
    for machine in machines.values():
        agreeing = {id for id, other in machines.items() if machine.matches(other, renamed={})}
        may_bootstrap = is_allowed or any(nodes[id].may_bootstrap for id in agreeing)
        if members.has_quorum(agreeing) and may_bootstrap:
            return str(machine)
    return None
