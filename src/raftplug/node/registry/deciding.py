"""Rules for which group may create new groups (the *deciding group*), and for how that role passes to another group.

If two groups could each choose a new group's initial members, one group name could end up with two logs.  So only the
deciding group chooses them.  A `Decider` names that group, and has an epoch that increases with each succession.

Normally the deciding group logs its own successor.  That entry comes after all of the group's decisions, so a successor
that has seen the entry has also seen the decisions.  But a deciding group that no node starts any more cannot log
anything.  A group with the same voters then takes over in two steps:

1. It logs a *claim* (`Decider.heir`).  On each node that has the claim on disk, the old group makes no more decisions,
   even if it is started again.
2. It takes the role once all voters have reported the claim, and so also the groups that the old group created.

The functions here are pure, and `list_writer` applies them.  Their `nodes` argument has the profile of each running
node (see `profiles`).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from raftplug.base.ids import Id
from raftplug.node.registry.profiles import Profile
from raftplug.wire.description import Decider

if TYPE_CHECKING:
    from raftplug.core import Configuration

Nodes = Mapping[Id, Profile]


def is_confirmed(decider: Decider, members: Configuration, nodes: Nodes) -> bool:
    """Return whether a quorum of `members` confirms that the group named in `decider` is still the deciding group.

    `nodes` has each running node's report of its disk.  A node does not confirm if its disk names a later deciding
    group, or records that another group has begun to take over the role.
    """
    agreeing = {id for id, profile in nodes.items() if decider.merged(profile.newest) == decider}
    return bool(members.has_quorum(agreeing))


def is_reported_by_all(decider: Decider, voters: Collection[Id], nodes: Nodes) -> bool:
    """Return whether all `voters` are running, and report `decider` as their newest record of the deciding group."""
    return all(id in nodes and nodes[id].newest == decider for id in voters)


def is_left_out(decider: Decider, voters: Collection[Id], nodes: Nodes) -> bool:
    """Return whether the deciding group is certainly stopped, because all of its voters are running without it.

    Every voter must report that it is not configured for the group, since a silent voter might be running the group
    behind a network partition.  Each must also report `decider` as its newest record of the deciding group, and
    `voters` as exactly that group's voters.  `nodes` has the reports of the running nodes.
    """
    if not is_reported_by_all(decider, voters, nodes):
        return False
    names = {str(id) for id in voters}
    return all(decider.group not in nodes[id].machines and set(nodes[id].voters) == names for id in voters)


def can_decide(decider: Decider, nodes: Nodes) -> bool:
    """Return whether a majority of the deciding group's voters run that group and have its log.

    Nodes may disagree on who the voters are.  A majority of any one node's voter list is enough.
    """
    running = {
        str(id) for id, profile in nodes.items() if decider.group in profile.machines and str(id) in profile.voters
    }
    return any(2 * len(running.intersection(profile.voters)) > len(profile.voters) for profile in nodes.values())


def count_voters_without(group: str, members: Configuration, nodes: Nodes) -> int:
    """Return how many voters in `members` are running but are not configured for `group`."""
    return sum(id in nodes and group not in nodes[id].machines for id in members.voters)


def successor(candidates: Collection[tuple[str, Configuration]], nodes: Nodes, is_urgent: bool) -> str | None:
    """Choose the next deciding group from `candidates`, which are (group, members) pairs.  Return None if none fits.

    Prefer a group that all of its running voters are still configured for.  If some of them run without the group, it
    may soon be retired itself.  Such a group is chosen only if `is_urgent` is true and a quorum still runs it.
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
    """Return the state machine that a quorum of `members` has configured for a new group, or None if there is none.

    Requiring a quorum keeps one node's misspelled group name or wrong state machine from being recorded in the cluster.
    Unless an operator has allowed the group (`is_allowed`), one of the agreeing nodes must have the `bootstrap` option.
    """
    machines = {id: nodes[id].machines[group] for id in members.voters if id in nodes and group in nodes[id].machines}
    for machine in machines.values():
        agreeing = {id for id, other in machines.items() if machine.matches(other, renamed={})}
        may_bootstrap = is_allowed or any(nodes[id].may_bootstrap for id in agreeing)
        if members.has_quorum(agreeing) and may_bootstrap:
            return str(machine)
    return None
