"""A running node asks `decide` whenever it has read the directory, and carries out the verdict.

A member reads once per announcement.  Any other node reads once a heartbeat, elects no empty log unless the verdict is
`Found`, and with `auto_join` asks each group's leader to admit it: see `raftplug.replica.members.replacement`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final

from raftplug import codec
from raftplug._base.constants import PRE_VOTE, PRE_VOTE_RESPONSE, REPLY, REQUEST, TICK, VOTE
from raftplug._base.ids import Id
from raftplug._base.protocol import Protocol
from raftplug.core import Future
from raftplug.errors import DiskFull, InvalidArgument, WrongDirectory
from raftplug.identity.decision import ID_IN_USE, decide
from raftplug.identity.facts import Declared, Disk, Observed, Stage
from raftplug.identity.observer import Observer
from raftplug.identity.verdicts import Found, Join, Refuse, Restart, Verdict, Wait
from raftplug.node.registry.announcements import interval_us
from raftplug.node.start.founding import own_record
from raftplug.node.start.residence import Residence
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
_AT_ONCE: Final = 200  # Groups that ask in one heartbeat.
_MOST_TAKEN: Final = 20  # Consecutive answers, after which the other process is no straggling frame.
_MOST_REMOVED: Final = 16  # Ids in a record.
_QUIET_TIMEOUTS: Final = 3  # A shorter wait is not logged.
_NO_LEADER: Final = "no leader answers; if the quorum is lost for good, see `raftplug members recover`"


class ClusterFound(Exception):
    """A node without data must start again, to join the cluster whose address is the argument."""


@dataclass(slots=True)
class _Application:
    """The request to be admitted to one group."""

    reason: str = "it is looking for the leader"
    answer: Future | None = None
    ask_at: int = 0
    taken: int = 0


@dataclass(kw_only=True, eq=False)
class Joining:
    """Only the thread that has the loop uses it.  Attributes without a comment are those of the loop."""

    storage: Storage
    cluster: Cluster
    identity: ClusterIdentity
    incarnations: Incarnations
    drivers: Mapping[str, Driver]
    keys: Sequence[Key]
    declared: Declared
    names: Callable[[], Sequence[str]]  # The cluster's name; two while it is renamed.
    residence: Residence
    wall_ms: Callable[[], int]
    timeout_us: int  # Of an election.
    mark_ready: Callable[[Driver], None]
    greet: Callable[[Id], None]  # Queues a node heartbeat, which a node of a founded cluster answers.
    obstacle: Callable[[str], str | None]  # Why a group is not founded yet.
    may_move: bool = False  # Whether the owner handles `ClusterFound`.
    renewable: Container[str] = ()  # The groups that then get a new state machine.
    past: Collection[int] = ()  # See `Disk`.

    def __post_init__(self) -> None:
        storage, drivers = self.storage, self.drivers
        self._id, self._directory_id = storage.identity.node, storage.identity.directory_id
        self._observer, self._observed = Observer(drivers, self.keys, storage.identity.nonce, interval_us), Observed()
        self._recorded: list[NodeRecord] = []  # The other nodes of a founded cluster at this address.
        self._applications: dict[str, _Application] = {}
        self._screened = {group: driver for group, driver in drivers.items() if self._is_founder(driver)}
        self._founders = {id for driver in self._screened.values() for id in driver.raft.configuration.voters}
        self._is_empty = not any(storage.has_entries(group) for group in storage.groups() if group not in drivers)
        self._is_read_due = False
        self.has_directory = False  # Whether the transport has ever listed a record.
        self._logged: set[str] = set()
        self._log_at = 0
        for driver in self._screened.values():
            driver.admits = self._admits
        self._decide()

    def automate(self) -> None:
        """Switch on `auto_join`, before the first turn."""
        self.declared = replace(self.declared, auto_join=True)
        for driver in self.drivers.values():
            if driver.raft.joined and driver.raft.configuration.directory_ids.get(self._id) != self._directory_id:
                self._apply(driver)
        self._decide()

    def problems(self, group: str) -> list[Problem]:
        """Why this node takes no part in the group yet."""
        if group in self._applications:
            return [Problem("not_member", f"{self._id} waits to join: {self._applications[group].reason}")]
        if group in self._screened and self._is_founder(self._screened[group]) and isinstance(self._verdict, Wait):
            return [Problem("not_member", f"{self._id} founds no cluster: {self._verdict.reason}")]
        return []

    def own(self) -> NodeRecord:
        """This node, as it announces itself now."""
        self._is_empty = self._is_empty and all(each.compaction.is_empty() for each in self.drivers.values())
        is_led = any(driver.leader is not None for driver in self.drivers.values())
        removed = _removed(self.drivers.values())
        self.residence.note(self.drivers.values(), is_led)
        claim = Claim(is_led, is_empty=self._is_empty, peers=self.declared.peers_digest(), removed=removed)
        heard = self.incarnations.incarnations()
        return own_record(self.storage.identity, self.names(), heard, claim, self.residence.tenure)._replace(
            cluster_id=self.identity.id or b""
        )

    def record(self) -> NodeRecord:
        """`own`, which the data directory then remembers."""
        own = self.own()
        self.residence.save(self.storage.identity.cluster_id)
        return own

    def read(self, now: int) -> Verdict:
        """Read the directory, and again at the next heartbeat, when the transport has fetched it.  Raises a refusal."""
        records = self.cluster.directory()
        self.has_directory = self.has_directory or bool(records)
        self._is_read_due = True
        self._observed = self._observer.read(records, now, self.wall_ms())
        here = [node for node in self._observed.nodes if node.cluster_id and node.names == self.identity.names]
        self._recorded = [node for node in here if node.id != self._id]
        for node in self._recorded:
            self.identity.forget(node.id, node.replaces)
            stored = self.storage.identity
            if node.cluster_id == stored.cluster_id and len(node.replaces) > len(stored.replaced):
                self.storage.set_cluster_id(node.cluster_id, node.replaces)  # Every member keeps the lineage.
                self.incarnations.unkept = True
        self._decide()
        if isinstance(self._verdict, Refuse):
            if self._verdict.lasts:
                self.residence.bar(self.storage.identity.cluster_id)
            raise self._verdict.error(self._verdict.reason)
        return self._verdict

    def tick(self, now: int, is_between_commits: bool) -> None:
        """Once a heartbeat.  Raises ClusterFound, or the reason why the node must stop."""
        if not (self._is_read_due or self._screened or self.identity.id is None or self._verdict != Restart()):
            return
        for group, driver in list(self._screened.items()):
            if group not in self.drivers or not (group in self._applications or self._is_founder(driver)):
                self._screened.pop(group).admits = None  # A member pays nothing for it.
                self._applications.pop(group, None)
        verdict, self._is_read_due = self.read(now), False
        if isinstance(verdict, Join) and not self._give_up_founding() and is_between_commits:
            raise ClusterFound(verdict.names)
        if self.declared.auto_join and not self.is_watching():
            for node in self._recorded if self.identity.id is None else ():
                self.greet(node.id)
            for group in list(islice(self._applications, _AT_ONCE)):
                application = self._applications[group] = self._applications.pop(group)  # Round robin.
                self._ask(self.drivers[group], application, now)
        self._log(now)

    def is_watching(self) -> bool:
        """Whether the verdict depends on the next records of other nodes."""
        return isinstance(self._verdict, Wait) and self._verdict.is_brief

    def _frames(self) -> tuple[list[Id], list[Id]]:
        return [id for id in self._founders if self.identity.has_heard(id)], self.identity.founded()

    def _decide(self) -> None:
        own, drivers, (heard, founded) = self.own(), self.drivers.values(), self._frames()
        stage = Stage.USED if own.cluster_id or any(each.raft.log.last_index for each in drivers) else Stage.BLANK
        as_new = (_is_as_new(each, each.group in self.renewable) for each in drivers)
        may_move = self.may_move and self._is_empty and (stage is Stage.BLANK or all(as_new))
        self._observed = replace(self._observed, heard=heard, founded=founded)
        disk = Disk(stage, own, past=self.past, founders=self._founders, may_move=may_move)
        # Only `auto_join` requires this method of a storage: without it, a founder with `join` stays a founder.
        can_forget = type(self.storage).forget_founders is not Storage.forget_founders
        declared = self.declared if can_forget else replace(self.declared, join=False)
        self._verdict = decide(disk, declared, self._observed)

    def _log(self, now: int) -> None:
        if now >= self._log_at:
            if self._log_at:
                texts = {str(text): group for group in self._screened for text in self.problems(group)}
                for text in sorted(texts.keys() - self._logged):
                    _logger.warning("group %s: %s", texts[text], text)
                self._logged = set(texts)
            self._log_at = now + _QUIET_TIMEOUTS * self.timeout_us

    # -- founding ----------------------------------------------------------------------------------------------------

    def _is_founder(self, driver: Driver) -> bool:
        return self.identity.id is None and not driver.raft.joined and not driver.raft.log.last_index

    def _admits(self, driver: Driver, source: Id, kind: int, body: bytes) -> bool:
        if kind in (REQUEST, REPLY):
            return True
        if self._frames() != (self._observed.heard, self._observed.founded):
            self._decide()
        if self._give_up_founding() or driver.group in self._applications:
            return False
        if isinstance(self._verdict, Found) or not self._is_founder(driver):
            return True
        if self.is_watching():
            return False
        if kind in (PRE_VOTE, VOTE):  # All but what helps to elect an empty log, outside any founded cluster.
            return bool(driver.core.Message.decode(body).index) or source in self._observed.founded
        return kind != PRE_VOTE_RESPONSE or not driver.core.Message.decode(body).flag

    def _give_up_founding(self) -> bool:
        """Become a joining node at this address, if that is the verdict.  Returns whether it is."""
        if self._verdict != Join(self.identity.names) or self.identity.id is not None:
            return False
        nobody = next(iter(self.drivers.values())).core.Configuration(())
        try:
            self.storage.forget_founders(list(self.drivers), codec.encode(nobody.plain()))
        except DiskFull:
            return True
        self._founders, self._verdict = set(), Restart()
        _logger.info("%s: the cluster exists already; this node joins it", self._id)
        for driver in self.drivers.values():
            self.mark_ready(driver)
            driver.raft.joined = driver.directory_ids.joined = True
            driver.raft.set_configuration(nobody)
            driver.membership.forget_role()
            if self.declared.auto_join:
                self._apply(driver)
        return True

    # -- joining -----------------------------------------------------------------------------------------------------

    def _apply(self, driver: Driver) -> None:
        self._applications[driver.group] = _Application()
        self._screened[driver.group], driver.admits = driver, self._admits

    def _ask(self, driver: Driver, application: _Application, now: int) -> None:
        if driver.raft.configuration.directory_ids.get(self._id) == self._directory_id:  # It has founded the group.
            del self._applications[driver.group]
            return
        if application.answer is not None:
            if application.answer.done():
                answer, application.answer = application.answer, None
                self._take(driver.group, application, answer)
            return
        nodes = [node.id for node in self._recorded if driver.group in self._observer.carried[node]]
        if now >= application.ask_at and (self.identity.id or self.identity.founded()):  # Else none believes it yet.
            self.mark_ready(driver)
            driver.requester.set_nodes(nodes or self.identity.founded() or driver.requester.nodes)
            application.answer, application.ask_at = Future(), now + self.timeout_us // 2
            request = administration.encode(administration.Join(self._directory_id))
            driver.requester.ask(request, application.answer, now + 3 * self.timeout_us)

    def _take(self, group: str, application: _Application, answer: Future) -> None:
        if (error := answer.exception(0)) is not None:
            if isinstance(error, InvalidArgument):
                application.reason = f"the leader refuses: {error}"
            else:
                obstacle = self.obstacle(group)
                application.reason = f"the group is not founded yet: {obstacle}" if obstacle else _NO_LEADER
            return
        match answer.result(0):
            case [state, _] if state == JoinState.ADMITTED:
                del self._applications[group]
                _logger.info("group %s: %s was admitted, and catches up", group, self._id)
            case [state, str(reason)]:
                application.reason = reason
                application.taken = application.taken + 1 if state == JoinState.TAKEN else 0
        if application.taken >= _MOST_TAKEN:
            raise WrongDirectory(ID_IN_USE.format(self._id))


def _removed(drivers: Collection[Driver]) -> tuple[str, ...]:
    """The latest ids that an operator has removed, and that are in none of these groups."""
    ids = {id: None for each in drivers for id, note in each.raft.configuration.departed.items() if note == REMOVED}
    members = {str(id) for each in drivers for id in each.raft.configuration.members()} if ids else ()
    return tuple(id for id in ids if id not in members)[-_MOST_REMOVED:]


def _is_as_new(driver: Driver, is_renewable: bool) -> bool:
    """Whether the machine of an empty group can serve another log: no snapshot, stored index or time remains."""
    if driver.raft.snapshot_index:
        return False
    log, at = driver.raft.log, 0
    while (at := log.find(TICK, at + 1)) and Protocol.in_tick(log.payload_at(at)) is not None:
        pass
    return (is_renewable or not at) and not driver.abilities.on_disk
