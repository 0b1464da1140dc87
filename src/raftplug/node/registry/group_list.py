"""Keeps a node in line with the cluster's list of groups: bootstraps the new groups, and stops the removed ones.

The list is replicated in the configurations of *holders*: the first few groups, by name, of each node.  Nodes tell each
other what they know to be committed, and the holders' leaders copy that into their own logs.  Entries can be merged
(`known_groups`), so any holder may add or remove a name, and all copies come to agree.

Only the initial members of a new group cannot be merged: two choices would give one name two logs.  So a single group
chooses them (`deciding`).  A new group comes into being in these steps:

1. A node is configured for a group that its disk lacks.  It runs a replica without members, and reports the group as
   *waiting* in its profile.
2. The leader of the deciding group logs the initial members, with the ids of their data directories (`list_writer`).
3. Each node that sees this entry committed, and its own directory in it, gives its replica these members.  They elect a
   leader.  Any other directory must join the group.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from heapq import nsmallest
from typing import TYPE_CHECKING, Any, Final

from raftplug._base.ids import Id
from raftplug.node.registry import group_reports, list_writer
from raftplug.node.registry.initial_members import encode_members
from raftplug.node.registry.known_groups import UNLISTED, KnownGroups
from raftplug.node.registry.profiles import Profile, Profiles
from raftplug.replica.driver import Driver
from raftplug.storage.interface import Identity
from raftplug.wire.description import Description, description_of

if TYPE_CHECKING:
    from raftplug.core import Configuration

_HOLDERS_PER_NODE: Final = 4
"""How many of a node's groups hold the list.  No rule depends on the exact number.

A holder logs the whole list at each change, so if all groups held it, the cost would grow with the square of their
number.  With only one, the list could not change while that group has no leader, or is no longer started.
"""


class GroupList:
    """Follows the list of groups on one node, and is the way to that list for the node's other parts.

    Only the thread that has the loop uses it.

    Args:
        identity: of the data directory.
        profiles: what each node has told this one of its configuration and its disk.
        drivers: the replicas that run on this node, by group.
        unstarted: the newest configuration of each group that has entries on this disk, but does not run.
        mark_ready: has this turn visit a driver.
        stop: stops a group on this node, with a text that says why.

    Attributes:
        is_unreported: whether the result of `report` may have changed since its last call.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        profiles: Profiles,
        drivers: Mapping[str, Driver],
        unstarted: Mapping[str, Configuration],
        mark_ready: Callable[[Driver], None],
        stop: Callable[[Driver, str], None],
    ) -> None:
        self.is_unreported = True
        self._id = identity.node
        self._directory_id = identity.directory_id
        self._profiles = profiles
        self._drivers = drivers
        self._mark_ready = mark_ready
        self._stop = stop
        self._known = KnownGroups(profiles, drivers, unstarted)
        self._empty: set[str] = set()  # The groups that run here, but do not count as stored yet.
        self._memberless: set[str] = set()  # The groups whose replica knew no voters when it was last seen.
        self._awaiting_commit: set[str] = set()  # The holders whose newest configuration may not be committed.
        self._addresses: dict[str, list[str]] = {}  # The URLs that each node serves, by the text of its id.
        self._has_news = True  # Whether the next `tick` has anything to act on.

    # -- this node's disk --------------------------------------------------------------------------------------------

    def open(self) -> None:
        """Sort the groups into stored and waiting ones.  Call it once, when their drivers exist."""
        known = self._known
        self._empty = {group for group, driver in self._drivers.items() if not driver.raft.log.last_index}
        known.waiting = {group for group in self._empty if self._drivers[group].raft.joined}
        is_new_directory = len(self._empty) == len(self._drivers) and not known.stored
        if is_new_directory:
            # Groups that are bootstrapped together with the cluster exist before their first entry.
            self._empty = set(known.waiting)
        known.stored.update(group for group in self._drivers if group not in self._empty)
        self._choose_holders()

    def update_own(self) -> bool:
        """Count the groups that have got their first entry as stored.  Return whether there are any."""
        begun = {group for group in self._empty if group in self._drivers and self._drivers[group].raft.log.last_index}
        if not begun:
            return False
        self._empty -= begun
        self._known.waiting -= begun
        self._known.stored |= begun
        self._choose_holders()
        return True

    def _choose_holders(self) -> None:
        existing = (group for group in self._drivers if group not in self._empty)
        self._known.first_groups = nsmallest(_HOLDERS_PER_NODE, existing)
        self._has_news = True
        self.is_unreported = True

    def report(self, profile: Profile) -> Profile:
        """Return this node's profile, with the fields on its groups filled in."""
        self.is_unreported = False
        known = self._known

        # A holder that does not run cannot pass its list on, so the node reports the groups that exist by that list.
        stored = set(known.stored)
        for configuration in known.unstarted_holders.values():
            stored.update(group for group, entry in description_of(configuration).groups.items() if entry.is_founded)

        # The receiver can derive the other entries from `stored`.
        entries = {
            group: entry
            for group, entry in known.entries.items()
            if entry.removals or entry.founders or group not in known.stored
        }

        newest = known.newest_local_decider()
        voters: Collection[str] = ()
        if deciding_members := known.logged_holders.get(newest.group):
            voters = {str(id) for id in deciding_members.voters + deciding_members.outgoing}

        holders = {}
        for group in known.first_groups:
            members = known.committed_holders.get(group)
            if members and not members.outgoing:  # A new group cannot begin with a joint configuration.
                holders[group] = encode_members(members, {})

        return profile._replace(
            waiting=frozenset(known.waiting),
            stored=frozenset(stored),
            committed=Description(groups=entries, decider=known.decider),
            newest=newest,
            voters=voters,
            holders=holders,
        )

    # -- following the list ------------------------------------------------------------------------------------------

    def notice(self, driver: Driver) -> None:
        """Record that a group has another leader or configuration.  The next `tick` acts on it."""
        configuration = driver.raft.configuration
        if not configuration.voters:
            self._memberless.add(driver.group)
            self._has_news = True
        description = description_of(configuration)
        if description.groups:
            self._awaiting_commit.add(driver.group)
            self._addresses |= description.services
            self._known.logged_holders[driver.group] = configuration
            self.is_unreported = True

    def learn(self, committed: Description) -> None:
        """Merge a committed list, from a group on this node or from another node's profile."""
        self._has_news = True
        self.is_unreported = True
        self._known.merge(committed)

    def tick(self, has_profiles: bool, running: Iterable[Id]) -> list[Driver]:
        """Act on the committed lists, once a heartbeat.  Return the holders whose description may be out of date.

        Args:
            has_profiles: whether a profile has changed since the last call.
            running: the nodes that run, including this one.
        """
        known = self._known
        self._learn_committed_lists()
        if not all(group in self._drivers for group in known.first_groups):
            self._choose_holders()

        nodes = {id: profile for id in running if (profile := self._profiles.of(id))}
        has_changes = self._has_news or has_profiles or nodes.keys() != known.nodes.keys()
        known.nodes = nodes
        self._has_news = False
        if not has_changes:
            return []  # The rest takes time for each group, which an idle node should not spend.

        known.update_cluster_holders()
        for group in [group for group in self._drivers if self._must_stop(group)]:
            self._stop(self._drivers[group], f"group {group!r} was removed from the cluster")
        self._memberless = {group for group in self._memberless if known.is_memberless(group)}
        for group in sorted(self._memberless):
            self._bootstrap(group)
        holders = sorted({*known.first_groups, *known.committed_holders})
        return [self._drivers[group] for group in holders if group in self._drivers]

    def _learn_committed_lists(self) -> None:
        """Merge the lists of this node's holders once they are committed.  Until then they may be rolled back."""
        for group in sorted(self._awaiting_commit):
            driver = self._drivers.get(group)
            if driver is not None and not _has_committed_configuration(driver):
                continue
            self._awaiting_commit.discard(group)
            self._has_news = True
            if driver is not None and self._known.committed_holders.get(group) != driver.raft.configuration:
                self._known.committed_holders[group] = driver.raft.configuration
                self.learn(description_of(driver.raft.configuration))

    def _must_stop(self, group: str) -> bool:
        """Return whether a group is removed, and is no longer needed."""
        known = self._known
        entry = known.entry(group)
        if not entry.is_removed:
            return False
        if any(logged.removals > entry.removals for logged in known.logged_entries(group)):
            return False  # It was added again, by an entry that this node does not know to be committed yet.
        if group not in known.past_deciders or known.is_memberless(group):
            return True

        # A deciding group runs until a node of its successor knows of the succession.  Otherwise the only record of
        # that could lie in a log that nobody runs, and no group would decide any more.
        decider = known.decider
        if group == decider.group:
            return False
        informed = (profile for profile in known.nodes.values() if profile.committed.decider == decider)
        return any(decider.group in profile.machines for profile in informed)

    def _bootstrap(self, group: str) -> None:
        """Give a replica without members the group's initial ones, if this data directory is among them.

        They are not written to the disk: until the first leader has logged them, a restart takes them from the list.
        """
        encoded = self._known.entry(group).founders
        if not encoded or group in self._known.disputed:
            return
        members = self._known.decode_members(encoded)
        # The node's id is not enough: a directory that replaces a lost one has forgotten its votes and entries.
        if members is not None and members.directory_ids.get(self._id) == self._directory_id:
            driver = self._drivers[group]
            self._mark_ready(driver)
            driver.raft.set_configuration(members)

    # -- for the leader of a holder ----------------------------------------------------------------------------------

    def complete(self, holder: str, configuration: Configuration, description: Description) -> Description:
        """Return `description` with the list brought up to date, if the group `holder` holds it."""
        return list_writer.updated_description(self._known, holder, configuration, description)

    def change(self, holder: str, configuration: Configuration, name: Any, remove: bool, force: bool) -> Description:
        """Return the description of `holder` in which an operator has removed or added the group `name`.

        Raises:
            InvalidArgument: the change is invalid, or needs `force`.
        """
        return list_writer.changed_description(self._known, holder, configuration, name, remove, force)

    # -- queries -----------------------------------------------------------------------------------------------------

    def is_listed(self, group: str) -> bool:
        """Return whether a list in this node's logs has the group, committed or not."""
        return bool(self._known.logged_entries(group))

    def is_removed(self, group: str) -> bool:
        """Return whether the newest list in this node's logs has the group as removed, committed or not."""
        return max(self._known.logged_entries(group), default=UNLISTED).is_removed

    def forgotten(self) -> list[str]:
        """Return the groups that have entries on this disk, but are neither started nor removed."""
        return [group for group in self._known.stored if group not in self._drivers and not self.is_removed(group)]

    def unannounced(self) -> Collection[str]:
        """Return the groups that clients and backups must not expect on this node yet."""
        return self._known.unannounced()

    def addresses(self, members: Iterable[Id]) -> dict[str, list[str]]:
        """Return the URLs that each member serves or, if it is down, served last, by the text of its id."""
        return {id: self._addresses[id] for id in map(str, members) if self._addresses.get(id)}

    def rows(self, configuration: Configuration) -> list[list[Any]]:
        """Return the rows of `raftplug groups list`, as the leader of this configuration knows them."""
        return group_reports.rows(self._known, configuration)

    def others(self) -> dict[str, tuple[str, str]]:
        """Return the machine and the state of each group that this node does not run."""
        return group_reports.other_groups(self._known)

    def obstacle(self, group: str) -> str | None:
        """Return why a group that was added to this node's configuration is not created yet; None for other groups."""
        return group_reports.why_waiting(self._known, group)


def _has_committed_configuration(driver: Driver) -> bool:
    """Return whether a replica has the newest configuration that its leader has committed, and knows that it has."""
    raft = driver.raft
    # Until an entry of the present term is committed, even the leader's commit index may lag (Ongaro 2014 §6.4).
    has_current_commit = raft.leader is not None and raft.log.term_at(raft.commit) == raft.term
    return has_current_commit and raft.commit >= max(raft.configuration_index, raft.leader_commit)
