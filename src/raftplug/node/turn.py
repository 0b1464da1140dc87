"""The turn of a node's loop: receive, visit the replicas that have work, commit, apply.

Like the rules this is written in Cython's pure-Python mode, and both cores run it.  `LoopThread` says which parts of a
turn may move to another thread.
"""

import time
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from raftplug._base.constants import FRAGMENT, LEADER, NEXT_CALL_S, PIECE, RECEIPT, REPLY, REQUEST
from raftplug._base.ids import Id, Name, group_number, is_client
from raftplug._util.threads import Done, Executor, Job, here, release_waiting
from raftplug.core import _cy as cython
from raftplug.errors import MalformedMessage

if not cython.compiled:
    from raftplug.core import Calls, CommitLatency, Durations, Outbox, Sender
    from raftplug.node.deadlines import Agenda
    from raftplug.node.gathering import Gathering
    from raftplug.node.group_commit import COLLECTING, IDLE, GroupCommit
    from raftplug.node.monitoring.measurements import Measurements
    from raftplug.node.trust.admission import Admission, Process
    from raftplug.replica.driver import Driver
    from raftplug.replica.environment import Send
    from raftplug.transport.cluster import Cluster

    if TYPE_CHECKING:
        from raftplug.node.loop import NodeLoop

_REPLY_BYTES: Final = 64  # The most that a reply has besides the result in it.
_NAP_S: Final = 20e-6
_HELD_BYTES: Final = 4 << 20  # Further frames are lost while the turns hold items back.


@cython.final
@cython.cclass
@cython.infer_types(True)
class Turn:
    """Runs the turns of one node.  Only the thread that has the loop uses it, except for `calls`.

    Args:
        node: does what is needed in few turns.
        cluster: the transport.
        clock: monotonic time, µs.
        core: one of the two cores.
        sender, outbox, admission, commit, agenda, measurements: the node's.

    Attributes:
        now: the time of this turn, µs.
        visited_at: the time of the last turn that visited a group, µs.
        calls: that other threads add.
        drivers: by the group's name.
        ready: the drivers to visit next, in order.  While a turn runs its jobs: those that it has not finished.
        to_self: group number, kind and body of the items that this node has sent to itself.
        is_holding: whether received items and calls wait, while the node looks for rivals: see `Lookout`.
    """

    now: int = cython.declare(cython.longlong, visibility="readonly")
    visited_at: int = cython.declare(cython.longlong, visibility="readonly")
    calls: Calls = cython.declare(Calls, visibility="readonly")
    drivers: dict[Name, Driver] = cython.declare(dict, visibility="readonly")
    ready: dict[Name, Driver] = cython.declare(dict, visibility="readonly")
    to_self: list[Any] = cython.declare(list, visibility="readonly")
    is_holding: bool = cython.declare(cython.bint, visibility="public")
    _held: list[Any]  # The arguments of `_deliver`.
    _held_bytes: cython.longlong
    _node: "NodeLoop"
    _cluster: Cluster
    _clock: Callable[[], int]
    _sender: Sender
    _outbox: Outbox
    _admission: Admission
    _commit: GroupCommit
    _agenda: Agenda
    _gathering: Gathering
    _durations: Durations
    _latencies: Any
    _introduced: set[Any]
    _committed: Done
    _by_number: dict[Any, Driver]
    _arrived: cython.longlong  # The calls that were queued before `now` was read: only these may be judged by it.
    _timer_at: cython.longlong  # When `NodeLoop.run_timers` is due, or earlier.
    _answered: cython.longlong  # How many callers in this process the last turn has answered ...
    _answered_all: cython.bint  # ... and whether no other one waits.
    _knows_cluster: cython.bint
    _is_fast: cython.bint

    def __init__(
        self,
        node: "NodeLoop",
        *,
        cluster: Cluster,
        clock: Callable[[], int],
        core: Any,
        sender: Sender,
        outbox: Outbox,
        admission: Admission,
        commit: GroupCommit,
        agenda: Agenda,
        measurements: Measurements,
    ) -> None:
        self._node, self._cluster, self._clock, self._admission = node, cluster, clock, admission
        self._sender, self._outbox, self._commit, self._agenda = sender, outbox, commit, agenda
        self._durations, self._latencies = measurements.turns, measurements.commits
        self._introduced, self._committed = node.introduced, self.committed
        self.calls = core.Calls(clock, cluster.wake, self.run_all_calls)
        self.drivers, self._by_number, self.ready, self.to_self = {}, {}, {}, []
        self.now = self.visited_at = self._arrived = self._timer_at = self._answered = 0
        self._gathering = Gathering()
        self._answered_all = self._knows_cluster = self._is_fast = False
        self.is_holding = False
        self._held = []
        self._held_bytes = 0

    # ---------------------------------------------------------------- groups

    def add(self, driver: Driver) -> None:
        """Carry a group."""
        self.drivers[driver.group] = self._by_number[group_number(driver.group)] = driver
        self._agenda.arm(driver.group, driver.deadline())

    def remove(self, driver: Driver) -> None:
        """Carry a group no longer."""
        del self.drivers[driver.group], self._by_number[group_number(driver.group)]
        self.ready.pop(driver.group, None)

    def queue_for(self, number: object, room: cython.longlong, undeliverable: Callable[[bytes], bytes]) -> Send:
        """The function by which the driver of a group sends; the transport has `room` bytes for one item.

        `undeliverable` makes the reply that replaces a larger one.
        """

        def queue_item(target: Id, kind: cython.longlong, body: bytes) -> None:
            if kind == REPLY and len(body) - _REPLY_BYTES > room:
                body = undeliverable(body)
            if target == self._sender.source:
                self.to_self.append((number, kind, body))
            else:
                self._outbox.add(target, number, kind, body)

        return queue_item

    def marking(self, group: Name, executor: Executor) -> Executor:
        """An executor whose `done` marks the group's driver ready: a job may outlast its turn."""

        def run_job(job: Job, done: Done) -> None:
            def finish(error: Any) -> None:
                driver = self.drivers.get(group)
                if driver is not None:
                    self.visit_soon(driver)
                done(error)

            executor(job, finish)

        return run_job

    @cython.ccall
    def visit_soon(self, driver: Driver) -> None:
        """Visit the driver in this turn, for a proposal, an append or its answer, or the end of a write."""
        if driver.group in self.drivers:
            self.ready[driver.group] = driver
            driver.set_time(self.now)  # Also if it was ready: a turn that was handed over leaves it with an old time.

    @cython.ccall
    def mark_ready(self, driver: Driver) -> None:
        """Visit the driver in this turn, for anything else.  Call it before touching the driver."""
        self.visit_soon(driver)
        driver.touch()

    def arm_timers(self, at: cython.longlong) -> None:
        """Run the node's timers at the time `at`, µs, at the latest."""
        self._timer_at = min(self._timer_at, at)

    # ------------------------------------------------------------------ turn

    def run(self) -> bool:
        """One turn.  Returns whether it was a fast one: it visited a group, and needed no housekeeping."""
        frames = list(self._cluster.receive_messages())
        self._arrived = len(self.calls)
        before: cython.longlong = self.now
        self.now = self._clock()  # After the input: leases and logged time must not be older than a request.
        if self.now >= self._timer_at:
            self._node.notice_pause(before, self.now)
        if self._held and not self.is_holding:
            self._deliver_held()
        for data in frames:
            self.receive(data)
        if self.is_holding:
            self._arrived = 0
        if self._gathering.due() <= self.now:
            self._deliver_gathered()
        self._is_fast = bool(self.ready) or self._arrived > 0
        self._visit()
        if self._commit_here() and self.ready and not self._acknowledge():
            # A sole voter answers its callers at once.  The time stays the same: frames that arrived meanwhile have not
            # been read, so it is not known yet which nodes are reachable.
            self._visit()
            self._commit_here()
        return self._is_fast

    @cython.ccall
    def receive(self, data: Any) -> None:
        """Admit a frame, and deliver its items."""
        sender: Process | None = self._admission.admit(data, self.now)
        if sender is None:
            return
        if self.is_holding:
            self._hold(sender, len(data))
            return
        try:
            for number, kind, body in self._admission.items:
                self._deliver(sender.source, sender.nonce, number, kind, body, sender.directory_id)
        except MalformedMessage as error:
            self._admission.refuse(str(error))

    @cython.cfunc
    def _hold(self, sender: Process, size: cython.longlong) -> None:
        """Keep the items of the frame that was just admitted.  Dropping them would cost an election timeout."""
        if self._held_bytes < _HELD_BYTES:
            for number, kind, body in self._admission.items:
                self._held.append((sender.source, sender.nonce, number, kind, body, sender.directory_id))
            self._held_bytes += size if self._admission.items else 0

    @cython.cfunc
    def _deliver_held(self) -> None:
        held, self._held = self._held, []
        self._held_bytes = 0
        for source, nonce, number, kind, body, directory_id in held:
            try:
                self._deliver(source, nonce, number, kind, body, directory_id)
            except MalformedMessage as error:
                self._admission.refuse(str(error))

    @cython.cfunc
    def _deliver(self, source: Id, nonce: Any, number: Any, kind: Any, body: bytes, directory_id: bytes) -> None:
        """Hand an item to the driver of its group."""
        if FRAGMENT <= kind <= RECEIPT:
            whole = self._node.lanes.receive(source, nonce, number, kind, body)
            if whole is None:
                return
            kind, body = whole
        driver: Driver | None = self._by_number.get(number)
        if driver is None:
            self._node.refusals.add_stray(number, source)
            return
        if kind == REQUEST and self._gathering.takes(driver, source, nonce, body, directory_id, self.now):
            return
        self.visit_soon(driver)
        driver.receive(source, nonce, kind, body, directory_id)

    @cython.cfunc
    def _deliver_gathered(self) -> None:
        driver: Driver
        for driver, source, nonce, body, directory_id in self._gathering.release():
            if driver.group in self.drivers:
                self.visit_soon(driver)
                try:
                    driver.receive(source, nonce, REQUEST, body, directory_id)
                except MalformedMessage as error:
                    self._admission.refuse(str(error))

    def on_progress(self, peer: Id, number: int, kind: int) -> None:
        """Bulk data of a group is moving to or from a peer: see `Lanes`."""
        driver: Driver | None = self._by_number.get(number)
        if driver is None:
            return
        if kind != PIECE:
            driver.requester.on_progress(peer)
        elif driver.installer.download is not None:
            driver.installer.download.on_progress(peer, self.now)

    def run_all_calls(self) -> None:
        """Make the queued calls, after the last turn.  Any thread."""
        self._run_calls(len(self.calls))

    @cython.cfunc
    def _run_calls(self, left: cython.longlong) -> None:
        """Make so many of the queued calls; each is taken by one thread.  A closed driver refuses them."""
        proposals: Any = deque()
        while left > 0:
            call = self.calls.take(left, proposals)
            if proposals:
                left -= len(proposals)
                self._propose(proposals)  # All proposals to one driver at once.
            if call is None:
                return
            if call[0] is not None:
                self.calls.put_back([call])  # A proposal to another driver.
                continue
            left -= 1
            if call[1] is not None:
                self.mark_ready(call[1])
            call[2](*call[3:])

    @cython.cfunc
    def _propose(self, proposals: Any) -> None:
        driver: Driver = proposals[0][0]
        self.visit_soon(driver)
        try:
            driver.propose_all(proposals)
        except BaseException:
            self.calls.put_back(proposals)  # `close` answers the others.
            raise

    @cython.cfunc
    def _visit(self) -> None:
        """Visit the drivers that have something to do: send, collect their writes, apply what is committed."""
        driver: Driver
        now: cython.longlong = self.now
        if self.to_self:
            to_self, self.to_self = self.to_self, []
            for number, kind, body in to_self:
                self._deliver(self._sender.source, self._sender.nonce, number, kind, body, self._sender.directory_id)
        if self._arrived:
            arrived, self._arrived = self._arrived, 0
            self._run_calls(arrived)
        is_heartbeat: cython.bint = now >= self._timer_at and self._node.check_peers(now)
        if now >= self._agenda.due_at:
            self._node.visit_due(now)
        leads: cython.bint = False
        visited, self.ready = self.ready, {}
        for driver in visited.values():
            self._visit_one(driver)
            leads = leads or driver.raft.role == LEADER
        if not self._knows_cluster:
            self._knows_cluster = self._node.learn_cluster()
        if is_heartbeat:
            self._node.send_heartbeats()
        self.flush()
        self._commit.collect(now)
        if now >= self._timer_at:
            self._timer_at, self._is_fast = self._node.run_timers(now), False
        # From here on another thread may take over the loop while a commit or a state machine blocks: see `LoopThread`.
        # Its turn finds in `ready` and `_commit` what this one leaves undone.
        for driver in visited.values():
            self.ready[driver.group] = driver
        # Followers commit first: their leader waits for that, and no caller for what they apply.
        if visited and (leads or self._commit.state != COLLECTING):
            self._apply(visited, False)

    @cython.cfunc
    def _visit_one(self, driver: Driver) -> None:
        may_write: cython.bint = self._commit.state == IDLE
        self.visited_at = self.now
        write = driver.turn(self.now, may_write)
        if write is not None:
            self._commit.add(driver, write)
        if not may_write:
            self._commit.postpone(driver)
        if not driver.quiet_until:
            self._is_fast = False
        raft = driver.raft
        if raft.role == LEADER:
            latency: CommitLatency = self._latencies[driver.group]
            # A sole voter commits within one turn, during which `now` stands still.
            latency.look(
                self.now if len(raft.configuration.voters) > 1 else self._clock(),
                raft.term,
                raft.log.last_index,
                raft.commit,
            )
        if driver.take_news():
            self._node.notice(driver)

    @cython.ccall
    def flush(self) -> None:
        """Pass the queued items to the transport."""
        if not self._outbox.items:
            return
        for target in self._outbox.items:
            if not self._knows_cluster or not (target in self._introduced or is_client(target)):
                self._outbox.flush(self._node.introduce())
                return
        self._outbox.flush()

    @cython.cfunc
    def _commit_here(self) -> cython.bint:
        """Commit in this thread what is collected; returns False if nothing is.  The turn may end here."""
        if self._commit.state != COLLECTING:
            return False
        self._cluster.flush()
        self._commit.commit_here(self._committed)
        return True

    def committed(self, error: Any, is_here: cython.bint = True) -> None:
        """A commit has ended, in the loop's thread or not: its writes are durable, or `error` says why they are not."""
        driver: Driver
        if self.calls.closed:
            return
        if error is not None:
            self._node.commit_failed(error)
            return
        if self._commit.was_full:
            self._node.space_returned()
        writes, postponed = self._commit.finish()
        for driver, _ in writes:
            driver.set_time(self.now)
            if driver.written() or not is_here:
                self.visit_soon(driver)
        for driver in postponed.values():
            self.visit_soon(driver)

    @cython.cfunc
    def _acknowledge(self) -> cython.bint:
        """After a commit, do the rest of a turn if only followers have something to do: send their answers, and apply.

        Returns: False if a whole visit is needed.
        """
        driver: Driver
        visited = self.ready.copy()
        for driver in visited.values():
            if not driver.acknowledges(self.now):
                return False
        for driver in visited.values():
            driver.acknowledge(self.now)
        self.flush()
        self._apply(visited, True)
        return True

    @cython.cfunc
    def _apply(self, visited: dict[Name, Driver], has_answered: cython.bint) -> None:
        """Let the state machines work; see `Driver.apply`.  The turn may end in each of them."""
        driver: Driver
        self._cluster.flush()
        removed = []
        for driver in visited.values():
            callers: cython.longlong = len(driver.proposals.pending) if driver.proposals.has_callers_here() else 0
            has_work = driver.apply(has_answered)
            if callers:
                self._answered += callers - len(driver.proposals.pending)
                self._answered_all = not driver.proposals.pending
            if driver.raft.removed:
                removed.append(driver)
            else:
                self.ready.pop(driver.group, None)
            self._agenda.arm(driver.group, driver.settle(has_work))
        self.flush()
        for driver in removed:
            self._node.remove_group(driver)

    # ----------------------------------------------------------------- sleep

    @cython.ccall
    def due(self) -> cython.longlong:
        """When the next turn is due if nothing arrives: microseconds of the clock; 0 is at once."""
        if self.to_self or self.ready or (not self.is_holding and (len(self.calls) or self._held)):
            return 0
        return min(self._agenda.due_at, self._timer_at, self._commit.retry_at, self._gathering.due())

    def sleep(self) -> None:
        """Wait until there is something to do."""
        now: cython.longlong = self._clock()
        self._durations.add(now - self.now)
        self.calls.begin_sleep()  # Before the look at the queue: a call that is added after it ends the wait.
        try:
            if here.waiting:
                release_waiting()
            if self._answered_all:  # Their next calls come soon, and late answers of followers can join that turn.
                self._cluster.wait_for_wake(NEXT_CALL_S if self.due() > now else 0.0)
            if not (self._answered_all and len(self.calls)):
                self._cluster.wait(1e-6 * max(0, self.due() - now))
        finally:
            self.calls.end_sleep()
        if 0 < len(self.calls) < self._answered:
            time.sleep(_NAP_S)  # Callers that were answered together call together, if this thread lets them.
        self._answered, self._answered_all = 0, False
