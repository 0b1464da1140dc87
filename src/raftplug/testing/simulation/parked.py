"""Simulates callers on nodes whose queries are parked (wait for a change), and checks those queries and deadlines."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from raftplug import codec
from raftplug.base.constants import LEADER, NEVER, TICK
from raftplug.core import Future
from raftplug.errors import QueryFailed
from raftplug.machine.state_machine import Wait
from raftplug.replica.driver import Driver
from raftplug.testing.simulation.alarms import Alarms
from raftplug.testing.simulation.machines import is_wrong
from raftplug.testing.simulation.plan import KEYS, MS
from raftplug.testing.simulation.process import NodeProcess
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.world import Component, World

_SOON_US = 60_000 * MS  # An alarm that is further away than this need not ring before the run ends.
_FAR = 1_000  # More events than can happen before the run ends.


@dataclass(slots=True)
class _Before:
    """The state of a process at its previous check.

    Args:
        incarnation: the process's incarnation.
        parked: how many callers were waiting on it.
        leads, is_member, is_witness, has_diverged: the status of its replica.
        applied: the index that its state machine had applied.
        queries: the applied index and the parked queries that were last checked.
        overdue: the term and the due time of an overdue alarm for which the leader had not logged a tick.
        turn: the time of the event loop iteration, and the number of times that the loop had visited the driver.
        tick: the index and checksum of a tick at the end of the log.
    """

    incarnation: int
    parked: int = 0
    leads: bool = False
    is_member: bool = True
    is_witness: bool = False
    has_diverged: bool = False
    applied: int = 0
    queries: tuple[int, tuple[bytes, ...]] = (0, ())
    overdue: tuple[int, int] = (0, 0)
    turn: tuple[int, int] = (0, 0)  # Identifies the iteration, because one that blocks is checked more than once.
    tick: tuple[int, int] = (0, 0)


class Parked(Component):
    """Issues waiting queries on nodes, and checks how replicas serve them."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._before: dict[str, _Before] = {}

    # -- the callers ---------------------------------------------------------------------------------------------------

    def next(self) -> None:
        """Issue waiting queries on a random node, often one that may become a witness, and schedule the next round."""
        if self.world.quiet:
            return
        self.world.after(self.random.randint(1, 100) * MS, self.next)
        process = self.world.some_node()
        running = [each for each in self.world.processes.values() if each.node is not None]
        unsure = [each for each in running if each.driver().is_witness is None]
        if unsure and self.random.random() < 0.5:
            process = self.random.choice(unsure)
        if process is not None and self.world.now >= process.paused_until and not self.world.idle:
            for _ in range(self.random.randint(1, 3)):
                self._wait(process, self._query())

    def wait_for_long(self, process: NodeProcess) -> None:
        """Make several callers wait on a node for an event that will not happen during the run."""
        for _ in range(3):
            self._wait(process, {"cursor": self.world.timeline.known + _FAR})

    def _query(self) -> dict[str, Any]:
        timeline, kind = self.world.timeline, self.random.choice(("events", "alarm", "key"))
        if kind == "alarm" and timeline.events:
            return {"alarm": timeline.events[self.random.randint(1, len(timeline.events))][2]}
        if kind == "key":
            key = f"c{self.random.randrange(KEYS)}"
            return {"key": key, "least": self.world.answers.adds_begun[key] + self.random.randrange(6)}
        return {"cursor": max(0, timeline.known + self.random.choice((-1, 0, 0, 1, 5, 20)))}

    def _wait(self, process: NodeProcess, query: dict[str, Any]) -> None:
        node, future, known = process.node, Future(), self.world.timeline.known
        low = self.world.answers.adds_acknowledged[query["key"]] if "key" in query else 0
        if node is None:
            return
        driver = process.driver()

        def ended(_: Future) -> None:
            error = future.exception(0)
            if error is not None and not isinstance(error, QueryFailed):
                return
            self.world.answers.check_state(process.id, driver, None if error is not None else future.result(0))
            if error is None and not is_wrong(future.result(0)):
                self._check_answer(process, query, future.result(0), known, low)

        future.add_done_callback(ended)
        deadline = process.clock() + self.random.choice((0, 500, 5_000, 5_000)) * MS
        # At the deadline the state machine evaluates the query once more, which takes time.
        patience = 2 * self.plan.settings.election_timeout_ms * MS
        process.deadlines.add("a waiting query", future, deadline, patience)
        node.call(driver, driver.wait, codec.encode(query), future, deadline)
        process.wake()

    def _check_answer(self, process: NodeProcess, query: dict[str, Any], answer: Any, known: int, low: int) -> None:
        """Check that a response, even one sent at the deadline, omits nothing that was known before the query."""
        if "key" in query:
            self.world.answers.found(query["key"], low, answer, process.id)
        elif "cursor" in query and answer is None and known > query["cursor"]:
            text = (
                f"waiting queries: a response must include all events known before the query, but {process.id} "
                f"returned none after {query['cursor']}, although {known} was known"
            )
            self.world.raise_soon(Violation(text))

    # -- the checks ----------------------------------------------------------------------------------------------------

    def check(self, process: NodeProcess) -> None:
        """Check deadlines and parked queries after a process's event loop iteration."""
        driver = process.driver()
        before = self._before.get(process.id)
        if before is None or before.incarnation != process.incarnation:
            before = self._before[process.id] = _Before(process.incarnation)
        knew = before.has_diverged
        self._count(process, driver, before)
        if knew and before.has_diverged and not driver.replica_status.may_read and driver.waits.parked():
            raise Violation(
                f"waiting queries: a diverged replica must release its waiting queries, but {process.id} still holds "
                f"{len(driver.waits.parked())}"
            )
        machine = driver.machine
        has_state = driver.is_witness is False and driver.applied >= driver.raft.log.base_index
        if not has_state or driver.job.since is not None or not isinstance(machine, Alarms):
            return
        due = machine.due()
        _, awaited = driver.applier.ticks.deadline
        if awaited != (NEVER if due is None else due):
            raise Violation(
                f"logged time: a replica must wait for its next alarm, but the deadline of {process.id} is {awaited}, "
                f"and the alarm is due at {due}"
            )
        queries = driver.applied, driver.waits.parked()
        if queries != before.queries:
            before.queries = queries
            for query in queries[1]:
                with suppress(ValueError):  # An error also counts as a response.
                    if type(machine.query(codec.decode(query))) is Wait:
                        continue
                raise Violation(
                    f"waiting queries: a query must return once it has a result, but {process.id} still holds "
                    f"{codec.decode(query)} at applied index {driver.applied}"
                )
        self._check_ticks(process, driver, before, due)

    def _check_ticks(self, process: NodeProcess, driver: Driver, before: _Before, due: int | None) -> None:
        """Check that a leader appends a tick once an alarm is due."""
        raft, log = driver.raft, driver.raft.log
        is_overdue = (
            due is not None
            and raft.role == LEADER
            and raft.transferee is None
            and driver.leadership.may_acknowledge()
            and driver.leadership.wall_us is not None
            and due <= driver.leadership.logged_us()
        )
        ticks = [index for index in range(driver.applied + 1, log.last_index + 1) if log.kind_at(index) == TICK]
        overdue = (raft.term, due or 0) if is_overdue and not ticks else (0, 0)
        turn = process.node.now if process.node is not None else 0, driver.turns
        if overdue[0] and overdue == before.overdue and turn != before.turn:
            raise Violation(
                f"logged time: a leader must log a tick for a due alarm, but {process.id} has none for the alarm at "
                f"{due}, and its logged time is {driver.leadership.logged_us()}"
            )
        before.overdue, before.turn = overdue, turn
        if is_overdue and ticks and ticks[-1] == log.last_index and before.tick[0] != log.last_index:
            self.world.faults.moments.ticks(process)
        if ticks:
            before.tick = ticks[-1], log.checksum_at(ticks[-1])

    def _count(self, process: NodeProcess, driver: Driver, before: _Before) -> None:
        """Count notable events for the report: what happened to replicas with waiting callers, and truncated ticks."""
        raft, log = driver.raft, driver.raft.log
        leads, is_member = raft.role == LEADER, before.is_member
        if raft.configuration is not process.configuration:
            is_member = process.id in raft.configuration.members()
        if before.parked:
            happened = {
                "parked_deposed": before.leads and not leads,
                "parked_removed": before.is_member and not is_member,
                "parked_witness": bool(driver.is_witness) and not before.is_witness,
                "parked_diverged": driver.diverged is not None and not before.has_diverged,
                "parked_snapshot": log.base_index > before.applied,
            }
            for name, has_happened in happened.items():
                if has_happened:
                    self.world.fault(name, process.id)
        index, checksum = before.tick
        if index > log.last_index or (index > log.base_index and log.checksum_at(index) != checksum):
            self.world.fault("tick_cut_off", process.id)
            before.tick = (0, 0)
        before.leads, before.is_member, before.is_witness = leads, is_member, bool(driver.is_witness)
        before.has_diverged, before.applied = driver.diverged is not None, driver.applied
        before.parked = len(driver.waits)

    def left(self, process: NodeProcess) -> str | None:
        """Describe an alarm that is due soon but has not rung on this process, or return None."""
        driver = process.driver()
        due = driver.machine.due() if driver.is_witness is False else None
        if due is not None and due - driver.sessions.now_us < _SOON_US:
            return f"{process.id} has an alarm for {due}, and knows of {driver.sessions.now_us}"
        return None
