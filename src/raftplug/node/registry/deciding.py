"""Which group decides on the founders of new groups, and how that role passes to another one.

The role passes by an entry in the deciding group's own log, so it follows all of that group's decisions.  A group that
is not started cannot log one.  Then a group of the same voters logs a claim, which ends the old group's role wherever
it is on the disk, whichever groups that node starts.  A second entry takes the role, once all voters have reported the
claim, together with what the old group has founded.

The functions are pure; `nodes` has the profile of each node that runs.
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
    """Whether a quorum of the deciding group has no newer decider on its disks."""
    return bool(members.has_quorum({id for id, each in nodes.items() if decider.merged(each.newest) == decider}))


def is_on_all(decider: Decider, voters: Collection[Id], nodes: Nodes) -> bool:
    """Whether all these nodes report it as their newest."""
    return all(id in nodes and nodes[id].newest == decider for id in voters)


def is_left_out(decider: Decider, voters: Collection[Id], nodes: Nodes) -> bool:
    """Whether these are the voters of the deciding group, and all run without it."""
    return is_on_all(decider, voters, nodes) and all(
        decider.group not in nodes[id].machines and {*nodes[id].voters} == {*map(str, voters)} for id in voters
    )


def can_decide(decider: Decider, nodes: Nodes) -> bool:
    """Whether a majority of the deciding group runs it."""
    running = {str(id) for id, each in nodes.items() if decider.group in each.machines and str(id) in each.voters}
    return any(2 * len(running.intersection(each.voters)) > len(each.voters) for each in nodes.values())


def lacking(group: str, members: Configuration, nodes: Nodes) -> int:
    """The number of voters that run without a group."""
    return sum(id in nodes and group not in nodes[id].machines for id in members.voters)


def successor(others: Collection[tuple[str, Configuration]], nodes: Nodes, is_urgent: bool) -> str | None:
    """The first of these groups that all its voters are configured for; if it is urgent, a quorum is enough."""
    for missing, group in sorted(
        (lacking(group, members, nodes), group)
        for group, members in others
        if members.has_quorum({id for id, each in nodes.items() if group in each.machines})
    ):
        if is_urgent or not missing:
            return group
    return None


def agreed_machine(group: str, members: Configuration, nodes: Nodes, is_allowed: bool) -> str | None:
    """The machine with which a quorum has a new group; None if there is none, or if none of them may found it."""
    machines = {id: nodes[id].machines[group] for id in members.voters if id in nodes and group in nodes[id].machines}
    for machine in machines.values():
        agreeing = {id for id, each in machines.items() if machine.matches(each, {})}
        if members.has_quorum(agreeing) and (is_allowed or any(nodes[id].founds for id in agreeing)):
            return str(machine)
    return None
