"""Checks a node's options against the cluster description, and updates it.

The description names the cluster and the group's state machine.  It lets a node detect that it is misconfigured, and
stop before the wrong state machine misreads the data.

Each node reports its own configuration to the others in a profile (`profiles`).  A leader stores a name for the first
time only once a quorum has reported it, so that one node's mistake cannot become authoritative.  It changes a stored
name only once all members report the new one, so that a rolling rename can be rolled back.

In some groups the description also has the list of all groups, which `group_list` maintains.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from raftplug.base.constants import LEADER, SESSION_TRANSITION, TRANSITION
from raftplug.base.ids import Id, listed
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

# The minimum time between two profiles, per group.  A profile lists every group, so its cost grows with their number.
_US_PER_GROUP: Final = 500


@dataclass(frozen=True, kw_only=True, slots=True)
class Declared:
    """The node's options that are checked against, or stored in, the cluster's description.

    Attributes:
        cluster: the cluster's name, or empty.
        plugins: the plugin name of each state machine that comes from a plugin, by group.
        renamed: maps old state machine or cluster names to new ones.
        may_bootstrap: whether the node may create groups.
        services: returns the URLs that the node serves.
        hash_seed: the process's hash seed, unless it is random.
    """

    cluster: str = ""
    plugins: Mapping[str, str] = field(default_factory=dict)
    renamed: Mapping[str, str] = field(default_factory=dict)
    may_bootstrap: bool = False
    services: Callable[[], list[str]] = list
    hash_seed: int | None = None


class Registry:
    """Checks and updates each group's description, using the nodes' profiles.

    Event loop thread only.

    Args:
        identity: the data directory's identity.
        declared: the node's configuration.
        machines: the name of each group's state machine.
        profiles: exchanges profiles with the other nodes.
        drivers: the replicas that run on this node, by group.
        groups: the cluster's group list.
        outsiders: finds the nodes that share no group with this one.
        mark_ready: schedules a driver for the current event loop iteration.
        announce: makes the node's next discovery record due.

    Attributes:
        names: the cluster's configured name and its stored name, if not empty.  They differ only during a rename.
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
        self.groups = groups
        self.names = [declared.cluster] if declared.cluster else []
        self._id = identity.node
        self._directory_id = identity.directory_id
        self._declared = declared
        self._machines = machines
        self._profiles = profiles
        self._drivers = drivers
        self._outsiders = outsiders
        self._mark_ready = mark_ready
        self._announce = announce
        self._has_news = False  # A profile has changed.
        self._publish_at = 0
        self._published = 0  # The number of groups in this node's profile.
        # The groups whose state machine is unverified: the log stores no state machine name, and is still being
        # replayed.  The values are the last indexes to replay.  See `_check_replays`.
        self._unproven: dict[str, int] = {}

    # -- checks ------------------------------------------------------------------------------------------------------

    def check(self, group: str, configuration: Configuration) -> None:
        """Compare this node's cluster name and state machine with a group's newest configuration.

        Raises:
            WrongDirectory: the group has a different state machine, or the cluster has a different name.
        """
        # The id of this member's data directory; None until the group has logged it.
        pinned_directory = configuration.directory_ids.get(self._id)
        is_other_directory = pinned_directory is not None and pinned_directory != self._directory_id
        if is_other_directory or self._id not in configuration.members():
            return  # A joining node also replays configurations from before it joined, which may have old names.
        stored = description_of(configuration)
        if stored.cluster:
            self._check_cluster_name(stored.cluster)
        if self._id not in configuration.witnesses:  # A witness runs no state machine.
            self._check_machine(group, configuration, stored.machine)

    def _check_cluster_name(self, stored: str) -> None:
        declared = self._declared.cluster
        if declared not in ("", stored, self._declared.renamed.get(stored)):
            raise WrongDirectory(
                f"this data belongs to the cluster {stored!r}, but the node is configured for "
                f"{declared!r}: correct cluster=; to rename the cluster, set renamed= to "
                f"{stored}={declared} on every node"
            )
        names = [name for name in dict.fromkeys((declared, stored)) if name]
        if names != self.names:
            self.names = names
            self._announce()

    def _check_machine(self, group: str, configuration: Configuration, stored: MachineName | None) -> None:
        """Raise WrongDirectory if this node's state machine differs from `stored`, the one that the group logged."""
        if stored is not None:
            if not self._machines[group].matches(stored, self._declared.renamed):
                raise self._wrong_machine_error(group, f"holds data of the state machine {stored}", stored)
            return
        # No state machine is stored yet, so fail only if a quorum reports a different one.
        others = self._differing_machines(group, configuration)
        if configuration.has_quorum(set(others)):
            theirs = next(iter(others.values()))
            fact = f"runs the state machine {theirs} on {listed(map(str, others))}"
            raise self._wrong_machine_error(group, fact, theirs)

    def _wrong_machine_error(self, group: str, fact: str, theirs: MachineName) -> WrongDirectory:
        own = self._machines[group]
        # `raftplug dev` looks for "correct the group's machine".
        return WrongDirectory(
            f"group {group!r} {fact}, but this node is configured for {own}: correct the group's machine. "
            f"Only if {own} is the same machine with a new name, set renamed= to {theirs}={own} on every node; "
            "any other machine would misread the data"
        )

    def _differing_machines(self, group: str, configuration: Configuration) -> dict[Id, MachineName]:
        """Return the members whose state machine does not match this node's, each with its state machine's name."""
        own = self._machines[group]
        differing = {}
        for id, profile in self._reports(_replicas(configuration)):
            machine = profile.machines.get(group)
            if machine is not None and not own.matches(machine, self._declared.renamed):
                differing[id] = machine
        return differing

    def _reports(self, ids: Iterable[Id]) -> list[tuple[Id, Profile]]:
        """Return (id, profile) for each of these nodes that has sent a profile."""
        return [(id, profile) for id in ids if (profile := self._profiles.of(id)) is not None]

    # -- the leader's entry --------------------------------------------------------------------------------------------

    def describe(self, group: str, configuration: Configuration) -> Description:
        """Return the description that a group's leader should log, given the group's `configuration`.

        It has the state machine's name, the cluster's name and, in some groups, the list of all groups.
        """
        stored = description_of(configuration)
        machine = self._machine_to_store(group, configuration, stored.machine)
        cluster = self._cluster_name_to_store(configuration, stored.cluster)
        return self.groups.complete(group, configuration, stored._replace(machine=machine, cluster=cluster))

    def _machine_to_store(
        self, group: str, configuration: Configuration, stored: MachineName | None
    ) -> MachineName | None:
        """Return the state machine name to log: this node's if enough members agree with it, or else `stored`.

        The first name needs a quorum.  Replacing a stored name needs all members that run the state machine.
        """
        own = self._machines[group]
        if stored == own:
            return stored
        replicas = _replicas(configuration)
        reports = self._reports(configuration.members())
        reported = {id: profile.machines[group] for id, profile in reports if group in profile.machines}
        if stored is not None:
            is_renamed_everywhere = all(reported.get(id) == own for id in replicas)
            return own if is_renamed_everywhere else stored
        if group in self._unproven:
            # Wait until replaying the log has shown that this state machine fits it.  Agreement is not enough,
            # since all nodes may be configured with the same wrong state machine.
            return None
        agreeing = {id for id, machine in reported.items() if own.matches(machine, renamed={})}
        # Witnesses run no state machine, and may report any name.  So it is also enough if all other members agree,
        # even if they do not form a quorum.
        if configuration.has_quorum(agreeing) or agreeing.issuperset(replicas):
            return own
        return None

    def _cluster_name_to_store(self, configuration: Configuration, stored: str) -> str:
        """Return this node's name for the cluster if enough members agree with it, and otherwise the stored one."""
        own = self._declared.cluster
        if not own or own == stored:
            return stored
        agreeing = {id for id, profile in self._reports(configuration.members()) if profile.cluster == own}
        may_set_first_name = not stored and configuration.has_quorum(agreeing)
        if may_set_first_name or agreeing.issuperset(configuration.members()):
            return own
        return stored

    # -- the loop's calls ----------------------------------------------------------------------------------------------

    def notice(self, driver: Driver) -> None:
        """Record a group's new leader or configuration.  Raises WrongDirectory if this node's options conflict."""
        self.check(driver.group, driver.raft.configuration)
        self.groups.notice(driver)

    def receive(self, source: Id, note: object) -> None:
        """Handle a note (a message outside any group) from another node, which may carry that node's profile."""
        if not self._profiles.receive(source, note):
            return
        if profile := self._profiles.of(source):
            self._has_news = True
            self.groups.learn(profile.committed)

    def greet(self, id: Id) -> None:
        """Send this node's profile to a node that just appeared, so that it arrives before the first election ends."""
        self._profiles.tell([id])

    def open(self) -> None:
        """Read the stored descriptions and build this node's first profile.  Call once, after creating the drivers."""
        self.groups.open()
        for driver in self._drivers.values():
            self.groups.notice(driver)
            log = driver.raft.log
            has_snapshot = log.base_index > 0
            is_unchecked = not has_snapshot and description_of(driver.raft.configuration).machine is None
            if is_unchecked and (log.find(TRANSITION, 1) or log.find(SESSION_TRANSITION, 1)):
                # The log has transitions but does not say which state machine wrote them, so `_check_replays` must
                # verify this node's.  Until then, it may be the wrong one, and must not log a version upgrade.
                self._unproven[driver.group] = log.last_index
                driver.versions.is_held = True
        self._publish()

    def _check_replays(self) -> None:
        """Raise WrongDirectory if a finished log replay shows that a group is running the wrong state machine.

        A log from an earlier release does not name its state machine.  A wrong state machine would fail to load a
        snapshot, but the groups in `_unproven` have no snapshot either.  So the replay is the only evidence: a state
        machine that rejects every transition is presumed to be the wrong one.
        """
        for group, last_index in list(self._unproven.items()):
            driver = self._drivers.get(group)
            if driver is not None and _is_replaying(driver, last_index):
                continue
            del self._unproven[group]
            self._has_news = True
            if driver is None:
                continue
            driver.versions.is_held = False
            is_named = description_of(driver.raft.configuration).machine is not None
            if is_named or driver.settings.accept_changed_outcomes:
                continue
            if driver.replay.has_failed_throughout(driver.applied):
                # A replay is verified against the outcomes that were recorded earlier.  Discard these failures, or the
                # right state machine would later be checked against them.
                driver.replay.forget_outcomes()
                raise WrongDirectory(
                    f"every transition in the log of group {group!r} fails with the state machine "
                    f"{self._machines[group]}, so another one has probably written it: correct the group's machine; "
                    "if it is right, start once with the setting accept_changed_outcomes"
                )

    def _publish(self) -> None:
        declared = self._declared
        services = sorted(set(declared.services()))
        machines = {group: self._machines[group] for group in self._drivers}
        self._published = len(machines)
        profile = Profile(declared.cluster, declared.may_bootstrap, services, machines, waiting=(), stored=())
        if self._profiles.set_own(self.groups.report(profile)):
            self._has_news = True

    def tick(self, now: int, peers: Collection[Id], lost: Collection[Id], is_resting: bool) -> None:
        """Exchange profiles with the other nodes, and act on any changes.  Call once per heartbeat.

        Args:
            now: the time, µs.
            peers: the other members of this node's groups.
            lost: the peers that have not been heard from for an election timeout.
            is_resting: whether the node is idle and is sending fewer requests to its transport.

        Raises:
            WrongDirectory: a group has a different state machine, or the cluster has a different name.
        """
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
            self._check_replays()

        has_news = self._has_news
        self._has_news = False
        holders = self.groups.tick(has_news, [self._id, *reachable, *outsiders])
        affected = self._drivers.values() if has_news else holders  # A new profile may concern any group.
        for driver in affected:
            self._review_description(driver)

    def _review_description(self, driver: Driver) -> None:
        """Compare a group's stored description with the profiles, and have a leader log a new one if it is outdated."""
        configuration = driver.raft.configuration
        stored = description_of(configuration)
        if stored.machine is None:
            self.check(driver.group, configuration)  # A quorum may have reported another state machine by now.
        if driver.raft.role == LEADER and self.describe(driver.group, configuration) != stored:
            self._mark_ready(driver)
            driver.directory_ids.reconsider()

    def problems(self, group: str) -> list[Problem]:
        """Return a group's problems that are caused by its nodes' configuration."""
        driver = self._drivers.get(group)
        problems = []
        if driver is not None and description_of(driver.raft.configuration).machine is None:
            for id, machine in self._differing_machines(group, driver.raft.configuration).items():
                text = f"{id} runs the state machine {machine}, and this node {self._machines[group]}"
                problems.append(Problem("machine_differs", text))
        reason = self.groups.obstacle(group)
        if reason is not None:
            problems.append(Problem("group_waiting", f"the group is not bootstrapped yet: {reason}"))
        elif absent := self._unconfigured(group):
            text = f"the group is missing from the configuration of {listed(map(str, absent))}"
            problems.append(Problem("group_not_configured", text))
        return problems

    def _unconfigured(self, group: str) -> list[Id]:
        """Return the members of a group whose nodes are running but are not configured for it."""
        members = self._drivers[group].raft.configuration.members() if group in self._drivers else []
        return [id for id, profile in self._reports(members) if group not in profile.machines]

    def status(self, group: str) -> tuple[dict[str, Any], list[Problem]]:
        """Return the fields of a group's status that come from the description, and the group's `problems`."""
        driver = self._drivers.get(group)
        members = driver.raft.configuration.members() if driver else ()
        fields: dict[str, Any] = {
            "cluster": self.names[-1] if self.names else None,  # The stored name, if there is one.
            "addresses": self.groups.addresses(members),
            "waiting": self.groups.obstacle(group) is not None,
        }
        absent = self._unconfigured(group)
        if driver is not None and absent:
            fields["lacks_nodes"] = not driver.raft.configuration.has_quorum(set(members).difference(absent))
        return fields, self.problems(group)


def _is_replaying(driver: Driver, last_index: int) -> bool:
    """Return whether a replica is still applying entries up to `last_index`, or to the log's end if that is lower.

    The log can be shorter than `last_index` if a leader has truncated it since.
    """
    return bool(driver.job.since) or driver.applied < min(last_index, driver.raft.log.last_index)


def _replicas(configuration: Configuration) -> list[Id]:
    """Return the members that run the state machine: all but the witnesses."""
    return [id for id in configuration.members() if id not in configuration.witnesses]
