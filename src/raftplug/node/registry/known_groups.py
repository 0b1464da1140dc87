"""What one node knows about the cluster's groups, merged from its own disk and from the other nodes.

The group list has several copies, each in the log of a holder.  The fields of a list entry are monotonic
(`GroupEntry.merged`), so merging the copies in any order gives the same result.

Committed and logged information are kept apart.  *Committed* information may be acted on.  Information that is only
*logged* on this disk may still be rolled back, but may also be committed without this node knowing, so the node must do
nothing that contradicts it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from raftplug.base.ids import Id
from raftplug.errors import InvalidArgument, MalformedMessage
from raftplug.node.registry.profiles import Profile, Profiles
from raftplug.replica.driver import Driver
from raftplug.wire.description import Decider, Description, GroupEntry, description_of

if TYPE_CHECKING:
    from raftplug.core import Configuration

MOST_GROUPS: Final = 20_000
"""The maximum length of the group list.  With 64-character names, a full list still fits in a message."""
UNLISTED: Final = GroupEntry()
"""The entry for a group that is not in the group list."""


class Holder(NamedTuple):
    """A group that stores a copy of the group list, and its committed members."""

    group: str
    members: Configuration


class KnownGroups:
    """One node's view of the cluster's group list, which is merged from copies stored in the logs of a few groups.

    `GroupList` keeps it up to date, in the event loop thread.

    Args:
        profiles: what each node has reported about its configuration and its disk.
        drivers: the replicas that run on this node, by group.
        unstarted: the newest configuration of each group that has entries on this disk but is not running.

    Attributes:
        entries: the committed lists, merged.
        decider: the newest deciding group in the committed lists.  See `deciding`.
        past_deciders: every deciding group that this process has seen, including the current one.
        disputed: the groups for which two committed lists name different initial members.
        stored: the groups that exist according to this disk, whether they are running or not.
        waiting: the groups that run here, but have no log entry yet and were not created with the cluster.
        first_groups: this node's groups that must hold the list, sorted by name.
        committed_holders: the committed configuration of each holder that runs here.
        logged_holders: the newest configuration of each holder on this disk, committed or not.
        unstarted_holders: the items of `logged_holders` whose groups are not running.
        nodes: the profiles of the running nodes, including this one.
        cluster_holders: the holders that the running nodes report, sorted by name.
    """

    def __init__(
        self, profiles: Profiles, drivers: Mapping[str, Driver], unstarted: Mapping[str, Configuration]
    ) -> None:
        self.profiles = profiles
        self.drivers = drivers
        self.entries: dict[str, GroupEntry] = {}
        self.decider = Decider()
        self.past_deciders: set[str] = set()
        self.disputed: set[str] = set()
        self.stored = set(unstarted)
        self.waiting: set[str] = set()
        self.first_groups: list[str] = []
        self.committed_holders: dict[str, Configuration] = {}
        self.unstarted_holders = {
            group: configuration for group, configuration in unstarted.items() if description_of(configuration).groups
        }
        self.logged_holders = dict(self.unstarted_holders)
        self.nodes: dict[Id, Profile] = {}
        self.cluster_holders: list[Holder] = []

    def merge(self, committed: Description) -> None:
        """Merge a committed copy of the group list, and its record of which group may create new groups (`decider`).

        A group is marked as `disputed` if two copies give it different initial members.
        """
        self.decider = self.decider.merged(committed.decider)
        self.past_deciders.add(self.decider.group)
        for group, entry in committed.groups.items():
            merged = self.entry(group).merged(entry)
            self.entries[group] = merged
            if entry.founders and entry.founders != merged.founders:
                self.disputed.add(group)

    def update_cluster_holders(self) -> None:
        """Rebuild `cluster_holders`: the groups that store the group list, as reported by the running nodes.

        The result is sorted, so that all nodes make the same choices from it.
        """
        reported = {holder for profile in self.nodes.values() for holder in profile.holders.items()}
        self.cluster_holders = []
        for group, encoded in sorted(reported):
            if members := self.decode_members(encoded):
                self.cluster_holders.append(Holder(group, members))

    def entry(self, group: str) -> GroupEntry:
        """Return a group's entry in the committed group list, or the empty entry `UNLISTED` if it has none."""
        return self.entries.get(group, UNLISTED)

    def logged_entries(self, group: str) -> list[GroupEntry]:
        """Return a group's entry in each copy of the group list on this disk, committed or not."""
        lists = (description_of(configuration).groups for configuration in self.logged_holders.values())
        return [groups[group] for groups in lists if group in groups]

    def newest_local_decider(self) -> Decider:
        """Return this node's newest record of which group may create new groups.

        This covers the records known to be committed, and those in the logs on this disk, which may be uncommitted.
        """
        logged = (description_of(configuration).decider for configuration in self.logged_holders.values())
        return self.decider.merged(*logged)

    def newest_reported_decider(self) -> Decider:
        """Return the newest record of which group may create new groups, from the disk of any running node."""
        return self.newest_local_decider().merged(*(profile.newest for profile in self.nodes.values()))

    def merged_list(self, description: Description) -> dict[str, GroupEntry]:
        """Return a copy of the group list in `description`, merged with everything else that this node knows."""
        groups = dict(self.entries)
        for group, entry in description.groups.items():
            groups[group] = entry.merged(groups.get(group, UNLISTED))

        # A group that is on any disk exists, even if no list has it yet.  It must not be created a second time.
        for profile in self.profiles.all():
            for group in profile.stored:
                entry = groups.get(group, UNLISTED)
                if not entry.is_founded:
                    groups[group] = entry._replace(is_founded=True, machine=str(profile.machines.get(group, "")))

        # A node may be misconfigured, so prefer the state machine name that is stored in the group's own log.
        for group, driver in self.drivers.items():
            machine = description_of(driver.raft.configuration).machine
            if machine is not None and group in groups and groups[group].machine != str(machine):
                groups[group] = groups[group]._replace(machine=str(machine))
        return groups

    def member_sets(self, preferred: Configuration) -> list[Configuration]:
        """Return `preferred`, followed by the members of each group in the cluster that holds the group list."""
        return [preferred, *(holder.members for holder in self.cluster_holders)]

    def configured_nodes(self, configuration: Configuration) -> dict[Id, Profile]:
        """Return the profile of each running node, and of members that are down.

        For a member that is down, this is its last known profile.  The members are those of `configuration` and of the
        groups that store the group list.
        """
        ids = set(self.nodes)
        for members in self.member_sets(configuration):
            ids.update(members.members())
        numbers_first = sorted(ids, key=lambda id: (type(id) is str, id))
        return {id: profile for id in numbers_first if (profile := self.profiles.of(id))}

    def unannounced(self) -> Collection[str]:
        """Return the groups to omit from this node's discovery record, because they have no log entry here yet.

        Clients and backups must not expect to find such a group on this node.  A node with an empty disk is the
        exception: it announces all of its groups, since it is about to join them.
        """
        return self.waiting if self.stored else ()

    def is_memberless(self, group: str) -> bool:
        """Return whether the group runs here, but its replica knows no voters yet."""
        return group in self.drivers and not self.drivers[group].raft.configuration.voters

    def decode_members(self, encoded: bytes) -> Configuration | None:
        """Decode a configuration that another node has written; return None if it is invalid."""
        core = next(iter(self.drivers.values())).core
        try:
            members: Configuration = core.Configuration.decode(encoded)
        except (MalformedMessage, InvalidArgument):
            return None
        return members
