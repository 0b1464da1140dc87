"""Simulates *companions*: further groups on the nodes of the main group.

They get so little load that they quiesce between proposals.  This tests the mechanisms that groups share, such as
group commit and node heartbeats, and that a quiesced group wakes up.  Each transition adds 1 to the group's counter.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

from raftplug import codec
from raftplug.base.constants import LEADER
from raftplug.base.ids import Id
from raftplug.core import Future, Raft
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.process import NodeProcess
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.world import Component, World


class Companions(Component):
    """Proposes to the companion groups now and then, and checks Raft's main invariants for them."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._leaders: dict[tuple[str, int], Id] = {}  # By group and term.
        self._committed: dict[tuple[str, int], int] = {}  # Entry checksums, by group and index.
        self._proposed: Counter[str] = Counter()  # Additions, by group.
        self._acknowledged: Counter[str] = Counter()

    def check(self, process: NodeProcess, group: str, raft: Raft) -> None:
        """Check that there is one leader per term and one committed entry per index."""
        if raft.role == LEADER and self._leaders.setdefault((group, raft.term), process.id) != process.id:
            raise Violation(
                f"election safety: a term has at most one leader, but {self._leaders[group, raft.term]} and "
                f"{process.id} both lead term {raft.term} of {group}"
            )
        checksum = raft.log.checksum_at(raft.commit)
        if checksum >= 0 and self._committed.setdefault((group, raft.commit), checksum) != checksum:
            raise Violation(
                f"state machine safety: all nodes must commit the same entries, but {process.id} committed a "
                f"conflicting entry at index {raft.commit} of {group}: checksum {checksum}, not "
                f"{self._committed[group, raft.commit]}"
            )

    def next(self) -> None:
        """Propose to a random group on a random node, and schedule the next proposal."""
        if self.world.quiet:
            return
        self.world.after(self.random.choice((30, 300, 3_000)) * MS, self.next)
        process = self.world.some_node()
        group = self.random.choice(self.plan.companions)
        if process is not None and self.world.now >= self.world.silent_until:
            self.add(process, group)

    def add(self, process: NodeProcess, group: str) -> Future:
        """Propose a transition to a group, as a caller in the node's process."""
        node = process.node
        future = Future()
        if node is None:
            return future
        self._proposed[group] += 1

        def ended(_: Future) -> None:
            if future.exception(0) is None:
                self._acknowledged[group] += 1

        future.add_done_callback(ended)
        transition = codec.encode({"op": "add", "key": "c0", "value": 1})
        deadline = process.clock() + 2_000 * MS
        process.deadlines.add(f"a proposal to {group}", future, deadline)
        node.propose(node.drivers[group], transition, future, deadline)
        process.wake()
        return future

    def check_counters(self) -> None:
        """Check that no increment was lost or repeated: a counter lies between the acknowledged and proposed counts."""
        for group in self.plan.companions:
            # The node that acknowledged an addition may be the only one that knows it to be committed.
            drivers = _running_drivers(self.world.processes.values(), group)
            value = max(driver.machine.values.get("c0", 0) for driver in drivers)
            low = self._acknowledged[group]
            high = self._proposed[group]
            if not low <= value <= high:
                raise Violation(
                    f"exactly once: the counter of {group} is {value}, but must be between its {low} acknowledged and "
                    f"{high} proposed increments"
                )

    def agree(self, chosen: list[NodeProcess], group: str, add: Future) -> bool:
        """Return whether the increment `add` is done and these nodes have applied the group's committed entries."""
        commit = max(driver.raft.commit for driver in _running_drivers(self.world.processes.values(), group))
        if not add.done():
            return False
        drivers = _running_drivers(chosen, group)
        states = {(driver.applied, driver.machine.history) for driver in drivers}
        return states == {(commit, drivers[0].machine.history)}


def _running_drivers(processes: Iterable[NodeProcess], group: str) -> list[Any]:
    """Return the group's driver from each of the processes that is running."""
    return [process.node.drivers[group] for process in processes if process.node is not None]
