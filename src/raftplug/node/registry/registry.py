"""Checks a node against the description of its cluster and, in the groups that it leads, keeps that description.

A leader describes a machine or a cluster name once a quorum has reported it, so one wrong file cannot become the
truth, and changes it once all members have.  The list of groups is the job of `group_list`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from raftplug._base.constants import LEADER, SESSION_TRANSITION, TRANSITION
from raftplug._base.ids import Id, listed
from raftplug.errors import WrongDirectory
from raftplug.node.registry.group_list import GroupList
from raftplug.node.registry.outsiders import Outsiders
from raftplug.node.registry.profiles import Profile, Profiles
from raftplug.problems import Problem
from raftplug.replica.driver import Driver
from raftplug.storage.interface import Identity
from raftplug.wire.description import Description, MachineName, description_of

if TYPE_CHECKING:
    from raftplug.core import Configuration

_US_PER_GROUP: Final = 500  # The least time between two profiles, which name all groups.


@dataclass(frozen=True, kw_only=True, slots=True)
class Declared:
    """What a node's configuration says.

    Attributes:
        cluster: the cluster's name, or empty.
        plugins: the name of each machine that comes from a plugin, by group.
        renamed: the new name of a machine or of the cluster, by its old one.
        founds: whether the node may found groups.
        services: returns the URLs that the node serves.
    """

    cluster: str = ""
    plugins: Mapping[str, str] = field(default_factory=dict)
    renamed: Mapping[str, str] = field(default_factory=dict)
    founds: bool = False
    services: Callable[[], list[str]] = list


class Registry:
    """Only the thread that has the loop uses it.

    Args:
        identity: of the data directory.
        declared: the node's configuration.
        machines: the name of each group's machine.
        profiles, drivers: those of the loop.
        groups: the list of groups.
        outsiders: finds the nodes that are no peers.
        mark_ready: has this turn visit a driver.
        announce: makes the node's next record due.

    Attributes:
        names: the cluster's name as it is declared and as it is stored, without empty ones.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        declared: Declared,
        machines: Mapping[str, MachineName],
        profiles: Profiles,
        drivers: Mapping[str, Driver],
        groups: GroupList,
        outsiders: Outsiders,
        mark_ready: Callable[[Driver], None],
        announce: Callable[[], None],
    ) -> None:
        self.groups, self._outsiders = groups, outsiders
        self.names = [declared.cluster] if declared.cluster else []
        self._id, self._directory_id = identity.node, identity.directory_id
        self._declared, self._machines, self._profiles, self._drivers = declared, machines, profiles, drivers
        self._mark_ready, self._announce = mark_ready, announce
        self._has_news = False  # A profile has changed.
        self._publish_at = 0
        self._published = 0  # The number of groups in the own profile.
        self._unproven: dict[str, int] = {}  # The last index of each log from a release that stored no machine.

    # -- checks ------------------------------------------------------------------------------------------------------

    def check(self, group: str, configuration: Configuration) -> None:
        """Compare this node with a group's newest configuration, if that names it with this directory.

        Raises:
            WrongDirectory: the group has another machine, or the cluster another name.
        """
        id, declared = self._id, self._declared
        if configuration.directory_ids.get(id, self._directory_id) != self._directory_id:
            return
        if id not in configuration.members():
            return
        stored = description_of(configuration)
        if declared.cluster not in ("", stored.cluster, declared.renamed.get(stored.cluster)) and stored.cluster:
            raise WrongDirectory(
                f"this data belongs to the cluster {stored.cluster!r}, but the node is configured for "
                f"{declared.cluster!r}: correct cluster=; to rename the cluster, give every node "
                f"renamed= with {stored.cluster}={declared.cluster}"
            )
        names = [name for name in dict.fromkeys((declared.cluster, stored.cluster)) if name]
        if stored.cluster and names != self.names:
            self.names = names
            self._announce()
        if id in configuration.witnesses:
            return
        if stored.machine is not None:
            if not self._machines[group].matches(stored.machine, declared.renamed):
                raise self._other_machine(group, f"holds data of the state machine {stored.machine}", stored.machine)
        elif configuration.has_quorum(set(others := self._other_machines(group, configuration))):
            machine = next(iter(others.values()))
            raise self._other_machine(group, f"runs the state machine {machine} on {listed(map(str, others))}", machine)

    def _other_machine(self, group: str, fact: str, theirs: MachineName) -> WrongDirectory:
        own = self._machines[group]
        return WrongDirectory(
            f"group {group!r} {fact}, but this node is configured for {own}: correct the group's machine. "
            f"Only if {own} is the same machine with a new name, give every node renamed= with {theirs}={own}; "
            "any other machine misreads the data"
        )

    def _other_machines(self, group: str, configuration: Configuration) -> dict[Id, MachineName]:
        """The members whose machine cannot be this node's."""
        own, renamed = self._machines[group], self._declared.renamed
        return {
            id: machine
            for id, profile in self._reports(_replicas(configuration))
            if (machine := profile.machines.get(group)) is not None
            if not own.matches(machine, renamed)
        }

    def _reports(self, ids: Iterable[Id]) -> list[tuple[Id, Profile]]:
        return [(id, profile) for id in ids if (profile := self._profiles.of(id)) is not None]

    # -- the leader's entry --------------------------------------------------------------------------------------------

    def describe(self, group: str, configuration: Configuration) -> Description:
        """The description that a group's leader should store with these members."""
        stored, own, name = description_of(configuration), self._machines[group], self._declared.cluster
        reports, replicas = self._reports(configuration.members()), _replicas(configuration)
        machine, cluster = stored.machine, stored.cluster
        if machine is None:
            agreeing = {id for id, each in reports if group in each.machines and own.matches(each.machines[group], {})}
            machine = own if configuration.has_quorum(agreeing) or agreeing.issuperset(replicas) else None
            machine = None if group in self._unproven else machine
        elif machine != own and {id for id, each in reports if each.machines.get(group) == own}.issuperset(replicas):
            machine = own
        if name and name != cluster:
            agreeing = {id for id, each in reports if each.cluster == name}
            if agreeing.issuperset(configuration.members()) or (not cluster and configuration.has_quorum(agreeing)):
                cluster = name
        return self.groups.complete(group, configuration, stored._replace(machine=machine, cluster=cluster))

    # -- the loop's calls ----------------------------------------------------------------------------------------------

    def notice(self, driver: Driver) -> None:
        """A group has another leader or configuration.  Raises as `check`."""
        self.check(driver.group, driver.raft.configuration)
        self.groups.notice(driver)

    def receive(self, source: Id, note: object) -> None:
        """Take a note of another node."""
        if self._profiles.receive(source, note) and (profile := self._profiles.of(source)):
            self._has_news = True
            self.groups.learn(profile.committed)

    def greet(self, id: Id) -> None:
        """Send the profile to a process that was just heard, so that it arrives before the first election ends."""
        self._profiles.tell([id])

    def open(self) -> None:
        """Begin, once the drivers exist."""
        self.groups.open()
        for driver in self._drivers.values():
            self.groups.notice(driver)
            raft = driver.raft
            is_unchecked = not raft.log.base_index and description_of(raft.configuration).machine is None
            if is_unchecked and (raft.log.find(TRANSITION, 1) or raft.log.find(SESSION_TRANSITION, 1)):
                self._unproven[driver.group], driver.versions.is_held = raft.log.last_index, True
        self._publish()

    def _prove(self) -> None:
        """Without a stored name or a snapshot to load, a machine is taken for wrong if it rejects the whole log."""
        for group, last in list(self._unproven.items()):
            driver = self._drivers.get(group)
            if driver is not None and (driver.job.since or driver.applied < min(last, driver.raft.log.last_index)):
                continue
            del self._unproven[group]
            self._has_news = True
            if driver is None:
                continue
            driver.versions.is_held = False
            is_named = description_of(driver.raft.configuration).machine is not None
            if not (is_named or driver.settings.accept_changed_outcomes) and driver.replay.has_failed_throughout(
                driver.applied
            ):
                driver.replay.forget_outcomes()
                raise WrongDirectory(
                    f"every transition in the log of group {group!r} fails with the state machine "
                    f"{self._machines[group]}, so another one has probably written it: correct the group's machine; "
                    "if it is right, start once with the setting accept_changed_outcomes"
                )

    def _publish(self) -> None:
        declared, groups = self._declared, self.groups
        services = sorted(set(declared.services()))
        machines = {group: self._machines[group] for group in self._drivers}
        self._published = len(machines)
        own = groups.report(Profile(declared.cluster, declared.founds, services, machines, (), ()))
        self._has_news |= self._profiles.set_own(own)

    def tick(self, now: int, peers: Collection[Id], lost: Collection[Id], is_resting: bool) -> None:
        """Once a heartbeat: exchange profiles, and act on what has changed.  Raises as `check`."""
        if now >= self._publish_at:
            self._publish_at = now + _US_PER_GROUP * len(self._drivers)
            if self.groups.update_own():
                self._announce()
            if self.groups.is_unreported or self._published != len(self._drivers):
                self._publish()
        reachable = [id for id in peers if id not in lost]
        outsiders = self._outsiders.running(now, {self._id, *peers}, is_resting)
        self._profiles.tell(reachable)
        self._profiles.tell(outsiders, unheard=True)
        if self._unproven:
            self._prove()
        has_news, self._has_news = self._has_news, False
        affected = self.groups.tick(has_news, [self._id, *reachable, *outsiders])
        for driver in self._drivers.values() if has_news else affected:
            configuration = driver.raft.configuration
            stored = description_of(configuration)
            if stored.machine is None:
                self.check(driver.group, configuration)
            if driver.raft.role == LEADER and self.describe(driver.group, configuration) != stored:
                self._mark_ready(driver)
                driver.directory_ids.reconsider()

    def problems(self, group: str) -> list[Problem]:
        """The problems that this part finds in a group."""
        driver, problems = self._drivers.get(group), []
        if driver is not None and description_of(driver.raft.configuration).machine is None:
            for id, machine in self._other_machines(group, driver.raft.configuration).items():
                text = f"{id} runs the state machine {machine}, and this node {self._machines[group]}"
                problems.append(Problem("machine_differs", text))
        reason = self.groups.obstacle(group)
        if reason is not None:
            problems.append(Problem("group_waiting", f"the group is not founded yet: {reason}"))
        elif absent := self._unconfigured(group):
            text = f"the group is missing from the configuration of {listed(map(str, absent))}"
            problems.append(Problem("group_not_configured", text))
        return problems

    def _unconfigured(self, group: str) -> list[Id]:
        """The members whose nodes run without the group."""
        members = self._drivers[group].raft.configuration.members() if group in self._drivers else []
        return [id for id, profile in self._reports(members) if group not in profile.machines]

    def status(self, group: str) -> tuple[dict[str, Any], list[Problem]]:
        """The fields that this part adds to a group's status, and its problems."""
        driver, problems = self._drivers.get(group), self.problems(group)
        fields: dict[str, Any] = {"waiting": self.groups.obstacle(group) is not None}
        if driver is not None and (absent := self._unconfigured(group)):
            configuration = driver.raft.configuration
            fields["lacks_nodes"] = not configuration.has_quorum(set(configuration.members()).difference(absent))
        name = self.names[-1] if self.names else None
        addresses = self.groups.addresses(driver.raft.configuration.members() if driver else ())
        return {"cluster": name, "addresses": addresses, **fields}, problems


def _replicas(configuration: Configuration) -> list[Id]:
    """The members that run the state machine."""
    return [id for id in configuration.members() if id not in configuration.witnesses]
