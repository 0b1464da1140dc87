"""Chooses the initial members of new groups.  This runs on the leader of the deciding group.

A new group copies the members of an existing group.  The `peers` option is ignored, because it may be out of date and
may differ between nodes.  The choice is stored in the group list, as `GroupEntry.founders`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from raftplug.node.registry import deciding
from raftplug.node.registry.known_groups import MOST_GROUPS, UNLISTED, KnownGroups
from raftplug.wire.description import GroupEntry

if TYPE_CHECKING:
    from raftplug.core import Configuration


def choose_initial_members(known: KnownGroups, configuration: Configuration, groups: dict[str, GroupEntry]) -> None:
    """Choose the initial members of each group that is waiting to be created, and record them in `groups`.

    A new group copies the members of an existing group.  It keeps waiting until a quorum of those members is configured
    for it.

    Args:
        known: what this node knows of the cluster.
        configuration: the deciding group's members, which are the preferred choice.
        groups: the group list that the leader is about to log; modified in place.
    """
    nodes = known.nodes
    waiting = sorted({group for profile in nodes.values() for group in profile.waiting})
    if not waiting:
        return
    candidates = known.member_sets(configuration)
    retired = _retired_nodes(known, configuration, groups)
    for group in waiting:
        entry = groups.get(group, UNLISTED)
        if entry.is_founded or entry.is_removed:
            continue  # A name that has existed is never created again: its log may still be on some disk.
        is_listed = group in groups  # If so, `raftplug groups add` has allowed it.
        if not is_listed and len(groups) >= MOST_GROUPS:
            continue
        best_first = sorted(candidates, key=lambda members: deciding.count_voters_without(group, members, nodes))
        for members in best_first:
            machine = deciding.agreed_machine(group, members, nodes, is_allowed=is_listed)
            if machine is not None:
                encoded = encode_members(members, retired)
                groups[group] = GroupEntry(entry.removals, is_founded=True, founders=encoded, machine=machine)
                break


def _retired_nodes(
    known: KnownGroups, configuration: Configuration, groups: Mapping[str, GroupEntry]
) -> dict[str, bytes]:
    """Return the former members in `configuration.departed` that are known to have left every group of the cluster.

    A new group starts with these nodes marked as former members.  Otherwise a node that an operator has removed could
    return by joining the new group.  A node that has left only some groups must remain free to join, so the result is
    empty in case of doubt.
    """
    live = [group for group, entry in groups.items() if entry.is_founded and not entry.is_removed]
    if not all(group in known.drivers for group in live):
        return {}  # The members of a group that runs elsewhere are unknown here.

    disks = [profile.stored for id in configuration.members() if (profile := known.profiles.of(id))]
    for group, entry in groups.items():
        if entry.is_founded and not any(group in disk for disk in disks):
            # A removed group that ran only on other nodes: its members are unknown here, and may never have left it.
            return {}

    members = {str(id) for group in live for id in known.drivers[group].raft.configuration.members()}
    return {id: note for id, note in configuration.departed.items() if id not in members}


def encode_members(source: Configuration, departed: dict[str, bytes]) -> bytes:
    """Encode the members of `source` as the first configuration of a new group, with `departed` as its former members.

    The description in `source` (its metadata, such as the state machine's name) is not copied.
    """
    configuration_class = type(source)  # The compiled core and the pure-Python core each have their own class.
    first = configuration_class(
        source.voters,
        outgoing=(),
        learners=source.learners,
        joining=source.joining,
        directory_ids=source.directory_ids,
        witnesses=source.witnesses,
        cluster_id=source.cluster_id,
        departed=departed,
    )
    return first.encode()


def unreported_members(configuration: Configuration, reported: Collection[str]) -> list[str]:
    """Return the members that have not yet reported which groups their disks hold.  `reported` has those that have.

    Such a disk may hold a group that is missing from the cluster's group list, so no group is created until all have
    reported.  Members whose data directory id is not in the configuration are ignored.
    """
    return [str(id) for id in configuration.directory_ids if str(id) not in reported]
