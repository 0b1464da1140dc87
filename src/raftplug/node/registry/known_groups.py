"""What one node knows of the cluster's groups, merged from its own disk and from the other nodes.

The list of groups has several copies, each in the log of a *holder*: one of the first few groups of some node.  No
field of an entry ever goes back (`GroupEntry.merged`), so copies can be merged in any order and give the same result.

Two grades of knowledge are kept apart.  What is *committed* may be acted on.  What is merely *logged* on this disk may
still be rolled back, but it may also have been committed unnoticed, so nothing must be done that contradicts it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from raftplug._base.ids import Id
from raftplug.errors import InvalidArgument, MalformedMessage
from raftplug.node.registry.profiles import Profile, Profiles
from raftplug.replica.driver import Driver
from raftplug.wire.description import Decider, Description, GroupEntry, description_of

if TYPE_CHECKING:
    from raftplug.core import Configuration

MOST_GROUPS: Final = 20_000
"""The limit of the list.  With names of 64 characters it still fits into a message."""
UNLISTED: Final = GroupEntry()
"""The entry of a group that the list does not have."""


class Holder(NamedTuple):
    """A group that holds the list, with its committed members."""

    group: str
    members: Configuration


class KnownGroups:
    """The facts from which the list of groups is written and reported.

    `GroupList` keeps them current, in the loop's thread.

    Args:
        profiles: what each node has told this one of its configuration and its disk.
        drivers: the replicas that run on this node, by group.
        unstarted: the newest configuration of each group that has entries on this disk, but does not run.

    Attributes:
        entries: the committed lists, merged.
        decider: the newest deciding group in the committed lists: see `deciding`.
        past_deciders: every group that this process has known in that role, including the present one.
        disputed: the groups for which two committed lists name different initial members.
        stored: the groups that exist according to this disk, whether they run or not.
        waiting: the groups that run here, but have no entry yet and were not created with the cluster.
        first_groups: the groups of this node that must hold the list, in the order of their names.
        committed_holders: the committed configuration of each holder that runs here.
        logged_holders: the newest configuration of each holder on this disk, committed or not.
        unstarted_holders: those of `logged_holders` that do not run.
        nodes: the profiles of the nodes that run, including this one.
        cluster_holders: the holders that these nodes report, in the order of their names.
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
        """Merge a committed copy of the list into `entries` and `decider`."""
        self.decider = self.decider.merged(committed.decider)
        self.past_deciders.add(self.decider.group)
        for group, entry in committed.groups.items():
            merged = self.entry(group).merged(entry)
            self.entries[group] = merged
            if entry.founders and entry.founders != merged.founders:
                self.disputed.add(group)

    def update_cluster_holders(self) -> None:
        """Read `cluster_holders` from the profiles in `nodes`.  They are sorted, so all nodes choose alike."""
        reported = {holder for profile in self.nodes.values() for holder in profile.holders.items()}
        self.cluster_holders = []
        for group, encoded in sorted(reported):
            if members := self.decode_members(encoded):
                self.cluster_holders.append(Holder(group, members))

    def entry(self, group: str) -> GroupEntry:
        """Return a group's committed entry, or `UNLISTED`."""
        return self.entries.get(group, UNLISTED)

    def logged_entries(self, group: str) -> list[GroupEntry]:
        """Return a group's entry in each list on this disk, committed or not."""
        lists = (description_of(configuration).groups for configuration in self.logged_holders.values())
        return [groups[group] for groups in lists if group in groups]

    def newest_local_decider(self) -> Decider:
        """Return the newest decider that is known to be committed, or is logged on this disk."""
        logged = (description_of(configuration).decider for configuration in self.logged_holders.values())
        return self.decider.merged(*logged)

    def newest_reported_decider(self) -> Decider:
        """Return the newest decider on the disk of any node that runs."""
        return self.newest_local_decider().merged(*(profile.newest for profile in self.nodes.values()))

    def merged_list(self, description: Description) -> dict[str, GroupEntry]:
        """Return a new copy of the list in `description`, with all that this node knows besides."""
        groups = dict(self.entries)
        for group, entry in description.groups.items():
            groups[group] = entry.merged(groups.get(group, UNLISTED))

        # A group that is on any disk exists, even if no list has it yet.  It must not be created a second time.
        for profile in self.profiles.all():
            for group in profile.stored:
                entry = groups.get(group, UNLISTED)
                if not entry.is_founded:
                    groups[group] = entry._replace(is_founded=True, machine=str(profile.machines.get(group, "")))

        # A node may be configured wrongly, so a group's own log has the last word on its machine.
        for group, driver in self.drivers.items():
            machine = description_of(driver.raft.configuration).machine
            if machine is not None and group in groups and groups[group].machine != str(machine):
                groups[group] = groups[group]._replace(machine=str(machine))
        return groups

    def member_sets(self, preferred: Configuration) -> list[Configuration]:
        """Return `preferred`, followed by the members of every holder in the cluster."""
        return [preferred, *(holder.members for holder in self.cluster_holders)]

    def configured_nodes(self, configuration: Configuration) -> dict[Id, Profile]:
        """Return the profiles of the nodes that run, and the last profiles of members that are down."""
        ids = set(self.nodes)
        for members in self.member_sets(configuration):
            ids.update(members.members())
        numbers_first = sorted(ids, key=lambda id: (type(id) is str, id))
        return {id: profile for id in numbers_first if (profile := self.profiles.of(id))}

    def unannounced(self) -> Collection[str]:
        """Return the groups that clients and backups must not expect here yet.

        A node with an empty disk has none: it announces all of its groups, which it is about to join.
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
