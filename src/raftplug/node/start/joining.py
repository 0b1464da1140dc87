"""Keeps a running node in the right cluster, and gets a new node admitted to it.

The node reads the other nodes' discovery records, calls `identity.decision.decide`, and carries out the verdict.  A
member does this at each announcement, and stops if a conflicting cluster prevails.  A node that is not yet a member
does it at each heartbeat.  Such a node also *screens* its groups' messages, dropping those that it must not act on:

* An initial member with an empty log does not help to elect another empty log, unless the verdict is to bootstrap
  (`Found`).  Otherwise nodes that have lost their volumes could start an empty cluster alongside the one with the data.
* With `auto_join`, a node sends an *application* (a join request) to each group's leader, and ignores the group until
  it is admitted.  Otherwise it could vote on behalf of the data directory that it replaces.
  `replica.members.replacement` is the leader's side.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final

from raftplug import codec
from raftplug.base.constants import PRE_VOTE, PRE_VOTE_RESPONSE, REPLY, REQUEST, TICK, VOTE
from raftplug.base.ids import Id
from raftplug.base.protocol import Protocol
from raftplug.core import Future
from raftplug.errors import DiskFull, InvalidArgument, WrongDirectory
from raftplug.identity.decision import ID_IN_USE, decide
from raftplug.identity.facts import Declared, Disk, Life, Observed, Stage
from raftplug.identity.observer import Observer
from raftplug.identity.verdicts import Found, Join, Refuse, Restart, Verdict, Wait
from raftplug.node.registry.announcements import interval_us
from raftplug.node.start.last_location import LastLocation
from raftplug.node.start.startup_checks import own_record
from raftplug.node.trust.incarnations import Incarnations
from raftplug.problems import Problem
from raftplug.replica.driver import Driver
from raftplug.replica.members.cluster_identity import ClusterIdentity
from raftplug.replica.members.replacement import REMOVED
from raftplug.storage.interface import Storage
from raftplug.transport.cluster import Cluster
from raftplug.wire import administration
from raftplug.wire.administration import JoinState
from raftplug.wire.cluster_key import Key
from raftplug.wire.directory_record import Claim, NodeRecord

_logger = logging.getLogger("raftplug")
_APPLICATIONS_PER_TICK: Final = 200  # The most join requests to process per heartbeat; the others wait their turn.
_MAX_TAKEN_ANSWERS: Final = 20  # This many "id taken" responses in a row mean a live process, not a late frame.
_MAX_REMOVED: Final = 16  # The maximum number of removed node ids in a discovery record.
_QUIET_TIMEOUTS: Final = 3  # A wait of fewer election timeouts is normal, and is not logged.
_NO_LEADER: Final = "no leader answers; if the quorum is lost for good, see `raftplug members recover`"


class ClusterFound(Exception):
    """Tells a node without data to restart and join another cluster.  The argument is that cluster's address."""


@dataclass(slots=True)
class _Application:
    """A request to join one group, which is repeated until the leader admits the node.

    Attributes:
        reason: why the node has not been admitted yet, for the operator.
        answer: the future for the request in flight, if any.
        ask_at: when to repeat the request, µs.
        taken: how many consecutive responses have said that another process has this node's id.
    """

    reason: str = "looking for the leader"
    answer: Future | None = None
    ask_at: int = 0
    taken: int = 0


@dataclass(kw_only=True, eq=False)
class Joining:
    """Decides whether a running node continues, bootstraps, joins, waits or stops, and carries out that verdict.

    Event loop thread only.

    Attributes:
        storage, cluster, identity, incarnations, drivers, keys: shared with the event loop; `cluster` is the transport.
        declared: the node's options.
        names: returns the cluster's name, or both names during a rename.
        last_location: maintains the data directory's run history.
        wall_ms: the wall clock.
        timeout_us: the election timeout.
        mark_ready: schedules a group's driver to run in the event loop.
        greet: queues a node heartbeat, which a node of a bootstrapped cluster answers with a greeting.
        obstacle: returns why the cluster has not created a group yet, if that is known.
        may_move: whether the owner handles `ClusterFound`.
        renewable: the groups that get a new state machine after `ClusterFound`.
        past: the nonces of the data directory's earlier processes that are known to have exited.
        has_directory: whether the transport has ever listed a discovery record.
    """

    storage: Storage
    cluster: Cluster
    identity: ClusterIdentity
    incarnations: Incarnations
    drivers: Mapping[str, Driver]
    keys: Sequence[Key]
    declared: Declared
    names: Callable[[], Sequence[str]]
    last_location: LastLocation
    wall_ms: Callable[[], int]
    timeout_us: int
    mark_ready: Callable[[Driver], None]
    greet: Callable[[Id], None]
    obstacle: Callable[[str], str | None]
    may_move: bool = False
    renewable: Container[str] = ()
    past: Collection[int] = ()

    def __post_init__(self) -> None:
        storage = self.storage
        drivers = self.drivers
        self.has_directory = False
        self._has_seen_own_record = False
        self._has_seen_renewal = False  # Whether another node's discovery record was seen to be renewed.
        self._id = storage.identity.node
        self._directory_id = storage.identity.directory_id
        self._observer = Observer(drivers, self.keys, storage.identity.nonce, interval_us)
        self._observed = Observed()
        # The discovery records of the other nodes that have this node's cluster address and already have a cluster id.
        self._cluster_records: list[NodeRecord] = []
        self._applications: dict[str, _Application] = {}
        # The groups whose incoming messages are filtered by `_admits`, since this node may not be a member yet.
        self._screened = {group: driver for group, driver in drivers.items() if self._awaits_first_entry(driver)}
        self._initial_members = {id for driver in self._screened.values() for id in driver.raft.configuration.voters}
        # The data directory may also hold groups that the node does not run now.  It is not empty if they have entries.
        self._is_empty = not any(storage.has_entries(group) for group in storage.groups() if group not in drivers)
        self._is_read_due = False
        self._logged: set[str] = set()
        self._log_at = 0
        for driver in self._screened.values():
            driver.admits = self._admits
        self._decide()

    def automate(self) -> None:
        """Enable `auto_join`.  Call before the first event loop iteration."""
        self.declared = replace(self.declared, auto_join=True)
        for driver in self.drivers.values():
            if driver.raft.joined and not self._is_pinned(driver):
                self._begin_application(driver)
        self._decide()

    def problems(self, group: str) -> list[Problem]:
        """Return the reason why this node is not yet participating in the group, if there is one."""
        if group in self._applications:
            return [Problem("not_member", f"{self._id} is waiting to join: {self._applications[group].reason}")]
        driver = self._screened.get(group)
        if driver is not None and self._awaits_first_entry(driver) and isinstance(self._verdict, Wait):
            return [Problem("not_member", f"{self._id} is not bootstrapping a cluster: {self._verdict.reason}")]
        return []

    def own(self) -> NodeRecord:
        """Return the discovery record that this node would announce now.

        This first updates the run history that the record includes: when the node last had a leader and saw a write.
        """
        drivers = self.drivers.values()
        self._is_empty = self._is_empty and all(driver.compaction.is_empty() for driver in drivers)
        is_led = any(driver.leader is not None for driver in drivers)
        removed = _removed_ids(drivers)
        self.last_location.note(drivers, is_led)
        claim = Claim(is_led, is_empty=self._is_empty, peers=self.declared.peers_digest(), removed=removed)
        heard = self.incarnations.incarnations()
        record = own_record(self.storage.identity, self.names(), heard, claim, self.last_location.run_history)
        return record._replace(cluster_id=self.identity.id or b"")  # The disk may not have the id yet.

    def record(self) -> NodeRecord:
        """Return the discovery record to announce, and save its run history to disk."""
        own = self.own()
        self.last_location.save(self.storage.identity.cluster_id)
        return own

    def read(self, now: int) -> Verdict:
        """Read the other nodes' discovery records, and return the new verdict.

        Raises:
            RaftplugError: the verdict is a refusal, so the node must stop.
        """
        records = self.cluster.directory()
        self.has_directory = self.has_directory or bool(records)
        # The transport served these records from its cache, so read again at the next heartbeat for newer ones.
        self._is_read_due = True
        self._observed = self._observer.read(records, now, self.wall_ms())
        nonces = [record.get("nonce") for record in records if isinstance(record, dict)]
        self._has_seen_own_record |= self.storage.identity.nonce in nonces
        self._has_seen_renewal |= Life.RUNNING in self._observed.nodes.values()
        here = [node for node in self._observed.nodes if node.cluster_id and node.names == self.identity.names]
        self._cluster_records = [node for node in here if node.id != self._id]
        for node in self._cluster_records:
            self._learn_lineage(node)
        self._decide()
        if isinstance(self._verdict, Refuse):
            if self._verdict.lasts:
                self.last_location.bar(self.storage.identity.cluster_id, self._verdict.remedy)
            raise self._verdict.error(self._verdict.reason)
        return self._verdict

    def is_own_record_omitted(self) -> bool:
        """Return whether the transport omits this node's discovery record, although it shows other nodes' renewals."""
        return self._has_seen_renewal and not self._has_seen_own_record

    def _learn_lineage(self, node: NodeRecord) -> None:
        """Learn from a member's discovery record which earlier clusters this cluster replaces.

        A disaster recovery replaces an old cluster with a new one, and at first only the recovered node knows that.
        Every member stores it too, so that nodes of the old clusters are refused even while the recovered node is down.
        """
        self.identity.forget(node.id, node.replaces)
        stored = self.storage.identity
        if node.cluster_id == stored.cluster_id and len(node.replaces) > len(stored.replaced):
            self.storage.set_cluster_id(node.cluster_id, node.replaces)
            # Setting this flag triggers a write to disk, which also saves the new list of replaced clusters.
            self.incarnations.has_unstored = True

    def tick(self, now: int, is_between_commits: bool) -> None:
        """Reread the discovery records if necessary, act on the verdict, and send join requests.

        Call once per heartbeat.  `is_between_commits` says that no disk write is in progress.  Only then may the node
        restart with empty groups to join another cluster.

        Raises:
            ClusterFound: the node must restart to join another cluster.  Raised only if `is_between_commits`.
            RaftplugError: the node must stop.
        """
        is_settled_member = not self._screened and self.identity.id is not None and self._verdict == Restart()
        if is_settled_member and not self._is_read_due:
            return
        self._stop_screening_members()
        verdict = self.read(now)
        self._is_read_due = False
        if isinstance(verdict, Join):
            joins_in_place = self._give_up_bootstrap()
            if not joins_in_place and is_between_commits:
                raise ClusterFound(verdict.names)
        if self.declared.auto_join and not self.is_watching():
            self._pursue_applications(now)
        self._log_problems(now)

    def _stop_screening_members(self) -> None:
        """Remove the message filter (`_admits`) from groups that this node no longer waits to bootstrap or join.

        Established members then do not pay for the filter.
        """
        for group, driver in list(self._screened.items()):
            needs_screen = group in self.drivers and (group in self._applications or self._awaits_first_entry(driver))
            if not needs_screen:
                driver.admits = None
                del self._screened[group]
                self._applications.pop(group, None)

    def is_watching(self) -> bool:
        """Return whether the node is waiting for other nodes' next discovery records to reach a verdict."""
        return isinstance(self._verdict, Wait) and self._verdict.is_brief

    def _frame_evidence(self) -> tuple[list[Id], list[Id]]:
        """Return what received frames show about the cluster, as two lists of node ids.

        The first has the initial members that this node has heard from.  The second has the nodes that sent a cluster
        id, which proves that their cluster is already bootstrapped.
        """
        heard = [id for id in self._initial_members if self.identity.has_heard(id)]
        return heard, self.identity.founded()

    def _decide(self) -> None:
        """Compute the verdict from the last discovery records read and the node's current state."""
        own = self.own()
        drivers = self.drivers.values()
        heard, founded = self._frame_evidence()
        self._observed = replace(self._observed, heard=heard, founded=founded)
        has_data = bool(own.cluster_id) or any(driver.raft.log.last_index for driver in drivers)
        may_move = self.may_move and self._is_empty
        if may_move and has_data:
            may_move = all(_is_as_new(driver, driver.group in self.renewable) for driver in drivers)
        stage = Stage.USED if has_data else Stage.BLANK
        disk = Disk(stage, own, past=self.past, founders=self._initial_members, may_move=may_move)
        # A node that started as an initial member may find that the cluster exists, and join it instead.  It must then
        # erase its initial configuration with `forget_founders`.  Storage plugins need that method only for
        # `auto_join`, so they may lack it.  In that case, ignore the `join` option.
        can_forget = type(self.storage).forget_founders is not Storage.forget_founders
        declared = self.declared if can_forget else replace(self.declared, join=False)
        self._verdict = decide(disk, declared, self._observed)

    def _log_problems(self, now: int) -> None:
        """Every few election timeouts, log each new reason for waiting once, however many groups share it."""
        if now < self._log_at:
            return
        is_first_call = not self._log_at
        self._log_at = now + _QUIET_TIMEOUTS * self.timeout_us
        if is_first_call:
            return
        group_by_text = {str(problem): group for group in self._screened for problem in self.problems(group)}
        for text in sorted(group_by_text.keys() - self._logged):
            _logger.warning("group %s: %s", group_by_text[text], text)
        self._logged = set(group_by_text)

    # -- bootstrap ---------------------------------------------------------------------------------------------------

    def _awaits_first_entry(self, driver: Driver) -> bool:
        """Return whether this node is an initial member of the group, and has neither a cluster id nor a log entry."""
        return self.identity.id is None and not driver.raft.joined and not driver.raft.log.last_index

    def _admits(self, driver: Driver, source: Id, kind: int, body: bytes) -> bool:
        """Return whether to deliver a message to a group that this node has not bootstrapped or joined yet.

        A node with an empty log must not vote too early.  Otherwise nodes that have lost their disks could start an
        empty cluster alongside the one that has the data.
        """
        if kind in (REQUEST, REPLY):
            return True  # These are not Raft messages, and the join request itself needs them.
        if self._frame_evidence() != (self._observed.heard, self._observed.founded):
            self._decide()  # This very frame may prove that a cluster exists, so do not wait for the next heartbeat.
        if self._give_up_bootstrap() or driver.group in self._applications:
            return False
        if isinstance(self._verdict, Found) or not self._awaits_first_entry(driver):
            return True
        if self.is_watching():
            return False
        # It is still unclear whether to bootstrap or join.  Answer a candidate only if it has log entries, or belongs
        # to a cluster that is already bootstrapped.  Messages that cannot help to elect an empty log are delivered.
        if kind in (PRE_VOTE, VOTE):
            candidate_has_entries = bool(driver.core.Message.decode(body).index)
            return candidate_has_entries or source in self._observed.founded
        if kind == PRE_VOTE_RESPONSE:
            # Drop granted pre-votes, so that this node does not campaign with its own empty log.
            is_granted = driver.core.Message.decode(body).flag
            return not is_granted
        return True

    def _give_up_bootstrap(self) -> bool:
        """Switch from bootstrapping to joining if the cluster that this node meant to bootstrap already exists.

        Return whether that is the case.  The node then stops being an initial member, and must be admitted like any
        other new node.
        """
        if self._verdict != Join(self.identity.names) or self.identity.id is not None:
            return False
        any_driver = next(iter(self.drivers.values()))
        nobody = any_driver.core.Configuration(())
        try:
            # Update the disk first.  Otherwise a restart would make the node an initial member again, with a vote.
            self.storage.forget_founders(list(self.drivers), codec.encode(nobody.plain()))
        except DiskFull:
            return True  # The verdict stays, so messages are still dropped, and the next call tries again.
        self._initial_members = set()
        self._verdict = Restart()
        _logger.info("%s: the cluster already exists; joining it", self._id)
        for driver in self.drivers.values():
            self.mark_ready(driver)
            driver.raft.joined = True
            driver.directory_ids.joined = True
            driver.raft.set_configuration(nobody)
            driver.membership.forget_role()
            if self.declared.auto_join:
                self._begin_application(driver)
        return True

    # -- joining -----------------------------------------------------------------------------------------------------

    def _is_pinned(self, driver: Driver) -> bool:
        """Return whether the group's configuration has the id of this node's current data directory."""
        return bool(driver.raft.configuration.directory_ids.get(self._id) == self._directory_id)

    def _begin_application(self, driver: Driver) -> None:
        self._applications[driver.group] = _Application()
        self._screened[driver.group] = driver
        driver.admits = self._admits

    def _pursue_applications(self, now: int) -> None:
        """Send or follow up the join requests, for a limited number of groups per call."""
        # Until this node knows the cluster id, it trusts only nodes that have sent it a greeting (see
        # `cluster_identity`).  Prompt the other nodes to send one.
        if self.identity.id is None:
            for node in self._cluster_records:
                self.greet(node.id)
        for group in list(islice(self._applications, _APPLICATIONS_PER_TICK)):
            application = self._applications.pop(group)
            self._applications[group] = application  # Move it to the end, so that all groups get their turn.
            self._pursue_application(self.drivers[group], application, now)

    def _pursue_application(self, driver: Driver, application: _Application, now: int) -> None:
        """Handle the leader's response to a join request if it has arrived, or resend the request if that is due."""
        if self._is_pinned(driver):  # The group was created meanwhile, with this node as an initial member.
            del self._applications[driver.group]
            return
        answer = application.answer
        if answer is not None:
            if answer.done():
                application.answer = None
                self._take_answer(driver.group, application, answer)
            return
        if now < application.ask_at:
            return
        if not (self.identity.id or self.identity.founded()):
            return  # Without the cluster id, no node would accept the request.
        self.mark_ready(driver)
        hosts = [node.id for node in self._cluster_records if driver.group in self._observer.carried[node]]
        driver.requester.set_nodes(hosts or self.identity.founded() or driver.requester.nodes)
        application.answer = Future()
        application.ask_at = now + self.timeout_us // 2
        request = administration.encode(administration.Join(self._directory_id))
        driver.requester.ask(request, application.answer, now + 3 * self.timeout_us)

    def _take_answer(self, group: str, application: _Application, answer: Future) -> None:
        """Handle the response to a join request: stop asking if the node is admitted, or else record the reason.

        Raises:
            WrongDirectory: another running process has this node's id.
        """
        error = answer.exception(0)
        if isinstance(error, InvalidArgument):  # Keep asking: an operator may yet admit the node.
            application.reason = f"the leader refuses: {error}"
            return
        if error is not None:
            obstacle = self.obstacle(group)
            application.reason = f"the group is not bootstrapped yet: {obstacle}" if obstacle else _NO_LEADER
            return
        match answer.result(0):
            case [state, _] if state == JoinState.ADMITTED:
                del self._applications[group]
                _logger.info("group %s: %s was admitted, and catches up", group, self._id)
            case [state, str(reason)]:
                application.reason = reason
                application.taken = application.taken + 1 if state == JoinState.TAKEN else 0
        if application.taken >= _MAX_TAKEN_ANSWERS:
            raise WrongDirectory(ID_IN_USE.format(self._id))


def _removed_ids(drivers: Collection[Driver]) -> tuple[str, ...]:
    """Return the ids of the nodes that an operator removed most recently, and that are in none of these groups.

    Somebody may later run a disaster recovery on a removed node's stale data directory, which creates a second
    cluster.  This node announces the ids so that such a cluster does not win the conflict with this one.
    """
    configurations = [driver.raft.configuration for driver in drivers]
    removed = dict.fromkeys(
        id for configuration in configurations for id, note in configuration.departed.items() if note == REMOVED
    )
    if not removed:
        return ()
    members = {str(id) for configuration in configurations for id in configuration.members()}
    return tuple(id for id in removed if id not in members)[-_MAX_REMOVED:]


def _is_as_new(driver: Driver, is_renewable: bool) -> bool:
    """Return whether a group's state machine is still fresh enough to be reused when the node joins another cluster.

    The group has had no writes, but the state machine may still retain something from the current log: a snapshot,
    its own files, or a time that a leader wrote to the log.  Any of these rules out reuse.  The time does not matter if
    the group will get a new state machine object (`is_renewable`).
    """
    if driver.raft.snapshot_index or driver.abilities.on_disk:
        return False
    return is_renewable or not _has_logged_time(driver)


def _has_logged_time(driver: Driver) -> bool:
    """Return whether a leader has written its clock time to this log.

    The time is in TICK entries, but some of those only announce a protocol version, and do not count.
    """
    log = driver.raft.log
    index = log.find(TICK, 1)
    while index and Protocol.in_tick(log.payload_at(index)) is not None:
        index = log.find(TICK, index + 1)
    return bool(index)
