"""Applies the cluster's list of groups to this node: bootstraps new groups and stops removed ones.

The list is replicated in the configurations of *holders*: each node's first few groups, in name order.  Nodes tell each
other what they know to be committed, and the holders' leaders copy that into their logs.  List entries can be merged
(`known_groups`), so any holder may add or remove a group, and all copies converge.

The exception is a new group's initial members, which cannot be merged: two different choices would give one group name
two logs.  So only the deciding group chooses them (`deciding`).  A new group is created in these steps:

1. A node is configured for a group that is not on its disk.  It runs a replica without members, and reports the group
   as *waiting* in its profile.
2. The deciding group's leader logs the initial members and their data directory ids (`list_writer`).
3. Each node that sees this entry committed, and finds its own data directory in it, gives its replica these members.
   They elect a leader.  A node with any other data directory must join the group instead.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from heapq import nsmallest
from typing import TYPE_CHECKING, Any, Final

from raftplug.base.ids import Id
from raftplug.errors import InvalidArgument
from raftplug.machine.adapters import is_adapter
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
"""How many of a node's groups store the group list.  No rule depends on the exact number.

A holder logs the whole list on each change, so if every group were a holder, the cost would be quadratic in the number
of groups.  With a single holder, the list could not change while that group has no leader or is no longer started.
"""


class GroupList:
    """Tracks the cluster's group list on one node.  The holders store a copy of it in their logs.

    The node's other components access the list through this class.  Event loop thread only.

    Args:
        identity: the data directory's identity.
        profiles: what each node has reported about its configuration and its disk.
        drivers: the replicas that run on this node, by group.
        unstarted: the newest configuration of each group that has entries on this disk but is not running.
        mark_ready: schedules a driver for the current event loop iteration.
        stop: stops a group on this node, given its driver and the reason.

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
        # The groups that run here but have no log entry yet, so they are not reported as existing on this disk.
        self._empty: set[str] = set()
        self._memberless: set[str] = set()  # The groups whose replica knew no voters when it was last seen.
        # Why this node may join a waiting group, but must not ask for it to be created.
        self._refusals: dict[str, str | None] = {}
        self._awaiting_commit: set[str] = set()  # Holders whose newest configuration may be uncommitted.
        self._addresses: dict[str, list[str]] = {}  # The URLs that each node serves, by node id as a string.
        self._has_news = True  # Whether the next `tick` has anything to act on.

    # -- this node's disk --------------------------------------------------------------------------------------------

    def open(self) -> None:
        """Work out which of this node's groups exist on its disk, and which are waiting to be created or joined.

        A group normally counts as existing once it has a log entry.  Call once, after the drivers are created.
        """
        known = self._known
        self._empty = {group for group, driver in self._drivers.items() if not driver.raft.log.last_index}
        known.waiting = {group for group in self._empty if self._drivers[group].raft.joined}
        self._refusals = {group: _refusal_as_new(self._drivers[group]) for group in known.waiting}
        is_new_directory = len(self._empty) == len(self._drivers) and not known.stored
        if is_new_directory:
            # Groups that are bootstrapped together with the cluster exist before their first entry.
            self._empty = set(known.waiting)
        known.stored.update(group for group in self._drivers if group not in self._empty)
        self._choose_holders()

    def update_own(self) -> bool:
        """Record the groups that just got their first log entry as existing on this disk.  Return whether any did."""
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
        """Return `profile`, this node's report to the other nodes, with what it knows about the groups filled in."""
        self.is_unreported = False
        known = self._known

        # A holder that is on this disk but not running cannot share its copy of the list.  So report the groups that
        # exist according to that copy together with the groups on this disk.
        stored = set(known.stored)
        for configuration in known.unstarted_holders.values():
            stored.update(group for group, entry in description_of(configuration).groups.items() if entry.is_founded)

        # Omit list entries that say only that a group on this disk exists: the receiver learns that from `stored`.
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
            waiting=frozenset(group for group in known.waiting if not self._refusals.get(group)),
            stored=frozenset(stored),
            committed=Description(groups=entries, decider=known.decider),
            newest=newest,
            voters=voters,
            holders=holders,
        )

    # -- following the list ------------------------------------------------------------------------------------------

    def notice(self, driver: Driver) -> None:
        """Record that a group's leader or configuration has changed.  The next `tick` acts on the change."""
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
        """Merge a committed copy of the group list, read from a group on this node or reported by another node."""
        self._has_news = True
        self.is_unreported = True
        self._known.merge(committed)

    def tick(self, has_profiles: bool, running: Iterable[Id]) -> list[Driver]:
        """Act on the committed group list: stop removed groups, and bootstrap new ones.  Call once per heartbeat.

        Args:
            has_profiles: whether any node's profile changed since the last call.
            running: the running nodes, including this one.

        Returns: the drivers of the holders whose copy of the list may need an update.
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
            return []  # The code below takes time per group, which an idle node should avoid.

        known.update_cluster_holders()
        for group in [group for group in self._drivers if self._must_stop(group)]:
            self._stop(self._drivers[group], f"group {group!r} was removed from the cluster")
        self._memberless = {group for group in self._memberless if known.is_memberless(group)}
        for group in sorted(self._memberless):
            self._bootstrap(group)
        holders = sorted({*known.first_groups, *known.committed_holders})
        return [self._drivers[group] for group in holders if group in self._drivers]

    def _learn_committed_lists(self) -> None:
        """Merge each holder's copy of the group list once it is committed.  Until then, it may be rolled back."""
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
        """Return whether a group has been removed from the cluster and no longer needs to run."""
        known = self._known
        entry = known.entry(group)
        if not entry.is_removed:
            return False
        if any(logged.removals > entry.removals for logged in known.logged_entries(group)):
            return False  # Added again by a list change that is not yet known to be committed.
        if group not in known.past_deciders or known.is_memberless(group):
            return True

        # This group has been the deciding group.  It passes that role to a successor in a log entry.  Keep it running
        # until a node that runs the successor knows of that entry.  Otherwise the entry might exist only in a log that
        # nobody runs, and no group could create groups any more.
        decider = known.decider
        if group == decider.group:
            return False
        informed = (profile for profile in known.nodes.values() if profile.committed.decider == decider)
        return any(decider.group in profile.machines for profile in informed)

    def _bootstrap(self, group: str) -> None:
        """Give a memberless replica the group's initial members, if this data directory is one of them.

        The members are not written to disk: until the first leader logs them, a restart takes them from the group list.
        """
        encoded = self._known.entry(group).founders
        if not encoded or group in self._known.disputed:
            return
        members = self._known.decode_members(encoded)
        # A matching node id is not enough: a directory that replaces a lost one lacks its votes and entries.
        if members is not None and members.directory_ids.get(self._id) == self._directory_id:
            driver = self._drivers[group]
            self._mark_ready(driver)
            driver.raft.set_configuration(members)

    # -- for the leader of a holder ----------------------------------------------------------------------------------

    def complete(self, holder: str, configuration: Configuration, description: Description) -> Description:
        """Return `description`, the cluster metadata of the group `holder`, with its group list (if any) updated."""
        return list_writer.updated_description(self._known, holder, configuration, description)

    def change(self, holder: str, configuration: Configuration, name: Any, remove: bool, force: bool) -> Description:
        """Return the cluster metadata that the group `holder` must log to remove (if `remove`) or add the group `name`.

        Raises:
            InvalidArgument: the change is invalid, or needs `force`.
        """
        return list_writer.changed_description(self._known, holder, configuration, name, remove, force)

    # -- queries -----------------------------------------------------------------------------------------------------

    def is_listed(self, group: str) -> bool:
        """Return whether any group list in this node's logs, committed or not, contains the group."""
        return bool(self._known.logged_entries(group))

    def is_removed(self, group: str) -> bool:
        """Return whether the newest group list in this node's logs, committed or not, marks the group as removed."""
        return max(self._known.logged_entries(group), default=UNLISTED).is_removed

    def forgotten(self) -> list[str]:
        """Return the groups that have entries on this disk, but are neither started nor removed."""
        return [group for group in self._known.stored if group not in self._drivers and not self.is_removed(group)]

    def unannounced(self) -> Collection[str]:
        """Return the new groups that are not on this node yet, which it omits from its discovery record."""
        return self._known.unannounced()

    def addresses(self, members: Iterable[Id]) -> dict[str, list[str]]:
        """Return the URLs that each member serves (or last served, if it is down), by node id as a string."""
        return {id: self._addresses[id] for id in map(str, members) if self._addresses.get(id)}

    def rows(self, configuration: Configuration) -> list[list[Any]]:
        """Return the rows of `raftplug groups list`, as the leader of this configuration knows them."""
        return group_reports.rows(self._known, configuration)

    def others(self) -> dict[str, tuple[str, str]]:
        """Return the state machine name and state (such as "removed") of each group that this node does not run."""
        return group_reports.other_groups(self._known)

    def obstacle(self, group: str) -> str | None:
        """Return why a group added to this node's configuration has not been created yet; None for other groups."""
        reason = group_reports.why_waiting(self._known, group)
        if reason is None or self._known.entry(group).is_founded:
            return reason
        return self._refusals.get(group) or reason


def _refusal_as_new(driver: Driver) -> str | None:
    """Return why no new group may run the replica's state machine; None if one may."""
    try:
        if is_adapter(machine := driver.applier.machine):
            machine.check_new_group()
    except InvalidArgument as error:
        return str(error)
    return None


def _has_committed_configuration(driver: Driver) -> bool:
    """Return whether the replica knows that it has the newest configuration that its leader has committed."""
    raft = driver.raft
    # Until an entry of the current term is committed, even the leader's commit index may lag (Ongaro 2014 §6.4).
    has_current_commit = raft.leader is not None and raft.log.term_at(raft.commit) == raft.term
    return has_current_commit and raft.commit >= max(raft.configuration_index, raft.leader_commit)
