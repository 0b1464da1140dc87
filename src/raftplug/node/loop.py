"""The loop of a node, a turn at a time: receive, visit the replicas that have something to do, commit, apply.

It has no thread and opens nothing: a test or the simulator gives it a clock, a transport, a storage and an executor.
`LoopThread` says which parts of a turn may move to another thread.
"""

from __future__ import annotations

import functools
import logging
import random
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from raftplug import codec, threads
from raftplug import core as chosen_core
from raftplug.constants import (
    GREETING,
    INCARNATIONS,
    LEADER,
    NEVER,
    NEXT_CALL_S,
    NO_GROUP,
    NODE_HEARTBEAT,
    REPLY,
)
from raftplug.core import Future
from raftplug.errors import (
    DiskFull,
    InvalidArgument,
    MalformedMessage,
    RaftplugError,
    Removed,
    StorageFailed,
)
from raftplug.foreign import described, type_name
from raftplug.ids import NO_CLUSTER, Id, group_number, is_client
from raftplug.node.admission import Admission, Process
from raftplug.node.announcements import Announcements
from raftplug.node.campaigns import Campaigns
from raftplug.node.deadlines import Agenda
from raftplug.node.group_commit import COLLECTING, COMMITTING, IDLE, WAITING_FOR_SPACE, GroupCommit
from raftplug.node.handshake import Handshake
from raftplug.node.incarnations import Incarnations, incarnations_item
from raftplug.node.measurements import Measurements
from raftplug.node.peers import Peers
from raftplug.node.refusals import Refusals
from raftplug.node.releases import Releases
from raftplug.replica import results
from raftplug.replica.cluster_identity import ClusterIdentity, greeting
from raftplug.replica.driver import Driver
from raftplug.replica.environment import Environment, NodeView, ignore
from raftplug.replica.pace import Used
from raftplug.settings import Settings
from raftplug.storage.interface import NO_OTHERS, Storage, Write
from raftplug.threads import Done, Executor, Job, run_here
from raftplug.transport.cluster import Cluster, room_in_messages
from raftplug.transport.cluster_key import Key
from raftplug.transport.frames import has_mac
from raftplug.transport.renewal import FRAMES_AHEAD
from raftplug.version import VERSION

_logger = logging.getLogger("raftplug")
_FRAME_BYTES: Final = 512 << 10
_REPLY_BYTES: Final = 64  # The most that a reply has besides the result in it.
_VERIFY_US: Final = 500_000  # The time between two checks that the data directory's files are still there.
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

    __slots__ = (  # As in `Driver`: they are too many for a dict.
        *("calls", "cluster", "core", "drivers", "id", "now", "refused", "services", "_agenda", "_announcements"),
        *("_by_number", "_campaigns", "_clock", "_closed", "_cluster_identity", "_commit", "_executors"),
        *("_has_answered", "_identity", "_incarnations", "_introduced", "_leaders", "_measurements"),
        *("_members_changed", "_nonces", "_on_event", "_outbox", "_peers", "_ready", "_refusals"),
        *("_admission", "_room", "_sender", "_short", "_storage", "_timer_at", "_to_self", "_verify_at"),
        *("arrived", "machine_names", "releases"),
    )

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
        self.calls = self.core.Calls(clock, cluster.wake, self._run_all_calls)
        """The calls that other threads add."""
        self._refusals = Refusals(self.id, lambda: self.now)
        self.refused = self._refusals.counts
        """How often frames were refused, by reason."""
        self.services: Callable[[str], list[dict[str, Any]]] = lambda group: []
        """The rows of a group's services, for `status`."""
        self.machine_names = {group: type_name(machine) for group, machine in machines.items()}
        """For `status`; the owner may put in the names of plugins."""
        self.arrived = 0
        """How many of `calls` were there before the clock was read for `now`: only these may be judged by it."""
        self.drivers: dict[str, Driver] = {}
        self._by_number: dict[int, Driver] = {}
        self._leaders: dict[str, Id | None] = dict.fromkeys(machines)
        self._storage, self._executors = storage, executors
        self._clock = clock
        self._on_event = on_event or ignore
        self._room = room_in_messages(cluster, settings)  # For one item.
        self._ready: dict[str, Driver] = {}
        """The drivers to visit next, in order.  While a turn runs its jobs: those that it has not finished."""
        self._short: Any = None  # `core.short_turn` of the group that was visited last.
        self._members_changed = True
        self._verify_at = 0 if storage.watched else NEVER  # NEVER also during a check.
        self.now = self._timer_at = 0  # The second: when a heartbeat, an announcement or a check is due, or earlier.
        self._closed = self._has_answered = False  # The second: all callers in this process, in the last turn.

        timeout_us = 1000 * settings.election_timeout_ms
        self._cluster_identity = ClusterIdentity(
            identity.names_digest, identity.cluster_id, min(storage.groups(), default=""), identity.nonce
        )
        self._sender = self.core.Sender(
            self.id, identity.cluster_id, identity.directory_id, identity.boot, identity.nonce, next(iter(keys), None)
        )
        self._outbox = self.core.Outbox(cluster, self._sender, _FRAME_BYTES)
        self._measurements = Measurements(self.core, self._outbox.traffic)
        self._to_self: list[tuple[int, int, bytes]] = []
        self._incarnations = Incarnations(storage.heard)
        self._introduced: set[Id] = set()  # The nodes that were sent the incarnations of this directory.
        self._nonces: dict[Id, int] = {}  # Of the last frame of each node and client.
        self._peers = Peers(1000 * settings.heartbeat_ms, timeout_us, self._report_peer, self._wake)
        self.releases = Releases(self.id, self._nonce_of, self._send_release)
        is_signed = (lambda data: has_mac(data, keys)) if keys else None
        handshake = Handshake(
            identity=identity,
            cluster_identity=self._cluster_identity,
            incarnations=self._incarnations,
            releases=self.releases,
            refusals=self._refusals,
            sender=self._sender,
            outbox=self._outbox,
            keys=keys,
        )
        self._admission: Admission = (self.core.admission or Admission)(
            handshake, self._peers, self._measurements.received, self._nonces, is_signed, FRAMES_AHEAD
        )
        self._campaigns = Campaigns(timeout_us, len(machines))
        self._agenda = Agenda()
        self._commit = GroupCommit(
            storage,
            self._incarnations,
            self.core.Durations(),
            clock=clock,
            executor=executors.commit,
            executor_here=executors.commit_here,
            committed=lambda error: self.call(None, self.committed, error),
            committed_here=lambda error: self.committed(error, True),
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
        self._open_groups(machines, settings, generator, is_watched, wall_ms)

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
        view = NodeView(
            directory_id=self._identity.directory_id,
            cluster_identity=self._cluster_identity,
            nonce_of=self._nonce_of,
            heard_at=self._peers.heard_at,
            is_lost=self._peers.lost.__contains__,
            election_spread_us=self._campaigns.spread_us,
            protocol_of=self.releases.protocol_of,
            more_status=self._more_status,
        )
        initial: list[Write] = []
        for group, machine in machines.items():
            stored = storage.load(group, repair=settings.repair_log > 0)
            if stored is None:
                raise InvalidArgument(f"group {group!r} is not in this data directory")
            number = group_number(group)
            driver = Driver(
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
                    send=self._queue_for(number),
                    nonce=self._identity.nonce,
                    on_event=self._on_event,
                    executor=self._marking(group, executors.apply),
                    own_thread=None if executors.own_thread is None else self._start_own_thread,
                    used=executors.used,
                    is_watched=is_watched,
                    wall_us=lambda: 1000 * wall_ms(),
                ),
                node=view,
                core=self.core,
            )
            if driver.initial_write is not None:
                initial.append(driver.initial_write)
            driver.members_changed = False
            self.drivers[group] = driver
            self._by_number[number] = driver
            self._agenda.arm(group, driver.deadline())
        if initial:
            storage.commit(initial)

    @property
    def cluster_id(self) -> bytes | None:
        """The cluster's id, 16 bytes; None while it is unknown: see `cluster_identity`."""
        return self._cluster_identity.id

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
                "items for itself": len(self._to_self),
                "writes": len(self._commit.writes),
                "groups to visit": len(self._ready),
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

    def mark_ready(self, driver: Driver) -> None:
        """Mark the driver ready for this turn.  Call it from the loop's thread, before touching the driver."""
        self.visit_soon(driver)
        driver.touch()

    def visit_soon(self, driver: Driver) -> None:
        """Visit the driver in this turn, for a proposal, an append or its answer, or the end of a write."""
        if driver.group in self.drivers:
            self._ready[driver.group] = driver
            driver.set_time(self.now)  # Also if it was ready: a turn that was handed over leaves it with an old time.

    def _run_all_calls(self) -> None:
        self._run_calls(len(self.calls))

    def _run_calls(self, left: int) -> None:
        """Make so many of the queued calls; each is taken by one thread.  A closed driver refuses them."""
        calls = self.calls
        proposals: deque[tuple[Any, ...]] = deque()
        while left > 0:
            call = calls.take(left, proposals)
            if proposals:
                left -= len(proposals)
                self._propose(proposals)  # All proposals to one driver at once.
                proposals = deque()
            if call is None:
                return
            if call[0] is not None:
                calls.put_back([call])  # A proposal to another driver.
                continue
            left -= 1
            _, driver, function, *arguments = call
            if driver is not None:
                self.mark_ready(driver)
            function(*arguments)

    def _propose(self, proposals: deque[tuple[Any, ...]]) -> None:
        driver: Driver = proposals[0][0]
        self.visit_soon(driver)
        try:
            driver.propose_all(proposals)
        finally:
            self.calls.put_back(proposals)  # If it raised: `close` answers the others.

    def _marking(self, group: str, executor: Executor) -> Executor:
        """An executor whose `done` marks the group's driver ready: a job may outlast its turn."""

        def execute(job: Job, done: Done) -> None:
            def finish(error: BaseException | None) -> None:
                driver = self.drivers.get(group)
                if driver is not None:
                    self.visit_soon(driver)
                done(error)

            executor(job, finish)

        return execute

    def _start_own_thread(self, group: str) -> Executor:
        """The executor of a slow state machine; the loop hears of the end of its jobs by `call`."""
        start = self._executors.own_thread
        assert start is not None
        submit = start(group)
        return self._marking(group, lambda job, done: submit(job, lambda error: self.call(None, done, error)))

    # ------------------------------------------------------------------ turn

    def turn(self) -> None:
        """One turn: receive, visit, commit, apply (docs/internals/).  Only the thread that has the loop.

        It visits the drivers that have something to do, so its cost does not depend on the number of the others.

        Raises:
            StorageFailed, InvariantViolated: the node must stop.
            Removed: it is a member of no group any more.
            WrongDirectory: the group knows this member by another data directory.
        """
        if self._short is None:
            frames, self.arrived = list(self.cluster.receive_messages()), len(self.calls)
            self.now = self._clock()  # After the input: leases and logged time must not be older than a request.
            for data in frames:
                self.receive(data)
        elif self._short.turn():
            return
        self._visit(self.now)
        if self._commit.state is COLLECTING:
            self._commit_here()
            self.go_on()

    def go_on(self) -> None:
        """Go on with the turn after a commit."""
        if self._ready and not self._acknowledge():
            # A follower answers its leader at once, and a sole voter its callers.  The time stays the same: frames that
            # arrived meanwhile have not been read, so it is not known yet which nodes are reachable.
            self._visit(self.now)
            if self._commit.state is COLLECTING:
                self._commit_here()

    def _acknowledge(self) -> bool:
        """After a commit, do the rest of a turn if only followers have something to do: send their answers, and apply.

        Returns: False if a whole visit is needed.
        """
        for driver in self._ready.values():
            if not driver.acknowledges(self.now):
                return False
        visited = self._take_ready()
        for driver in visited.values():
            driver.acknowledge(self.now)
        if self._outbox.items:
            self.flush()
        self._ready.update(visited)
        self.apply(visited, has_answered=True)
        return True

    def _visit(self, now: int) -> None:
        """Visit the drivers that have something to do: send, collect their writes, apply what is committed."""
        if self._to_self:
            to_self = self._to_self.copy()
            self._to_self.clear()
            for number, kind, body in to_self:
                self._deliver(self.id, self._sender.nonce, number, kind, body, self._sender.directory_id)
        if self.arrived:
            arrived, self.arrived = self.arrived, 0
            self._run_calls(arrived)
        is_timed = now >= self._timer_at
        is_heartbeat = is_timed and now >= self._peers.check_at
        if is_heartbeat:
            self._check_peers(now)
        for name in self._agenda.take(now, self._deadline_of) if now >= self._agenda.due_at else ():
            if self._may_visit(self.drivers[name], now):
                self.visit_soon(self.drivers[name])
        commit = self._commit
        may_write = commit.state is IDLE
        visited = self._take_ready()
        for name, driver in visited.items():
            write = driver.turn(now, may_write)
            if write is not None:
                commit.writes.append((driver, write))
            raft = driver.raft
            if raft.role == LEADER:
                self._measurements.commits[name].look(now, raft.term, raft.log.last_index, raft.commit)
            if driver.members_changed or driver.leader != self._leaders[name]:
                self._notice(driver)
        if self._sender.cluster_id == NO_CLUSTER and self._cluster_identity.id is not None:
            self._learn_cluster(self._cluster_identity.id)
        if len(visited) == 1:
            self._short = self._find_short(driver)
        if not may_write:
            commit.postponed.update(visited)
        if is_heartbeat:
            self._send_node_heartbeats()
        if self._outbox.items:
            self.flush()
        commit.collect(now)
        if is_timed or now >= self._timer_at:
            self._run_timers(now)
        # From here on another thread may take over the loop while a commit or a state machine blocks: see `LoopThread`.
        # Its turn finds in `_ready` and `_commit` what this one leaves undone.
        self._ready.update(visited)
        if commit.state is COLLECTING:
            for driver in visited.values():
                if driver.raft.role == LEADER:
                    break
            else:
                return  # The leader waits for this commit, and no caller for what is applied here.
        if visited:
            self.apply(visited)

    def _take_ready(self) -> dict[str, Driver]:
        visited = self._ready.copy()
        self._ready.clear()
        return visited

    def _find_short(self, driver: Driver) -> Any:
        """The object for a group's short turns; None if the core has no such class, or the cluster has no id yet."""
        if driver.short_turn is None and self.core.short_turn and self._sender.cluster_id != NO_CLUSTER:
            driver.short_turn = self.core.short_turn(
                loop=self,
                driver=driver,
                number=group_number(driver.group),
                admission=self._admission,
                ready=self._ready,
                to_self=self._to_self,
                clock=self._clock,
                cluster=self.cluster,
                storage=self._storage,
                outbox=self._outbox,
                agenda=self._agenda,
                commit=self._commit,
                measurements=self._measurements,
                introduced=self._introduced,
                states=(IDLE, COLLECTING, COMMITTING),
                write=(Write, NO_OTHERS),
                executor=self._executors.apply,
            )
        return driver.short_turn

    def short_until(self, driver: Driver) -> tuple[int, int, int]:
        """When the next whole turn is due if only appends, their answers and proposals come to this group, µs.

        Returns: that time, 0 if it is now; when something of the node is due; and when something of the driver is, but
            for what changes with each turn.
        """
        if self._ready or self._to_self or self._incarnations.unkept or not driver.has_short_turns():
            return 0, 0, 0
        timers = min(self._timer_at, self._agenda.due_at)
        return min(timers, driver.quiet_until, driver.raft.deadline()), timers, driver.others_due()

    def _notice(self, driver: Driver) -> None:
        """A group has another leader, or other members."""
        if driver.members_changed:
            driver.members_changed, self._members_changed = False, True
        before = self._leaders[driver.group]
        if driver.leader != before:
            self._campaigns.leaderless += (driver.leader is None) - (before is None)
            self._leaders[driver.group] = driver.leader
            self._announcements.has_news = True
            self._timer_at = 0

    def _run_timers(self, now: int) -> None:
        """Announce this node, and check its files, if that is due."""
        if now >= self._announcements.due(len(self.drivers)):
            self._announcements.announce(self._leaders, now)
        if now >= self._verify_at:
            self._verify_at = NEVER
            self._executors.commit(self._storage.verify, lambda error: self.call(None, self._verified, error))
        self._timer_at = min(self._peers.check_at, self._announcements.due(len(self.drivers)), self._verify_at)

    def apply(self, visited: dict[str, Driver], has_answered: bool = False) -> None:
        """Let the state machines work; see `Driver.apply`.  The turn may end in each of them."""
        self.cluster.flush()
        removed = []
        for name, driver in visited.items():
            has_callers = driver.proposals.has_callers_here()
            has_work = driver.apply(has_answered)
            self._has_answered = has_callers and not driver.proposals.pending
            if driver.raft.removed:
                removed.append(driver)
            else:
                self._ready.pop(name, None)
            self._agenda.arm(name, driver.settle(has_work))
        if self._outbox.items:
            self.flush()
        for driver in removed:
            self._remove_group(driver)

    def sleep(self) -> None:
        """Wait until there is something to do.  Only the thread that has the loop."""
        if self._short is not None and self._short.sleep():
            return
        if self._has_answered:
            self._has_answered = False
            threads.sleep(self.calls, self.cluster.wait_for_wake, lambda: NEXT_CALL_S if self.due() else 0.0)
            if self.calls:
                return
        threads.sleep(self.calls, self.cluster.wait, self._timeout_s)

    def _timeout_s(self) -> float:
        now = self._clock()
        self._measurements.turns.add(now - self.now)
        return (self.due() - now) / 1e6

    def due(self) -> int:
        """When the next turn is due if nothing arrives: microseconds of the clock; 0 is at once."""
        if self.calls or self._to_self or self._ready:
            return 0
        return min(self._agenda.due_at, self._timer_at, self._commit.retry_at)

    def close(self) -> None:
        """Answer what is pending, send those answers, and forget the rest.  Does not close transport or storage."""
        for driver in self.drivers.values():
            driver.close()
        self.flush()
        # Before the look at the queue: a thread that adds a call later sees this, and makes the call itself.
        self._closed = self.calls.closed = True
        self._run_all_calls()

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
        if self._commit.state is not WAITING_FOR_SPACE and self._campaigns.may_begin(driver, now):
            return True
        driver.set_time(now)
        driver.raft.draw_election_timer()
        deadline = driver.deadline()
        self._agenda.arm(driver.group, deadline)
        return deadline <= now  # It may have something else to do, such as to answer what has waited too long.

    def _remove_group(self, driver: Driver) -> None:
        """This node was removed from the group.  Its stored state stays where it is."""
        text = f"{self.id} was removed from group {driver.group!r}"
        if len(self.drivers) == 1:
            raise Removed(text)
        _logger.warning("%s: it goes on with its other groups", text)
        driver.close()
        self._short = None
        for known in (self.drivers, self._leaders, self._ready):
            known.pop(driver.group, None)
        del self._by_number[group_number(driver.group)]
        self._campaigns.leaderless = sum(leader is None for leader in self._leaders.values())
        self._announcements.has_news = True
        self._timer_at = 0

    # ----------------------------------------------------------------- peers

    def _check_peers(self, now: int) -> None:
        """Once a heartbeat: find the nodes that are lost."""
        self._campaigns.adjust(keeps_up=self._peers.begin_check(now))
        if self._members_changed:
            self._members_changed = False
            self._peers.watch((id for driver in self.drivers.values() for id in driver.requester.nodes), now)
            self._measurements.watch(self._peers.heard)
        self._peers.check(now)

    def _report_peer(self, id: Id, reachable: bool) -> None:
        self._on_event("raftplug_peer", node=self.id, peer=id, reachable=reachable)

    def _wake(self, id: Id) -> None:
        """Unquiesce the groups that the node `id` leads, and those that are led here and have it as a member."""
        for driver in self.drivers.values():
            if driver.quiescence.concerns(id):
                self.mark_ready(driver)
                driver.quiescence.unquiesce()

    def _send_node_heartbeats(self) -> None:
        """Send a node heartbeat to each peer that no other frame goes to at the same time.

        A node that waits to join knows no member.  It answers those that watch it, or a quiesced group would take it
        for lost and never send it the log.
        """
        unwatched, self._peers.unwatched = self._peers.unwatched, {}
        if unwatched and all(driver.raft.configuration.voters for driver in self.drivers.values()):
            unwatched.clear()
        self.releases.ask(id for id in self._peers.heard if id not in self._peers.lost)
        for id in (*self._peers.heard, *unwatched):
            if id not in self._outbox.items:
                self._outbox.add(id, NO_GROUP, NODE_HEARTBEAT, b"")

    def _send_release(self, id: Id, body: bytes) -> None:
        self._outbox.add(id, NO_GROUP, NODE_HEARTBEAT, body)

    def _learn_cluster(self, id: bytes) -> None:
        """The cluster has an id: frames carry it, frames with another one are refused, and the disk keeps it."""
        self._incarnations.unkept = True
        self._announcements.announce_at_once()  # Clients wait for it.
        self._timer_at = 0
        self._sender.cluster_id = id
        self._storage.set_cluster_id(id)
        for driver in self.drivers.values():
            if driver.has_waiting():
                self.mark_ready(driver)

    # ------------------------------------------------------------------ disk

    def _commit_here(self) -> None:
        """Commit in this thread what is collected."""
        self.cluster.flush()
        self._commit.commit_here()

    def committed(self, error: BaseException | None, is_same_turn: bool = False) -> None:
        """A group commit has ended: its writes are durable, or `error` says why they are not."""
        if self._closed:
            return
        if isinstance(error, DiskFull):
            # Nothing is durable, nothing is acknowledged.  A node with space should lead.
            _logger.error("%s", error)
            self.refused[_DISK_FULL] = 1
            for driver in self._commit.wait_for_space():
                self.mark_ready(driver)
                driver.raft.resign()
            return
        if error is not None:
            raise error if isinstance(error, RaftplugError) else StorageFailed(described(error))
        self.refused.pop(_DISK_FULL, None)
        writes, postponed = self._commit.finish()
        for driver, _ in writes:
            driver.set_time(self.now)
            if driver.written() or not is_same_turn:
                self.visit_soon(driver)
        for driver in postponed.values():
            self.visit_soon(driver)

    def _verified(self, error: BaseException | None) -> None:
        if error is not None and not self._closed:
            raise error
        self._verify_at = self._clock() + _VERIFY_US
        self._timer_at = min(self._timer_at, self._verify_at)

    # --------------------------------------------------------------- network

    def receive(self, data: bytes) -> None:
        """Judge a frame and hand over its items.  A damaged or foreign one is counted, and changes nothing."""
        sender = self._admission.admit(data, self.now)
        if sender is not None:
            self.deliver(sender, self._admission.items)

    def deliver(self, sender: Process, items: Sequence[tuple[int, int, bytes]]) -> None:
        """Hand admitted items to the drivers of their groups."""
        try:
            for group, kind, body in items:
                self._deliver(sender.source, sender.nonce, group, kind, body, sender.directory_id)
        except MalformedMessage as error:
            self.refuse(str(error))

    def _nonce_of(self, id: Id) -> int:
        if id == self.id:
            return int(self._sender.nonce)
        return self._nonces.get(id, 0)

    def refuse(self, reason: str) -> None:
        """Count a refused frame or item, and log the reason."""
        self._refusals.add(reason)

    def _deliver(self, source: Id, nonce: int, group: int, kind: int, body: bytes, storage: bytes) -> None:
        driver = self._by_number.get(group)
        if driver is None:
            self.refuse(f"a message for a group that this node does not carry, from {source!r}")
            return
        self.visit_soon(driver)
        driver.receive(source, nonce, kind, body, storage)

    def _queue_for(self, group: int) -> Callable[[Id, int, bytes], None]:
        """The function by which a group's driver sends."""
        outbox = self._outbox

        def queue_item(target: Id, kind: int, body: bytes) -> None:
            if kind == REPLY and len(body) > self._room + _REPLY_BYTES:
                body = results.undeliverable(body)
            if target == self.id:
                self._to_self.append((group, kind, body))
            else:
                outbox.items.setdefault(target, []).append((group, kind, body))

        return queue_item

    def flush(self) -> None:
        """Send what waits; the first frame to a node also says which incarnations this directory had."""
        knows_cluster = self._sender.cluster_id != NO_CLUSTER
        for target, items in self._outbox.items.items():
            if target not in self._introduced and not is_client(target):
                self._introduced.add(target)
                items.insert(0, (NO_GROUP, INCARNATIONS, incarnations_item(self._identity)))
            if not knows_cluster and target in self._nonces and not is_client(target):
                items.insert(0, (NO_GROUP, GREETING, greeting(self._nonces[target])))
        self._outbox.flush(None if knows_cluster else self._cluster_identity.id_for)

    def _more_status(self, group: str) -> dict[str, Any]:
        """The fields of a group's `status` that describe the node."""
        now, lost = self._clock(), self._peers.lost
        problems = self._refusals.problems(now) + ([_DISK_FULL] if _DISK_FULL in self.refused else [])
        peers = [[id, max(0, now - heard) // 1000, id in lost] for id, heard in self._peers.heard.items()]
        metrics = {
            **self._measurements.plain(group),
            "disk": self._commit.durations.plain(),
            "refused": dict(self.refused),
            "duplicates": self._admission.duplicates,
        }
        own = {"core": self.core.name, "version": VERSION, "peers": peers, "services": self.services(group)}
        driver = self.drivers.get(group)
        members, protocol = (driver.requester.nodes, driver.sessions.protocol.version) if driver else ((), 0)
        too_old, notes = self.releases.status(members, protocol, now)
        problems = self.cluster.problems() + problems + too_old
        return {**own, "machine": self.machine_names[group], "problems": problems, "notes": notes, "metrics": metrics}
