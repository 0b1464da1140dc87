"""Checks the counter values that nodes and clients read, and that the clients' history is linearizable."""

from __future__ import annotations

from collections import Counter
from typing import Any

from raftplug.base.constants import LEASE, LINEARIZABLE, STALE
from raftplug.base.ids import Id
from raftplug.core import Future
from raftplug.replica.driver import Driver
from raftplug.testing import linearizability
from raftplug.testing.simulation.machines import is_wrong
from raftplug.testing.simulation.plan import KEYS, MS
from raftplug.testing.simulation.process import NodeProcess
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.world import Component, World

_CHECK_STEPS = 1_000_000


class Answers(Component):
    """Counts reads and increments, issues reads directly on nodes, and checks the responses."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.adds_begun: Counter[str] = Counter()  # By key.
        self.adds_acknowledged: Counter[str] = Counter()
        self.reads = 0  # The number of reads in the history.

    def check_counters(self) -> None:
        """Check exactly-once execution: each counter lies between its acknowledged and its proposed increments."""
        machine = max((each.machine() for each in self.world.processes.values() if each.node), key=lambda m: m.count)
        for key in range(KEYS):
            adds = [
                each
                for each in self.world.report.history
                if each.operation == {"op": "add", "key": f"c{key}", "value": 1}
            ]
            low = sum(each.answered is not None for each in adds)
            value = machine.values.get(f"c{key}", 0)
            if not low <= value <= len(adds):
                raise Violation(
                    f"exactly once: counter c{key} is {value}, but must be between its {low} acknowledged and "
                    f"{len(adds)} proposed increments"
                )

    def check_history(self) -> None:
        """Check that the clients' history is linearizable."""
        verdict = linearizability.check(
            [each.as_operation() for each in self.world.report.history if each.operation["key"].startswith("k")],
            _CHECK_STEPS,
        )
        if verdict.linearizable is False:
            raise Violation(f"linearizability: {verdict}")

    def _check_count(self, key: str, low: int, value: Any, who: Id) -> None:
        """Check that a read counter includes the `low` increments acknowledged earlier, and only proposed ones."""
        if not low <= (value or 0) <= self.adds_begun[key]:
            text = (
                f"{value or 0}, but it must be between the {low} increments acknowledged before the read and the "
                f"{self.adds_begun[key]} proposed"
            )
            raise Violation(f"linearizable reads: {who} read {key} as {text}")

    def next_probe(self) -> None:
        """Read a counter on a random node, and schedule the next such read."""
        if self.world.quiet:
            return
        self.world.after(self.random.randint(1, 30) * MS * self.plan.pace, self.next_probe)
        if self.world.now < self.world.silent_until:
            return
        process = self.world.some_node()
        leading = self.world.leaders()
        if len(leading) > 1:  # Prefer a deposed leader that does not know it yet.
            process = min(leading, key=lambda each: each.term)
        if process is not None:
            self.probe(process)

    def read_where_diverged(self, processes: list[NodeProcess]) -> None:
        """Issue a linearizable read on each replica that has diverged, to make it resynchronize promptly.

        Without a waiting read, a replica may postpone copying another member's state for several times as long as its
        last copy took.
        """
        for process in processes:
            if process.node is not None and process.driver().diverged is not None:
                self.probe(process, LINEARIZABLE)

    def probe(self, process: NodeProcess, consistency: str | None = None, key: str | None = None) -> None:
        """Read a counter as a caller inside a node's process.  The counter and the consistency default to random."""
        node = process.node
        if node is None or self.world.now < process.paused_until:
            return
        driver = process.driver()
        key = key or f"c{self.random.randrange(KEYS)}"
        low, future = self.adds_acknowledged[key], Future()
        if consistency is None and self.random.random() < 0.05:
            consistency = STALE
        elif consistency is None:
            consistency = LEASE if self.plan.settings.lease_ms and self.random.random() < 0.7 else LINEARIZABLE

        if consistency == STALE:
            low = 0

        def ended(_: Future) -> None:
            if future.exception(0) is None:
                self.check_state(process.id, driver, future.result(0))
                self.found(key, low, future.result(0), process.id)

        future.add_done_callback(ended)
        deadline = process.clock() + self.random.choice((50, 500, 2_000, 2_000)) * MS
        process.deadlines.add("a read", future, deadline)
        disk = process.disk

        def look(machine: Any) -> Any:
            if process.node is node and process.disk is disk:
                if machine.count < process.served:
                    text = f"the state after {machine.count} transitions, having served that after {process.served}"
                    self.world.raise_soon(
                        Violation(f"monotonic reads: reads must never go back, but {process.id} served {text}")
                    )
                process.served = machine.count
            return machine.query({"key": key})

        node.call(driver, driver.read, look, future, deadline, consistency)
        process.wake()

    def check_state(self, who: Id, driver: Driver, answer: Any) -> None:
        """Check that a replica that knows it has diverged does not respond from the diverged state."""
        if is_wrong(answer) and driver.diverged is not None:
            self.world.raise_soon(
                Violation(
                    f"divergence: a replica that knows it has diverged must not respond, but {who} returned {answer!r}"
                )
            )

    def found(self, key: str, low: int, value: Any, who: Id) -> None:
        """Check a counter that was read.  Callbacks must not raise, so a violation is raised in the next event."""
        if is_wrong(value):
            return
        try:
            self._check_count(key, low, value, who)
        except Violation as violation:
            self.world.raise_soon(violation)
