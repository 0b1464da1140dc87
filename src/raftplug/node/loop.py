"""The loop of a node, which does the housekeeping; `Turn` runs each turn, and `assembly` makes the parts.

It has no thread and opens nothing: a test or the simulator gives it a clock, a transport, a storage and an executor.
`LoopThread` says which parts of a turn may move to another thread.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftplug import core as chosen_core
from raftplug._base.constants import (
    GREETING,
    INCARNATIONS,
    LEADER,
    NEVER,
    NO_GROUP,
    NODE_HEARTBEAT,
)
from raftplug._base.ids import NO_CLUSTER, Id, is_client
from raftplug._base.settings import Settings
from raftplug._base.statuses import Status
from raftplug._base.version import VERSION
from raftplug._util.foreign import described, type_name
from raftplug._util.threads import Executor
from raftplug.core import Future
from raftplug.errors import (
    DiskFull,
    MachineFailed,
    RaftplugError,
    Removed,
    StorageFailed,
)
from raftplug.node import offline
from raftplug.node.assembly import Executors as Executors
from raftplug.node.assembly import Parts
from raftplug.node.disk_speed import DiskSpeed
from raftplug.node.group_commit import IDLE, WAITING_FOR_SPACE
from raftplug.node.monitoring.health import DISK_FULL, Health
from raftplug.node.monitoring.overview import Overview
from raftplug.node.monitoring.refused_keys import RefusedKeys
from raftplug.node.peers.balance import Balance
from raftplug.node.peers.slow_leader import SlowLeader
from raftplug.node.registry.announcements import interval_us
from raftplug.node.registry.registry import Declared
from raftplug.node.start.lookout import Lookout
from raftplug.node.trust.incarnations import incarnations_item
from raftplug.replica.agreement.departure import Phase
from raftplug.replica.driver import Driver
from raftplug.replica.environment import ignore
from raftplug.replica.leader.full_disk import hand_over, wake_voters
from raftplug.replica.members.cluster_identity import greeting
from raftplug.storage.interface import Storage, Write
from raftplug.transport.cluster import Cluster, trust
from raftplug.wire.cluster_key import Key

_logger = logging.getLogger("raftplug")
_VERIFY_US: Final = 500_000  # The time between two checks that the data directory's files are still there.
_STEP_US: Final = 100_000  # A smaller change of the wall clock goes unnoticed.


class LoopView(NamedTuple):
    """The state of a node's loop, for the simulator and the tests: made when `NodeLoop.inspect` is called.

    Attributes:
        keeping: whether the commit that is under way also writes the incarnations of other nodes.
        unwritten: the groups that were visited during the commit.
        nonces: the nonce of each node's and client's process that was heard last, by id.
        lost: the nodes that have not been heard for an election timeout.
        resting: whether it and all its peers are idle: see `Rest`.
        frames: how many frames this process has sent.
        extended: by group, until when its leader last put off the timer of check-quorum, µs.
        held: how many there are of each thing that must end, by name.
    """

    keeping: bool
    unwritten: frozenset[str]
    nonces: dict[Id, int]
    lost: frozenset[Id]
    resting: bool
    frames: int
    extended: dict[str, int]
    held: dict[str, int]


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
        declared: what the node's configuration says about its cluster.

    Raises:
        WrongDirectory: a group has another machine, or the cluster another name.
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
        declared: Declared | None = None,
    ) -> None:
        declared = declared or Declared()
        self._identity = storage.identity
        self.id = self._identity.node
        self.cluster = cluster
        self.core = core or chosen_core
        self.services: Callable[[str], list[dict[str, Any]]] = lambda group: []
        """The rows of a group's services, for `status`."""
        self.machine_names = {group: declared.plugins.get(group) or type_name(each) for group, each in machines.items()}
        self._leaders: dict[str, Id | None] = dict.fromkeys(machines)
        self._storage, self._executors = storage, executors
        self._clock, self._wall_ms = clock, wall_ms
        self._offset_us = 0  # Of the wall clock from `clock`.
        self._on_event = on_event or ignore
        self._members_changed = True
        self._verify_at = 0 if storage.watched else NEVER  # NEVER also during a check.
        self.after_heartbeat: dict[str, Callable[[], None]] = {}  # By group: called once, at the next heartbeat.
        self.introduced: set[Id] = set()  # The nodes that were sent the incarnations of this directory.

        parts = Parts(self, storage, settings, executors, clock, wall_ms, generator, keys, self._leaders)
        self.refusals, self._cluster_identity = parts.refusals, parts.cluster_identity
        self._sender, self._outbox, self._nonces = parts.sender, parts.outbox, parts.nonces
        self._admission, self._incarnations, self._claims = parts.admission, parts.incarnations, parts.claims
        self._peers, self._probes, self._succession = parts.peers, parts.probes, parts.succession
        self._campaigns, self._agenda, self._commit = parts.campaigns, parts.agenda, parts.commit
        self._announcements, self._subscribers = parts.announcements, parts.subscribers
        self._lateness = parts.lateness
        self.leave = parts.announcements.leave
        self._offline_at = NEVER
        self._rest = parts.rest
        self._clocks = parts.clocks
        self._timekeeper = parts.timekeeper
        self._turn, self._measurements = parts.turn, parts.measurements
        self.releases, self.lanes = parts.releases, parts.lanes
        self.calls, self.drivers = parts.turn.calls, parts.turn.drivers
        self.refused = parts.refusals.counts
        """How often frames were refused, by reason."""
        self.registry = parts.make_registry(machines, declared)
        self._outcomes = parts.open_groups(machines, is_watched, self.registry)
        self.joining = parts.make_joining(declared.cluster, self.registry)
        self._lookout = Lookout(cluster, self._turn, self.joining, self._announcements, self.announce)
        self._election_us = 1000 * settings.election_timeout_ms
        self._balance = Balance(self.id, settings, self.drivers, self.mark_ready)
        self._balance.begin(clock())
        self._disk_speed = DiskSpeed(settings, parts.commit, self._probe_disk, clock())
        self._slow_leader = SlowLeader(
            settings,
            self._disk_speed,
            self.drivers,
            should_lead=self.should_lead,
            mark_ready=self.mark_ready,
            send=self.releases.send_note,
        )
        self.health = Health(settings, parts.commit, executors.commit, wall_ms)
        self._refused_keys = RefusedKeys(self.refusals, self.releases.send_note, self._election_us)
        self.overview = Overview(
            drivers=self.drivers,
            machines=self.machine_names,
            clock=clock,
            misses=parts.probes.misses,
            disks=lambda: self.health.disks(self.id, clock()),
            problems=lambda group: self.registry.problems(group) or self.joining.problems(group),
            others=self.registry.groups.others,
        )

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
            resting=self._rest.is_resting(),
            frames=self._sender.sequence,
            extended=dict(self._campaigns.extended),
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

    def follow(self, before: NodeLoop) -> None:
        """Number the frames after those of an earlier loop of this process, which other nodes may have heard."""
        self._sender.sequence = before._sender.sequence

    def sign_with(self, keys: Sequence[Key]) -> None:
        """Follow a change of the list `keys` that the loop was given.  Only in the loop's thread."""
        self._sender.key = keys[0]
        trust(self.cluster, keys)
        self._announcements.announce_at_once()
        self._turn.arm_timers(0)

    def mark_ready(self, driver: Driver) -> None:
        """Mark the driver ready for this turn.  Call it from the loop's thread, before touching the driver."""
        self._turn.mark_ready(driver)

    def start_own_thread(self, group: str, of: str = "") -> Executor:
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
            BaseException: the state machine of its last working group has failed.
            Removed: it is a member of no group any more.
            WrongDirectory: the group knows this member by another data directory.
        """
        return self._turn.run()

    def notice(self, driver: Driver) -> None:
        """A group has another leader, or other members."""
        self.registry.notice(driver)
        self._rest.wake(self.now)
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

    def on_group_event(self, name: str, **arguments: Any) -> None:
        """Pass a driver's event on to the hooks."""
        if name == "raftplug_snapshot" and arguments["kind"] != "refused":
            self._measurements.snapshot_ms[arguments["group"]] = self._wall_ms()
        self._on_event(name, **arguments)

    def announce(self, now: int) -> None:
        """Renew this node's record."""
        self._announcements.announce(self._leaders, now, self.registry.groups.unannounced(), self.joining.record())

    def run_timers(self, now: int) -> int:
        """Announce this node, and check its files, if that is due.  Returns when a timer is due next, µs."""
        if now >= self._announcements.due(len(self.drivers)):
            self.joining.read(now)  # First: the own record hides that of a rival with this id.
            self.announce(now)
            self._offline_at = now
        if now >= self._offline_at:
            self._offline_at = offline.report(self.drivers.values(), self.cluster, self.propose, now)
        if now >= self._verify_at:
            self._verify_at = NEVER
            self._executors.commit(self._storage.verify, lambda error: self.call(None, self._verified, error))
        peers_due = min(self._peers.check_at, self._peers.expires_at, self._succession.due())
        look_at = self._lookout.run(now)
        return min(peers_due, self._announcements.due(len(self.drivers)), self._verify_at, self._offline_at, look_at)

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
            self.drivers[name].membership.acknowledgements.observe(now)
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
            if self.is_disk_full() and driver.raft.leader is None:
                wake_voters(driver)
        deadline = driver.deadline()
        self._agenda.arm(driver.group, deadline)
        return deadline <= now  # It may have something else to do, such as to answer what has waited too long.

    def _may_campaign(self, driver: Driver, now: int) -> bool:
        if self.is_stopping and driver.agreement.departure.phase is not Phase.LEAVING:
            return False
        return self._commit.state != WAITING_FOR_SPACE and self._campaigns.may_begin(driver, now)

    def remove_group(self, driver: Driver) -> None:
        """This node was removed from the group.  Its stored state stays where it is."""
        self.stop_group(driver, f"{self.id} was removed from group {driver.group!r}")

    def stop_group(self, driver: Driver, text: str) -> None:
        """Run a group no longer, for the reason `text`.

        Raises:
            Removed: it is the last one.
            MachineFailed: no other one works.
        """
        if len(self.drivers) == 1:
            raise Removed(text)
        failed = [each for each in self.drivers.values() if each is not driver and each.standing.has(Status.FAILED)]
        if failed and not self.survives(driver.group, True):
            raise MachineFailed(f"{text}, and in group {failed[0].group!r} {failed[0].failure.problem}")
        _logger.warning("%s: it continues with its other groups", text)
        driver.close()
        self._turn.remove(driver)
        self.refusals.expect_strays(driver.group)
        del self._leaders[driver.group]
        self._campaigns.leaderless = sum(leader is None for leader in self._leaders.values())
        self._announcements.has_news = True
        self._turn.arm_timers(0)

    def survives(self, group: str, is_final: bool) -> bool:
        """Whether the node goes on after a group's failure: if that may pass, or another group is founded and works."""
        working = (
            name for name, each in self.drivers.items() if name != group and not each.standing.has(Status.FAILED)
        )
        return not is_final or any(self.registry.groups.obstacle(name) is None for name in working)

    # ----------------------------------------------------------------- peers

    def notice_pause(self, before: int, now: int) -> None:
        """Let no deadline of a state machine pass between two turns that are far apart: nobody could renew a lease."""
        self._lookout.begin_turn(before, now)
        if (paused_us := now - before - self._election_us) > 0:
            for driver in self.drivers.values():
                if driver.ticks is not None and driver.raft.role == LEADER and driver.idle_until() <= now:
                    driver.set_time(now)
                    driver.leadership.leave_out(paused_us)

    def check_peers(self, now: int) -> bool:
        """Find the nodes that are lost, and replace them as leaders.  Returns whether a heartbeat is due."""
        if now < self._peers.check_at:
            self._find_lost(now)
            return False
        is_punctual = self._peers.begin_check(now)
        self._campaigns.adjust(keeps_up=is_punctual)
        self._disk_speed.tick(now, is_punctual)
        if self._members_changed:
            self._members_changed = False
            self._peers.watch((id for driver in self.drivers.values() for id in driver.requester.nodes), now)
            self.cluster.set_members(frozenset(self._peers.heard))
            self._measurements.watch(self._peers.heard)
        self._find_lost(now)
        self._notice_step(now)
        self._timekeeper.tick(now)
        self.lanes.tick()
        self._refused_keys.tell(self._peers.lost, now)
        self.health.tick(now, self._peers.heard, self.releases.send_note)
        if self._cluster_identity.id is None:
            self.health.tell_joining(self.drivers.values(), now, self._peers.heard, self.releases.send_note)
        if self.should_lead() and not self._disk_speed.may_be_slow():
            self._balance.tick(now)
        self._slow_leader.tick(now, self._peers.heard)
        for group in list(self.after_heartbeat):
            function = self.after_heartbeat.pop(group)
            if group in self.drivers:
                self.mark_ready(self.drivers[group])
                function()
        self.joining.tick(now, self._commit.state == IDLE)
        self.registry.tick(now, self._peers.heard, self._peers.lost, self._rest.is_resting())
        return True

    def should_lead(self) -> bool:
        """Whether this node is fit to take over groups that have a working leader, if its disk is fast enough."""
        return not (self.is_stopping or self.is_disk_full() or self._timekeeper.is_outvoted())

    def _notice_step(self, now: int) -> None:
        """If the wall clock was set, the groups that wait for it compute their deadlines again."""
        offset_us = 1000 * self._wall_ms() - now
        if self._offset_us and offset_us - self._offset_us > interval_us(len(self.drivers)):
            self._announcements.announce_at_once()
            self._lookout.look(now)  # The host may have been suspended, which stops the monotonic clock.
        if abs(offset_us - self._offset_us) > _STEP_US:
            self._offset_us = offset_us
            for driver in self.drivers.values():
                if driver.ticks is not None and driver.ticks.has_alarm():
                    self.mark_ready(driver)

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
            self._rest.wake(self.now, id)
            self._succession.on_report(id, self.now)
            self._turn.arm_timers(self._succession.due())

    def take_note(self, source: Id, note: object) -> None:
        """Pass on a note from a client or another node."""
        self._lateness.receive(note, self.now)
        if is_client(source):
            self._subscribers.receive(source, note, self.now)
        else:
            self._probes.receive(source, note, self.now)
            self._succession.receive(note, self.now)
            self._timekeeper.receive(source, note)
            self.registry.receive(source, note)
            self.health.receive(source, note, self.now)
            self._slow_leader.receive(source, note, self.now)
            self._refused_keys.receive(source, note, self.now)
        self._rest.receive(source, note, self.now)

    def report_state(self, id: Id, state: str) -> None:
        """Tell the hooks that a peer is alive, suspect or dead."""
        self._on_event("raftplug_peer_state", node=self.id, peer=id, state=state)

    def report_peer(self, id: Id, reachable: bool) -> None:
        """A peer is lost, or is about to count as reachable again.  Tell the hooks."""
        if reachable and 2 * len(self._peers.lost) > len(self._peers.heard):
            self._lookout.look(self.now)  # This node was cut off from the majority.
        self._on_event("raftplug_peer", node=self.id, peer=id, reachable=reachable)

    def wake(self, id: Id) -> None:
        """Unquiesce the groups that the node `id` leads, and those that are led here and have it as a member."""
        self._claims.end(id)
        self._rest.wake(self.now, id)
        self._balance.begin(self.now)
        if id not in self._peers.lost:
            self.registry.greet(id)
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
        if not self._rest.tick(self.now, self._turn.visited_at):
            return
        self.releases.ask(id for id in self._peers.heard if id not in self._peers.lost)
        self._probes.tick(self.now)
        self._clocks.refresh(self.now)
        self._campaigns.round_trip_us = self._probes.nearest_us
        for id in (*self._peers.heard, *unwatched):
            if id not in self._outbox.items:
                self._outbox.add(id, NO_GROUP, NODE_HEARTBEAT, b"")

    def send_release(self, id: Id, body: bytes) -> None:
        """Queue an item of `Releases`."""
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
        self._storage.set_cluster_id(id, self._storage.identity.replaced)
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
        if drivers := self._commit.drop_snapshots(str(error)):
            for driver in drivers:
                self.mark_ready(driver)
            return
        _logger.error("%s", error)
        self.refused[DISK_FULL] = 1
        for driver in self._commit.wait_for_space():
            self.mark_ready(driver)
            hand_over(driver, self.now)  # A node with space should lead.

    def is_disk_full(self) -> bool:
        """Whether a commit waits for space."""
        return DISK_FULL in self.refused

    def space_returned(self) -> None:
        """A commit has succeeded after the disk was full."""
        self.refused.pop(DISK_FULL, None)

    def _probe_disk(self) -> None:
        """Have this turn make a small commit: it stores the incarnations again, which changes nothing."""
        self._incarnations.unkept = True

    def _verified(self, error: BaseException | None) -> None:
        if error is not None and not self.calls.closed:
            raise error
        self._verify_at = self._clock() + _VERIFY_US
        self._turn.arm_timers(self._verify_at)

    # --------------------------------------------------------------- network

    def receive(self, data: bytes) -> None:
        """Judge a frame and hand over its items.  A damaged or foreign one is counted, and changes nothing."""
        self._turn.receive(data)

    def nonce_of(self, id: Id) -> int:
        """Return the nonce of the process that was last heard under an id; 0 if there was none."""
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

    def more_status(self, group: str) -> dict[str, Any]:
        """The fields of a group's `status` that describe the node."""
        now, lost = self._clock(), self._peers.lost
        problems = self.refusals.problems(now)
        peers = [[id, max(0, now - heard) // 1000, id in lost] for id, heard in self._peers.heard.items()]
        metrics = {
            **self._measurements.plain(group),
            "disk": self._commit.durations.plain(),
            "refused": dict(self.refused),
            "round_trips": self.cluster.round_trips(),
            "clocks": [list(each) for each in self._clocks.reachable().items()],
            "duplicates": self._admission.duplicates,
        }
        own = {"core": self.core.name, "version": VERSION, "peers": peers, "services": self.services(group)}
        own |= {"peer_states": self._probes.plain(), "disks": self.health.disks(self.id, now)}
        own |= {"address": self.cluster.own_address(), **self.health.fields(), **self.health.joining(now)}
        own["unheard"] = self._probes.unheard
        own["key_refused_by"] = self._refused_keys.refusing(now)
        problems += self.health.problems(now)
        problems += self._disk_speed.problems()
        problems += self._timekeeper.problems(group)
        driver = self.drivers.get(group)
        members, protocol = (driver.requester.nodes, driver.sessions.protocol.version) if driver else ((), 0)
        too_old, notes = self.releases.status(members, protocol, now)
        listed, of_registry = self.registry.status(group)
        problems = self.cluster.problems() + problems + too_old + of_registry
        problems += [] if listed["waiting"] else self.joining.problems(group)
        return {
            **own,
            **listed,
            "machine": self.machine_names[group],
            "problems": problems,
            "notes": notes,
            "metrics": metrics,
        }
