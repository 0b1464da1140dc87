"""The cluster's list of groups: which exist, who founds a new one, and which are removed.

The first few groups hold the list in their description, and their leaders copy what the others have committed.  No
entry is ever dropped, so the list survives whichever groups a file leaves out.

A node that is given a group which its directory lacks runs it without members.  Once a quorum has that group in its
configuration, one leader lists it with its founders: the present members, with their data directories.  Only those
directories begin the group.  Any other one must join it, so a group that has existed is never founded again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from heapq import nsmallest
from typing import TYPE_CHECKING, Any, Final

from raftplug.errors import InvalidArgument, MalformedMessage
from raftplug.ids import Id, check_group, listed
from raftplug.node.profiles import Profiles
from raftplug.replica.driver import Driver
from raftplug.storage.interface import Identity
from raftplug.wire.description import Description, GroupEntry, description_of, with_description

if TYPE_CHECKING:
    from raftplug.core import Configuration

_HOLDERS: Final = 4
_MOST_GROUPS: Final = 20_000  # With names of 64 characters the list still fits into a message.
_UNLISTED: Final = GroupEntry()


class GroupList:
    """Only the thread that has the loop uses it.

    Args:
        identity: of the data directory.
        profiles, drivers: those of the loop.
        unstarted: the groups that have entries in the directory, and were not given.
        mark_ready: has this turn visit a driver.
        stop: ends a group on this node, and is told why.

    Attributes:
        waiting: the groups that this node has neither founded nor any entry of.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        profiles: Profiles,
        drivers: Mapping[str, Driver],
        unstarted: Collection[str],
        mark_ready: Callable[[Driver], None],
        stop: Callable[[Driver, str], None],
    ) -> None:
        self.waiting: set[str] = set()
        self._id, self._directory_id = identity.node, identity.directory_id
        self._profiles, self._drivers, self._mark_ready, self._stop = profiles, drivers, mark_ready, stop
        self._stored = set(unstarted)
        self._empty: set[str] = set()  # The started groups that are not in `_stored`.
        self._memberless: set[str] = set()
        self._addresses: dict[str, list[str]] = {}
        self._first: list[str] = []  # The groups that must hold the list.
        self._holders: dict[str, Description] = {}  # The committed description of each group that holds it.
        self._unsettled: set[str] = set()  # Holders whose newest configuration may not be committed.
        self._entries: dict[str, GroupEntry] = {}  # All committed lists, merged.
        self._has_news = True

    def open(self) -> None:
        """Look at the groups, once their drivers exist."""
        self._empty = {group for group, driver in self._drivers.items() if not driver.raft.log.last_index}
        self.waiting = {group for group in self._empty if self._drivers[group].raft.joined}
        if len(self._empty) == len(self._drivers) and not self._stored:
            self._empty = set(self.waiting)  # The others are founded with the cluster.
        self._stored.update(group for group in self._drivers if group not in self._empty)
        self._choose_holders()

    def _choose_holders(self) -> None:
        self._first = nsmallest(_HOLDERS, (group for group in self._drivers if group not in self._empty))
        self._has_news = True

    def update_own(self) -> bool:
        """Note the groups that have got their first entry.  Returns whether there are any."""
        begun = {group for group in self._empty if group in self._drivers and self._drivers[group].raft.log.last_index}
        if begun:
            self._empty -= begun
            self.waiting -= begun
            self._stored |= begun
            self._choose_holders()
        return bool(begun)

    def own_groups(self) -> tuple[frozenset[str], frozenset[str]]:
        """The fields `waiting` and `stored` of this node's profile."""
        return frozenset(self.waiting), frozenset(self._stored)

    def unannounced(self) -> Collection[str]:
        """The groups that clients and backups must not expect here yet.  A new node announces all of its groups."""
        return self.waiting if self._stored else ()

    # -- following the list ------------------------------------------------------------------------------------------

    def notice(self, driver: Driver) -> None:
        """A group has another leader or configuration."""
        configuration = driver.raft.configuration
        if not configuration.voters:
            self._memberless.add(driver.group)
            self._has_news = True
        if (description := description_of(configuration)).groups:
            self._unsettled.add(driver.group)
            self._addresses |= description.services

    def tick(self, has_profiles: bool) -> list[Driver]:
        """Once a heartbeat: act on the committed lists.  Returns the drivers whose description may be out of date."""
        for group in sorted(self._unsettled):
            driver = self._drivers.get(group)
            if driver is None or _is_current(driver):
                self._unsettled.discard(group)
                if driver is not None:
                    self._take(group, description_of(driver.raft.configuration))
        has_news, self._has_news = self._has_news, False
        if not (has_news or has_profiles):
            return []
        self._memberless = {group for group in self._memberless if not self._has_members(group)}
        for group in sorted(self._memberless):
            self._found(group)
        return [self._drivers[group] for group in sorted({*self._first, *self._holders}) if group in self._drivers]

    def _take(self, holder: str, description: Description) -> None:
        if self._holders.get(holder) == description:
            return
        self._holders[holder], self._has_news = description, True
        for group, entry in description.groups.items():
            entry = self._entries[group] = entry.merged(self._entries.get(group, _UNLISTED))
            if entry.is_removed and group in self._drivers and not self._is_outdated(group, entry):
                self._stop(self._drivers[group], f"group {group!r} was removed from the cluster")
                self._choose_holders()

    def _is_outdated(self, group: str, entry: GroupEntry) -> bool:
        """Whether a list that may not be committed yet has added the group again."""
        drivers = (self._drivers[holder] for holder in self._unsettled if holder in self._drivers)
        lists = (description_of(driver.raft.configuration).groups for driver in drivers)
        return any(each.get(group, entry).removals > entry.removals for each in lists)

    def _has_members(self, group: str) -> bool:
        return group not in self._drivers or bool(self._drivers[group].raft.configuration.voters)

    def _found(self, group: str) -> None:
        """Give a group without members its first configuration, if that names this directory.

        It is not written: until the first leader has logged it, a restart takes it from the list again.
        """
        driver, founders = self._drivers[group], self._entries.get(group, _UNLISTED).founders
        if not founders:
            return
        if any(each.groups.get(group, _UNLISTED).founders not in (b"", founders) for each in self._holders.values()):
            return
        try:
            first = driver.core.Configuration.decode(founders)
        except (MalformedMessage, InvalidArgument):
            return
        if first.directory_ids.get(self._id) == self._directory_id:
            self._mark_ready(driver)
            driver.raft.set_configuration(first)

    # -- writing the list --------------------------------------------------------------------------------------------

    def complete(self, holder: str, configuration: Configuration, description: Description) -> Description:
        """Bring the list and the addresses in a description up to date, if its group holds them."""
        if not description.groups and holder not in self._first:
            return description
        services = self._services(configuration, description)
        return description._replace(
            groups=self._groups(holder, configuration, description, services), services=services
        )

    def _services(self, configuration: Configuration, description: Description) -> dict[str, list[str]]:
        known = {id: urls for each in (*self._holders.values(), description) for id, urls in each.services.items()}
        for id in configuration.members():
            if (profile := self._profiles.of(id)) is not None:
                known[str(id)] = profile.services
        return {id: known[id] for id in map(str, configuration.members()) if id in known}

    def _groups(
        self, holder: str, configuration: Configuration, description: Description, reported: Collection[str]
    ) -> dict[str, GroupEntry]:
        groups = self._known(description)
        if self._first[:1] == [holder] and not _unreported(configuration, reported):
            for group in sorted({group for profile in self._profiles.all() for group in profile.waiting}):
                entry = groups.get(group)
                if entry is None or not (entry.is_founded or entry.is_removed):
                    machine = self._agreed_machine(group, configuration, entry is not None)
                    if machine is not None:
                        first = with_description(configuration, None).encode()
                        groups[group] = GroupEntry((entry or _UNLISTED).removals, True, first, machine)
        return groups if len(groups) <= _MOST_GROUPS else dict(description.groups)

    def _known(self, description: Description) -> dict[str, GroupEntry]:
        """A list, with the other committed ones and with the groups that the nodes have on their disks."""
        groups = {**self._entries}
        for group, entry in description.groups.items():
            groups[group] = entry.merged(groups.get(group, _UNLISTED))
        for profile in self._profiles.all():
            for group in profile.stored:
                if not groups.get(group, _UNLISTED).is_founded:
                    machine = str(profile.machines.get(group, ""))
                    groups[group] = groups.get(group, _UNLISTED)._replace(is_founded=True, machine=machine)
        for group, driver in self._drivers.items():
            stored = description_of(driver.raft.configuration).machine
            if stored is not None and group in groups and groups[group].machine != str(stored):
                groups[group] = groups[group]._replace(machine=str(stored))
        return groups

    def _agreed_machine(self, group: str, configuration: Configuration, is_allowed: bool) -> str | None:
        """The machine with which a quorum has the group; None if there is none, or if none of them may found it."""
        profiles = {
            id: each for id in configuration.voters if (each := self._profiles.of(id)) and group in each.machines
        }
        for machine in (each.machines[group] for each in profiles.values()):
            agreeing = {id for id, each in profiles.items() if machine.matches(each.machines[group], {})}
            if configuration.has_quorum(agreeing) and (is_allowed or any(profiles[id].founds for id in agreeing)):
                return str(machine)
        return None

    # -- operators ---------------------------------------------------------------------------------------------------

    def rows(self, configuration: Configuration) -> list[list[Any]]:
        """Name, machine, state and configured nodes of each group, as the leader of this configuration knows them."""
        groups, nodes = self._known(description_of(configuration)), dict[str, list[Id]]()
        for id in configuration.members():
            for group, machine in profile.machines.items() if (profile := self._profiles.of(id)) else ():
                nodes.setdefault(group, []).append(id)
                groups.setdefault(group, GroupEntry(machine=str(machine)))
        return [[name, each.machine, _state(each, name in nodes), nodes.get(name, [])] for name, each in groups.items()]

    def others(self) -> dict[str, tuple[str, str]]:
        """The machine and state of each listed group that this node does not run; "unknown" if another one may."""
        profiles, found = self._profiles.all(), {}
        for group in self._entries.keys() - self._drivers.keys():
            entry = self._entries[group]
            state = _state(entry, any(group in profile.machines for profile in profiles))
            found[group] = entry.machine, "unknown" if state == "active" else state
        return found

    def change(self, holder: str, configuration: Configuration, name: Any, remove: bool, force: bool) -> Description:
        """The description of `holder` in which a group is removed, or added.

        Raises:
            InvalidArgument: the change is invalid, or needs `force`.
        """
        description = description_of(configuration)
        groups = self._known(description)
        entry = groups.get(check_group(name))
        if remove:
            if name == holder:
                raise InvalidArgument(f"group {name!r} cannot remove itself: ask another group of the cluster")
            if entry is None:
                raise InvalidArgument(f"the cluster has no group {name!r}; it has: {listed(groups)}")
            running = [id for id in configuration.members() if (p := self._profiles.of(id)) and name in p.machines]
            if running and not (force or entry.is_removed):
                raise InvalidArgument(
                    f"group {name!r} is configured on {listed(map(str, running))}: take it out of their "
                    "configuration and restart them, or give force=True to stop it now"
                )
        elif entry is None and len(groups) >= _MOST_GROUPS:
            raise InvalidArgument(f"a cluster lists at most {_MOST_GROUPS:,} groups")
        entry = entry or _UNLISTED
        groups[name] = entry._replace(removals=entry.removals + (entry.is_removed != remove))
        if description.groups.get(name) == groups[name]:
            return description
        return description._replace(groups=groups, services=self._services(configuration, description))

    def is_listed(self, group: str) -> bool:
        """Whether a list in this node's logs has the group, committed or not."""
        return bool(self._copies(group))

    def _copies(self, group: str) -> list[GroupEntry]:
        holders = (self._drivers[each] for each in {*self._unsettled, *self._holders} if each in self._drivers)
        lists = (description_of(driver.raft.configuration).groups for driver in holders)
        return [each[group] for each in lists if group in each]

    def forgotten(self) -> list[str]:
        """The groups that have entries here, and were neither given nor removed."""
        unstarted = (group for group in self._stored if group not in self._drivers)
        return [group for group in unstarted if not max(self._copies(group), default=_UNLISTED).is_removed]

    def addresses(self, members: Iterable[Id]) -> dict[str, list[str]]:
        """The URLs that each member serves or, if it is down, served last, by the text of its id."""
        return {id: self._addresses[id] for id in map(str, members) if self._addresses.get(id)}

    def obstacle(self, group: str) -> str | None:
        """Why a group that was added to this node's configuration is not founded; None if it is no such group."""
        entry = self._entries.get(group)
        if group not in self.unannounced() or any(group in profile.stored for profile in self._profiles.all()):
            return None
        if entry is not None and entry.is_founded:
            return "its founders elect their first leader" if self._has_members(group) else None
        holder = self._drivers.get(self._first[0]) if self._first else None
        if holder is None:
            return "it waits for the cluster's other groups"
        configuration = holder.raft.configuration
        if silent := _unreported(configuration, description_of(configuration).services):
            return f"it waits until {listed(silent)} has run raftplug 0.3.0 or later"
        if self._agreed_machine(group, configuration, True) is None:
            return f"it waits until a majority of {listed(map(str, configuration.voters))} has it, with one machine"
        if self._agreed_machine(group, configuration, entry is not None) is None:
            return f"no node has bootstrap set: run `raftplug groups add {group}`"
        return f"it waits for the leader of group {holder.group}"


def _is_current(driver: Driver) -> bool:
    """Whether a replica has the newest configuration that its leader has committed, and knows that it is committed."""
    raft = driver.raft
    is_told = raft.leader is not None and raft.log.term_at(raft.commit) == raft.term
    return is_told and raft.commit >= max(raft.configuration_index, raft.leader_commit)


def _unreported(configuration: Configuration, reported: Collection[str]) -> list[str]:
    """The members whose directories may hold groups that the list lacks."""
    return [str(id) for id in configuration.directory_ids if str(id) not in reported]


def _state(entry: GroupEntry, is_configured: bool) -> str:
    if entry.is_removed:
        return "removed"
    return "waiting" if not entry.is_founded else "active" if is_configured else "not started"
