"""The loop of a node, which puts its parts together and does the housekeeping; `Turn` runs each turn.

It has no thread and opens nothing: a test or the simulator gives it a clock, a transport, a storage and an executor.
`LoopThread` says which parts of a turn may move to another thread.
"""

from __future__ import annotations

import functools
import logging
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from raftplug import codec
from raftplug import core as chosen_core
from raftplug._util.foreign import described, type_name
from raftplug._util.threads import Executor, run_here
from raftplug.constants import (
    GREETING,
    INCARNATIONS,
    LEADER,
    NEVER,
    NO_GROUP,
    NODE_HEARTBEAT,
)
from raftplug.core import Future
from raftplug.errors import (
    DiskFull,
    InvalidArgument,
    RaftplugError,
    Removed,
    StorageFailed,
)
from raftplug.ids import NO_CLUSTER, Id, group_number, is_client
from raftplug.node.admission import Admission
from raftplug.node.announcements import Announcements
from raftplug.node.campaigns import Campaigns
from raftplug.node.deadlines import Agenda
from raftplug.node.group_commit import WAITING_FOR_SPACE, GroupCommit
from raftplug.node.handshake import Handshake
from raftplug.node.incarnations import Incarnations, incarnations_item
from raftplug.node.joining import Claims, Joining
from raftplug.node.measurements import Measurements
from raftplug.node.peers import Peers
from raftplug.node.probes import Probes
from raftplug.node.refusals import Refusals
from raftplug.node.succession import Succession
from raftplug.node.turn import Turn
from raftplug.problems import Problem
from raftplug.replica.cluster_identity import ClusterIdentity, greeting
from raftplug.replica.compiled import on_core
from raftplug.replica.driver import Driver
from raftplug.replica.environment import Environment, NodeView, ignore
from raftplug.replica.pace import Used
from raftplug.settings import Settings
from raftplug.storage.interface import Storage, Write
from raftplug.storage.outcomes import Outcomes
from raftplug.transport.cluster import Cluster, room_in_messages, trust
from raftplug.version import VERSION
from raftplug.wire.cluster_key import Key
from raftplug.wire.lanes import Lanes
from raftplug.wire.leader_news import Subscribers
from raftplug.wire.releases import Releases
from raftplug.wire.renewal import FRAMES_AHEAD

_logger = logging.getLogger("raftplug")
_FRAME_BYTES: Final = 512 << 10
_VERIFY_US: Final = 500_000  # The time between two checks that the data directory's files are still there.
_FEW_GROUPS: Final = 100  # More must quiesce despite long round trips, which their own heartbeats may cause.
_DISK_FULL: Final = "disk full: this node acknowledges nothing until there is space"


class LoopView(NamedTuple):
    """The state of a node's loop, for the simulator and the tests: made when `NodeLoop.inspect` is called.

    Attributes:
        keeping: whether the commit that is under way also writes the incarnations of other nodes.
        unwritten: the groups that were visited during the commit.
        nonces: the nonce of each node's and client's process that was heard last, by id.
        lost: the nodes that have not been heard for an election timeout.
        frames: how many frames this process has sent.
        held: how many there are of each thing that must end, by name.
    """

    keeping: bool
    unwritten: frozenset[str]
    nonces: dict[Id, int]
    lost: frozenset[Id]
    frames: int
    held: dict[str, int]


@dataclass(frozen=True, kw_only=True, slots=True)
class Executors:
    """Where a node's jobs run.

    Attributes:
        commit: runs the jobs of the storage, one at a time.
        commit_here: runs commits in the loop's own thread while they are fast, since a hand-over to another thread
            costs more than most commits.  None: never.
        apply: runs the jobs of state machines; by default within the turn.  It calls the job's `done` at once, or has
            the loop `call` it later.
        own_thread: gives the executor for a slow state machine of a group, or raises Unavailable.  None: all stay in
            `apply`.
        used: measures what a job costs its thread: see `pace`.
    """

    commit: Executor
    commit_here: Executor | None = None
    apply: Executor = run_here
    own_thread: Callable[[str], Executor] | None = None
    used: Used | None = None


class NodeLoop:
    """The loop of one node, a turn at a time.  One thread has the loop; `call` and `propose` are for any other.

    Args:
        storage: open, with its identity.
        cluster: the transport.
        machines: the state machine of each group that the node carries, by the group's name.
        settings: the limits.
        executors: where commits and state machines run.
        clock: monotonic time, µs.
        generator: the source of randomness.
        wall_ms: wall-clock time, ms since 1970, for readers of the directory and for state machines.
        core: one of the two cores; None is the process's.
        on_event: called with a hook's name and its arguments.
        is_watched: whether an observer wants to know of every transition.
        keys: of the cluster: the first signs, all verify; none for frames without a signature.

    Raises:
        InvalidArgument: the storage lacks one of the groups, or the transport is too small for the settings.
        DiskFull, StorageFailed: the first commit failed.
    """

    is_stopping = False
    """Whether the node makes its last snapshots: then it starts no election."""

    def __init__(
        self,
        *,
        storage: Storage,
        cluster: Cluster,
        machines: Mapping[str, Any],
        settings: Settings,
        executors: Executors,
        clock: Callable[[], int],
        generator: random.Random,
        wall_ms: Callable[[], int] = lambda: 0,
        core: Any = None,
        on_event: Callable[..., None] | None = None,
        is_watched: Callable[[], bool] = lambda: False,
        keys: Sequence[Key] = (),
    ) -> None:
        identity = self._identity = storage.identity
        self.id = identity.node
        self.cluster = cluster
        self.core = core or chosen_core
        self._refusals = Refusals(self.id, lambda: self.now)
        self.refused = self._refusals.counts
        """How often frames were refused, by reason."""
        self.services: Callable[[str], list[dict[str, Any]]] = lambda group: []
        """The rows of a group's services, for `status`."""
        self.machine_names = {group: type_name(machine) for group, machine in machines.items()}
        """For `status`; the owner may put in the names of plugins."""
        self._leaders: dict[str, Id | None] = dict.fromkeys(machines)
        self._storage, self._executors = storage, executors
        self._clock, self._wall_ms = clock, wall_ms
        self._on_event = on_event or ignore
        self._room = room_in_messages(cluster, settings)  # For one item.
        self._members_changed = True
        self._verify_at = 0 if storage.watched else NEVER  # NEVER also during a check.

        timeout_us = 1000 * settings.election_timeout_ms
        self._cluster_identity = ClusterIdentity(
            identity.names_digest, identity.cluster_id, min(storage.groups(), default=""), identity.nonce
        )
        self._sender = self.core.Sender(
            self.id, identity.cluster_id, identity.directory_id, identity.boot, identity.nonce, next(iter(keys), None)
        )
        self._outbox = self.core.Outbox(cluster, self._sender, _FRAME_BYTES)
        self._measurements = Measurements(self.core, self._outbox.traffic)
        self._incarnations = Incarnations(storage.heard)
        self.introduced: set[Id] = set()  # The nodes that were sent the incarnations of this directory.
        self._nonces: dict[Id, int] = {}  # Of the last frame of each node and client.
        self._peers = Peers(1000 * settings.heartbeat_ms, timeout_us, self._report_peer, self._wake)
        self.releases = Releases(self.id, self._nonce_of, self._send_release)
        trust(self.cluster, keys)
        self.cluster.on_peer_gone(self.report_gone)
        self._admission = self._make_admission(keys)
        self._campaigns = Campaigns(timeout_us, len(machines), generator)
        self._claims = Claims(timeout_us)
        self._agenda = on_core(self.core, Agenda)()
        self._commit = on_core(self.core, GroupCommit)(
            storage,
            self._incarnations,
            self.core.Durations(),
            clock=clock,
            executor=executors.commit,
            executor_here=executors.commit_here,
            committed=lambda error: self.call(None, self._turn.committed, error, False),
        )
        self._announcements = Announcements(
            cluster=cluster,
            identity=self._cluster_identity,
            sender=self._sender,
            replaces=identity.replaced,
            core=self.core.name,
            keys=keys,
            wall_ms=wall_ms,
        )
        self._turn: Turn = self._make_turn()
        self.lanes = self._make_lanes(timeout_us)
        self.calls, self.drivers = self._turn.calls, self._turn.drivers
        self._prepare_failover(settings, timeout_us)
        self._open_groups(machines, settings, generator, is_watched, wall_ms)
        self.joining = self._make_joining(keys, timeout_us)

    def _make_joining(self, keys: Sequence[Key], timeout_us: int) -> Joining:
        return Joining(
            storage=self._storage,
            cluster=self.cluster,
            identity=self._cluster_identity,
            drivers=self.drivers,
            keys=keys,
            timeout_us=timeout_us,
            mark_ready=self.mark_ready,
            greet=lambda id: self._send_release(id, b""),
        )

    def _make_turn(self) -> Turn:
        return on_core(self.core, Turn)(
            self,
            cluster=self.cluster,
            clock=self._clock,
            core=self.core,
            sender=self._sender,
            outbox=self._outbox,
            admission=self._admission,
            commit=self._commit,
            agenda=self._agenda,
            measurements=self._measurements,
        )

    def _prepare_failover(self, settings: Settings, timeout_us: int) -> None:
        send = self.releases.send_note
        self._probes = Probes(self._peers, timeout_us, self._sender.nonce, send, self._report_state)
        self._succession = Succession(settings, self._probes, self.drivers, self.mark_ready)
        self._subscribers = Subscribers(self.id, self._leaders, send)
        self.releases.on_note = self._take_note

    def _make_lanes(self, timeout_us: int) -> Lanes:
        nonce, turn = self._sender.nonce, self._turn
        return Lanes(self._outbox, nonce, timeout_us, lambda: turn.now, self.releases.protocol_of, turn.on_progress)

    def _make_admission(self, keys: Sequence[Key]) -> Admission:
        handshake = Handshake(
            identity=self._identity,
            cluster_identity=self._cluster_identity,
            incarnations=self._incarnations,
            releases=self.releases,
            refusals=self._refusals,
            sender=self._sender,
            outbox=self._outbox,
            keys=keys,
        )
        return on_core(self.core, Admission)(
            handshake, self._peers, self._measurements.received, self._nonces, keys, FRAMES_AHEAD
        )

    def _open_groups(
        self,
        machines: Mapping[str, Any],
        settings: Settings,
        generator: random.Random,
        is_watched: Callable[[], bool],
        wall_ms: Callable[[], int],
    ) -> None:
        """Make the driver of each group from what is stored."""
        storage, executors = self._storage, self._executors
        self._outcomes = storage.outcomes(on_core(self.core, Outcomes))
        view = NodeView(
            directory_id=self._identity.directory_id,
            cluster_identity=self._cluster_identity,
            nonce_of=self._nonce_of,
            heard_at=self._peers.heard_at,
            is_lost=self._peers.lost.__contains__,
            is_distant=lambda id: len(machines) <= _FEW_GROUPS and self._probes.is_distant(id),
            election_spread_us=self._campaigns.spread_us,
            protocol_of=self.releases.protocol_of,
            alone_us=lambda id: self._claims.alone_us(id, self.now),
            directory_of=self._incarnations.directory_of,
            more_status=self._more_status,
        )
        make_driver = on_core(self.core, Driver)
        initial: list[Write] = []
        for group, machine in machines.items():
            stored = storage.load(group, repair=settings.repair_log > 0)
            if stored is None:
                raise InvalidArgument(f"group {group!r} is not in this data directory")
            driver = make_driver(
                id=self.id,
                group=group,
                configuration=codec.decode(storage.configuration(group)),
                machine=machine,
                stored=stored,
                read_piece=functools.partial(storage.piece, group),
                settings=settings,
                environment=Environment(
                    clock=self._clock,
                    generator=generator,
                    send=self._turn.queue_for(group_number(group), self._room),
                    nonce=self._identity.nonce,
                    on_event=self._on_group_event,
                    executor=self._turn.marking(group, executors.apply),
                    own_thread=None if executors.own_thread is None else self._start_own_thread,
                    snapshot_thread=executors.own_thread and functools.partial(self._start_own_thread, of=" snapshot"),
                    used=executors.used,
                    is_watched=is_watched,
                    wall_us=lambda: 1000 * wall_ms(),
                    call=functools.partial(self.call, None),
                    outcomes=self._outcomes,
                ),
                node=view,
                core=self.core,
            )
            if driver.initial_write is not None:
                initial.append(driver.initial_write)
            self._turn.add(driver)
            self._campaigns.add(driver)
        if initial:
            storage.commit(initial)
        self.call(None, self._outcomes.begin, self._identity.nonce)  # A start that is refused writes nothing.

    @property
    def cluster_id(self) -> bytes | None:
        """The cluster's id, 16 bytes; None while it is unknown: see `cluster_identity`."""
        return self._cluster_identity.id

    @property
    def now(self) -> int:
        """The time of the present turn, µs."""
        return self._turn.now

    def writing(self) -> tuple[Write, ...]:
        """The writes of the commit that is under way, or waits for space."""
        return tuple(write for _, write in self._commit.writes)

    def tap(self, sent: Callable[[Id, list[Any]], list[Any]], admitted: Callable[[Id, int, bytes], None]) -> None:
        """Let the simulator change the items that are sent, and observe the senders of those that are admitted."""
        self._outbox.tap, self._admission.tap = sent, admitted

    def inspect(self) -> LoopView:
        """The state that no other call shows, for the simulator and the tests."""
        return LoopView(
            keeping=self._commit.includes_incarnations,
            unwritten=frozenset(self._commit.postponed),
            nonces={**self._nonces, self.id: self._sender.nonce},
            lost=frozenset(self._peers.lost),
            frames=self._sender.sequence,
            held={
                "calls": len(self.calls),
                "targets of items": len(self._outbox.items),
                "items for itself": len(self._turn.to_self),
                "writes": len(self._commit.writes),
                "groups to visit": len(self._turn.ready),
                "groups to visit after the commit": len(self._commit.postponed),
            },
        )

    # ----------------------------------------------------------------- calls

    def call(self, driver: Driver | None, function: Callable[..., None], *arguments: Any) -> None:
        """Have the loop call `function(*arguments)` in its next turn, which visits `driver`, if given.  Any thread."""
        self.calls.add((None, driver, function, *arguments))

    def propose(self, driver: Driver, transition: bytes, future: Future, deadline: int) -> None:
        """Have the loop call `driver.propose` in its next turn.  Any thread.  See also `Calls.propose`."""
        self.calls.add((driver, transition, future, deadline))

    def sign_with(self, keys: Sequence[Key]) -> None:
        """Follow a change of the list `keys` that the loop was given.  Only in the loop's thread."""
        self._sender.key = keys[0]
        trust(self.cluster, keys)
        self._announcements.announce_at_once()
        self._turn.arm_timers(0)

    def mark_ready(self, driver: Driver) -> None:
        """Mark the driver ready for this turn.  Call it from the loop's thread, before touching the driver."""
        self._turn.mark_ready(driver)

    def _start_own_thread(self, group: str, of: str = "") -> Executor:
        """The executor of a slow state machine; the loop hears of the end of its jobs by `call`."""
        start = self._executors.own_thread
        assert start is not None
        submit = start(group + of)
        return self._turn.marking(group, lambda job, done: submit(job, lambda error: self.call(None, done, error)))

    # ------------------------------------------------------------------ turn

    def turn(self) -> bool:
        """One turn: receive, visit, commit, apply (docs/internals/).  Only the thread that has the loop.

        It visits the drivers that have something to do, so its cost does not depend on the number of the others.

        Returns: whether it was a fast turn, which needed no housekeeping.

        Raises:
            StorageFailed, InvariantViolated: the node must stop.
            Removed: it is a member of no group any more.
            WrongDirectory: the group knows this member by another data directory.
        """
        return self._turn.run()

    def notice(self, driver: Driver) -> None:
        """A group has another leader, or other members."""
        self._members_changed = True
        before = self._leaders[driver.group]
        if driver.leader != before:
            self._campaigns.leaderless += (driver.leader is None) - (before is None)
            self._leaders[driver.group] = driver.leader
            self._announcements.has_news = True
            self._turn.arm_timers(0)
            self._measurements.leader_changes[driver.group] += driver.leader is not None
            if driver.leader == self.id:
                self._campaigns.extend_quorum_check(driver, self.now)
                self._subscribers.tell(driver.group, self.now)

    def _on_group_event(self, name: str, **arguments: Any) -> None:
        if name == "raftplug_snapshot" and arguments["kind"] != "refused":
            self._measurements.snapshot_ms[arguments["group"]] = self._wall_ms()
        self._on_event(name, **arguments)

    def run_timers(self, now: int) -> int:
        """Announce this node, and check its files, if that is due.  Returns when a timer is due next, µs."""
        if now >= self._announcements.due(len(self.drivers)):
            self._announcements.announce(self._leaders, now)
        if now >= self._verify_at:
            self._verify_at = NEVER
            self._executors.commit(self._storage.verify, lambda error: self.call(None, self._verified, error))
        peers_due = min(self._peers.check_at, self._peers.expires_at, self._succession.due())
        return min(peers_due, self._announcements.due(len(self.drivers)), self._verify_at)

    def sleep(self) -> None:
        """Wait until there is something to do.  Only the thread that has the loop."""
        self._turn.sleep()

    def due(self) -> int:
        """When the next turn is due if nothing arrives: microseconds of the clock; 0 is at once."""
        return self._turn.due()

    def close(self) -> None:
        """Answer what is pending, send those answers, and forget the rest.  Does not close transport or storage."""
        for driver in self.drivers.values():
            driver.close()
        self._turn.flush()
        # Before the look at the queue: a thread that adds a call later sees this, and makes the call itself.
        self.calls.closed = True
        self._turn.run_all_calls()
        self._outcomes.close()

    def visit_due(self, now: int) -> None:
        """Have this turn visit the groups whose deadline has come."""
        for name in self._agenda.take(now, self._deadline_of):
            if self._may_visit(self.drivers[name], now):
                self._turn.visit_soon(self.drivers[name])

    def _deadline_of(self, group: str) -> int:
        driver = self.drivers.get(group)
        return driver.deadline() if driver is not None else NEVER

    def _may_visit(self, driver: Driver, now: int) -> bool:
        """Whether to visit a driver that is due: not if it would begin one campaign too many.

        Nor if the disk is full: it cannot win, since its own vote must be durable, and each attempt delays the others.
        It then waits for another election timeout, as after a lost election.
        """
        if driver.raft.role == LEADER or driver.raft.deadline() > now:
            return True
        if not self._campaigns.back_off(driver, now):
            if self._may_campaign(driver, now):
                return True
            driver.set_time(now)
            driver.raft.draw_election_timer()
        deadline = driver.deadline()
        self._agenda.arm(driver.group, deadline)
        return deadline <= now  # It may have something else to do, such as to answer what has waited too long.

    def _may_campaign(self, driver: Driver, now: int) -> bool:
        if self.is_stopping:
            return False
        return self._commit.state != WAITING_FOR_SPACE and self._campaigns.may_begin(driver, now)

    def remove_group(self, driver: Driver) -> None:
        """This node was removed from the group.  Its stored state stays where it is."""
        text = f"{self.id} was removed from group {driver.group!r}"
        if len(self.drivers) == 1:
            raise Removed(text)
        _logger.warning("%s: it goes on with its other groups", text)
        driver.close()
        self._turn.remove(driver)
        del self._leaders[driver.group]
        self._campaigns.leaderless = sum(leader is None for leader in self._leaders.values())
        self._announcements.has_news = True
        self._turn.arm_timers(0)

    # ----------------------------------------------------------------- peers

    def check_peers(self, now: int) -> bool:
        """Find the nodes that are lost, and replace them as leaders.  Returns whether a heartbeat is due."""
        if now < self._peers.check_at:
            self._find_lost(now)
            return False
        self._campaigns.adjust(keeps_up=self._peers.begin_check(now))
        if self._members_changed:
            self._members_changed = False
            self._peers.watch((id for driver in self.drivers.values() for id in driver.requester.nodes), now)
            self.cluster.set_members(frozenset(self._peers.heard))
            self._measurements.watch(self._peers.heard)
        self._find_lost(now)
        self.lanes.tick()
        self.joining.tick(now)
        return True

    def _find_lost(self, now: int) -> None:
        lost = self._peers.check(now)
        for id in lost:  # All of them first: none is a successor of another.
            self._probes.suspect(id, now)
        for id in lost:
            self._succession.begin(id, now)
        self._succession.run(now, self._may_campaign)

    def report_gone(self, id: Id) -> None:
        """The transport believes that the process of a node has ended.  Any thread."""
        self.call(None, self._on_gone, id)  # After the frames that arrived before.

    def _on_gone(self, id: Id) -> None:
        if not self.calls.closed:
            self._succession.on_report(id, self.now)
            self._turn.arm_timers(self._succession.due())

    def _take_note(self, source: Id, note: object) -> None:
        (self._subscribers if is_client(source) else self._probes).receive(source, note, self.now)

    def _report_state(self, id: Id, state: str) -> None:
        self._on_event("raftplug_peer_state", node=self.id, peer=id, state=state)

    def _report_peer(self, id: Id, reachable: bool) -> None:
        self._on_event("raftplug_peer", node=self.id, peer=id, reachable=reachable)

    def _wake(self, id: Id) -> None:
        """Unquiesce the groups that the node `id` leads, and those that are led here and have it as a member."""
        self._claims.interrupt(id)
        for driver in self.drivers.values():
            if driver.quiescence.concerns(id):
                self.mark_ready(driver)
                driver.quiescence.unquiesce()

    def send_heartbeats(self) -> None:
        """Send a node heartbeat to each peer that no other frame goes to at the same time.

        A node that waits to join knows no member.  It answers those that watch it, or a quiesced group would take it
        for lost and never send it the log.
        """
        unwatched, self._peers.unwatched = self._peers.unwatched, {}
        if unwatched and all(driver.raft.configuration.voters for driver in self.drivers.values()):
            unwatched.clear()
        self.releases.ask(id for id in self._peers.heard if id not in self._peers.lost)
        self._probes.tick(self.now)
        self._campaigns.round_trip_us = self._probes.nearest_us
        for id in (*self._peers.heard, *unwatched):
            if id not in self._outbox.items:
                self._outbox.add(id, NO_GROUP, NODE_HEARTBEAT, b"")

    def _send_release(self, id: Id, body: bytes) -> None:
        self._outbox.add(id, NO_GROUP, NODE_HEARTBEAT, body)

    def learn_cluster(self) -> bool:
        """Whether the cluster has an id.  From then on frames carry it, others are refused, and the disk keeps it."""
        id = self._cluster_identity.id
        if id is None or self._sender.cluster_id != NO_CLUSTER:
            return id is not None
        self._incarnations.unkept = True
        self._announcements.announce_at_once()  # Clients wait for it.
        self._turn.arm_timers(0)
        self._sender.cluster_id = id
        self._storage.set_cluster_id(id)
        for driver in self.drivers.values():
            self._campaigns.extend_quorum_check(driver, self.now)  # Answers without the id are refused from now on.
            if driver.has_waiting():
                self.mark_ready(driver)
        return True

    # ------------------------------------------------------------------ disk

    def commit_failed(self, error: BaseException) -> None:
        """Nothing of a commit is durable, and nothing is acknowledged.  Raises unless the disk was full."""
        if not isinstance(error, DiskFull):
            raise error if isinstance(error, RaftplugError) else StorageFailed(described(error))
        _logger.error("%s", error)
        self.refused[_DISK_FULL] = 1
        for driver in self._commit.wait_for_space():
            self.mark_ready(driver)
            driver.raft.resign()  # A node with space should lead.

    def is_disk_full(self) -> bool:
        """Whether a commit waits for space."""
        return _DISK_FULL in self.refused

    def space_returned(self) -> None:
        """A commit has succeeded after the disk was full."""
        self.refused.pop(_DISK_FULL, None)

    def _verified(self, error: BaseException | None) -> None:
        if error is not None and not self.calls.closed:
            raise error
        self._verify_at = self._clock() + _VERIFY_US
        self._turn.arm_timers(self._verify_at)

    # --------------------------------------------------------------- network

    def receive(self, data: bytes) -> None:
        """Judge a frame and hand over its items.  A damaged or foreign one is counted, and changes nothing."""
        self._turn.receive(data)

    def _nonce_of(self, id: Id) -> int:
        if id == self.id:
            return int(self._sender.nonce)
        return self._nonces.get(id, 0)

    def introduce(self) -> Callable[[Id], bytes | None] | None:
        """Add incarnations and greetings to the first frames to each node.  Returns the argument of `Outbox.flush`."""
        knows_cluster = self._sender.cluster_id != NO_CLUSTER
        for target, items in self._outbox.items.items():
            if target not in self.introduced and not is_client(target):
                self.introduced.add(target)
                items.insert(0, (NO_GROUP, INCARNATIONS, incarnations_item(self._identity)))
            if not knows_cluster and target in self._nonces and not is_client(target):
                items.insert(0, (NO_GROUP, GREETING, greeting(self._nonces[target])))
        return None if knows_cluster else self._cluster_identity.id_for

    def _more_status(self, group: str) -> dict[str, Any]:
        """The fields of a group's `status` that describe the node."""
        now, lost = self._clock(), self._peers.lost
        problems = self._refusals.problems(now) + (
            [Problem("disk_full", _DISK_FULL)] if _DISK_FULL in self.refused else []
        )
        peers = [[id, max(0, now - heard) // 1000, id in lost] for id, heard in self._peers.heard.items()]
        metrics = {
            **self._measurements.plain(group),
            "disk": self._commit.durations.plain(),
            "refused": dict(self.refused),
            "round_trips": self.cluster.round_trips(),
            "duplicates": self._admission.duplicates,
        }
        own = {"core": self.core.name, "version": VERSION, "peers": peers, "services": self.services(group)}
        own["peer_states"] = self._probes.plain()
        driver = self.drivers.get(group)
        members, protocol = (driver.requester.nodes, driver.sessions.protocol.version) if driver else ((), 0)
        too_old, notes = self.releases.status(members, protocol, now)
        problems = self.cluster.problems() + problems + too_old + self.joining.problems(group)
        return {**own, "machine": self.machine_names[group], "problems": problems, "notes": notes, "metrics": metrics}
