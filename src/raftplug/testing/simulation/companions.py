"""More groups on the same nodes: they have little load, so they quiesce."""

from __future__ import annotations

from collections import Counter

from raftplug import codec
from raftplug._base.constants import LEADER
from raftplug._base.ids import Id
from raftplug.core import Future, Raft
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.process import NodeProcess
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.world import Component, World


class Companions(Component):
    """Proposes a little to these groups, and checks the main invariants."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._leaders: dict[tuple[str, int], Id] = {}  # By group and term.
        self._committed: dict[tuple[str, int], int] = {}  # Of each entry by group and index: its checksum.
        self._adds: Counter[tuple[str, str]] = Counter()  # Of each: begun and acknowledged.

    def check(self, process: NodeProcess, group: str, raft: Raft) -> None:
        """Check that there is one leader per term and one committed entry per index."""
        if raft.role == LEADER and self._leaders.setdefault((group, raft.term), process.id) != process.id:
            raise Violation(f"election safety: two lead term {raft.term} of {group}")
        checksum = raft.log.checksum_at(raft.commit)
        if checksum >= 0 and self._committed.setdefault((group, raft.commit), checksum) != checksum:
            raise Violation(f"state machine safety: {process.id} committed another entry {raft.commit} of {group}")

    def next(self) -> None:
        """Propose a transition now and then."""
        if self.world.quiet:
            return
        self.world.after(self.random.choice((30, 300, 3_000)) * MS, self.next)
        process, group = self.world.some_node(), self.random.choice(self.plan.companions)
        if process is not None and self.world.now >= self.world.silent_until:
            self.add(process, group)

    def add(self, process: NodeProcess, group: str) -> Future:
        """Propose a transition to a group, as a caller in the node's process."""
        node, future = process.node, Future()
        if node is None:
            return future
        counts = self._adds
        counts[group, "begun"] += 1

        def ended(_: Future) -> None:
            counts[group, "acknowledged"] += future.exception(0) is None

        future.add_done_callback(ended)
        transition, deadline = codec.encode({"op": "add", "key": "c0", "value": 1}), process.clock() + 2_000 * MS
        process.deadlines.add(f"a proposal to {group}", future, deadline)
        node.propose(node.drivers[group], transition, future, deadline)
        process.wake()
        return future

    def check_counters(self) -> None:
        """Exactly once: a counter is between the acknowledged and the proposed additions."""
        for group in self.plan.companions:
            # The node that acknowledged an addition may be the only one that knows it to be committed.
            machines = [
                each.node.drivers[group].machine for each in self.world.processes.values() if each.node is not None
            ]
            value = max(machine.values.get("c0", 0) for machine in machines)
            low, high = (self._adds[group, what] for what in ("acknowledged", "begun"))
            if not low <= value <= high:
                raise Violation(f"exactly once: {group} counts {value}, acknowledged {low} of {high}")

    def agree(self, chosen: list[NodeProcess], group: str, add: Future) -> bool:
        """Whether an addition is done, and these nodes have applied all that is committed in its group."""
        drivers = [each.node.drivers[group] for each in chosen if each.node is not None]
        running = [each.node.drivers[group] for each in self.world.processes.values() if each.node is not None]
        commit = max(driver.raft.commit for driver in running)
        return add.done() and {(driver.applied, driver.machine.history) for driver in drivers} == {
            (commit, drivers[0].machine.history)
        }
