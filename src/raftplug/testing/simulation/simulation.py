"""One seeded simulation of a cluster: assembles the components and runs the phases."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftplug.base.ids import names_digest
from raftplug.testing.simulation.answers import Answers
from raftplug.testing.simulation.callers import Callers
from raftplug.testing.simulation.client import GroupClient
from raftplug.testing.simulation.companions import Companions
from raftplug.testing.simulation.executions import Executions
from raftplug.testing.simulation.faults.scheduler import Faults
from raftplug.testing.simulation.invariants import Invariants
from raftplug.testing.simulation.keys import Keys
from raftplug.testing.simulation.liveness import Liveness
from raftplug.testing.simulation.messages import Messages
from raftplug.testing.simulation.named import NamedClient
from raftplug.testing.simulation.network import Network
from raftplug.testing.simulation.parked import Parked
from raftplug.testing.simulation.plan import EVENTS, GROUP, MS
from raftplug.testing.simulation.process import NodeProcess
from raftplug.testing.simulation.report import Report, Violation
from raftplug.testing.simulation.timeline import Timeline
from raftplug.testing.simulation.watcher import Watcher
from raftplug.testing.simulation.world import World


class Simulation(World):
    """One deterministic simulation of a cluster and its clients.

    The run first injects faults under load.  Then the faults stop, and the *liveness phase* checks that the group
    recovers.

    Args:
        seed: determines the whole run.
        core: the compiled core or the pure Python core; by default the one in use.
        nodes: the number of initial members.
        events: the number of events before the liveness phase.
        operations: the minimum number of client operations before the liveness phase.
        faults: the names of the enabled faults; None lets the seed choose.
        clients: the number of clients.
        keep_trace: whether the report includes the lines of the trace.
    """

    def __init__(
        self,
        seed: int,
        *,
        core: Any = None,
        nodes: int = 5,
        events: int = EVENTS,
        operations: int = 0,
        faults: Sequence[str] | None = None,
        clients: int = 2,
        keep_trace: bool = False,
    ) -> None:
        super().__init__(
            seed, core=core, nodes=nodes, events=events, operations=operations, faults=faults, keep_trace=keep_trace
        )
        self._operations = operations
        self.network = Network(self)
        self.keys = Keys(self)
        self.messages = Messages(self)
        self.invariants = Invariants(self)
        self.companions = Companions(self)
        self.executions = Executions(self)
        self.timeline = Timeline(self)
        self.parked = Parked(self)
        self.callers = Callers(self)
        self.answers = Answers(self)
        self.faults = Faults(self)
        self._liveness = Liveness(self)
        first, witnesses = self.plan.first_members, self.plan.witnesses
        self.cluster_id = names_digest(GROUP, first)
        self.processes, self.originals, self.turning, self.clients = {}, [], [], []
        for id in self.plan.ids:
            configuration = self.core.Configuration(tuple(first) if id in first else (), witnesses=list(witnesses))
            process = self.processes[id] = NodeProcess(self, id, configuration)
            process.boot()
        self.clients += [GroupClient(self, number) for number in range(clients)]
        if self.plan.named:
            self.clients.append(NamedClient(self, clients))
        for _ in range(2 if self.plan.has_alarms else 0):
            self.clients.append(Watcher(self, len(self.clients)))

    def run(self) -> Report:
        """Run to the end or to the first violation, and return the report."""
        report = self.report
        try:
            self.run_faults()
            if not self._liveness.is_bereft():
                self._liveness.reach()
                self.answers.check_counters()
            for process in self.processes.values():
                process.close_journal()
            self.executions.check()
            self.answers.check_history()
        except Violation as violation:
            report.violation = f"{violation} (event {report.events})"
            self.note("VIOLATION", report.violation)
        self.end_trace()
        return report

    def run_faults(self) -> None:
        """Run only the fault phase, without the liveness phase.  Raise `Violation` at the first violated invariant."""
        self.faults.processes.withhold_member()
        self.after(self.random.randint(0, 50 * MS), self.faults.next)
        self.after(self.random.randint(0, 50 * MS), self.answers.next_probe)
        self.after(self.random.randint(0, 50 * MS), self.callers.next)
        if self.plan.companions:
            self.after(self.random.randint(0, 50 * MS), self.companions.next)
        if self.plan.has_alarms:
            self.after(self.random.randint(0, 50 * MS), self.parked.next)
        while not self.ended and (self.report.events < self.events or self._wants_operations()):
            self.step()

    def _wants_operations(self) -> bool:
        """Return whether the history still has too few operations, or too few reads.

        Reads are counted separately because every failed read is removed from the history, whereas a write with an
        unknown outcome stays.
        """
        if self.report.events % 1_000 == 0 and self._liveness.is_bereft():  # No operation can succeed any more.
            return False
        return len(self.report.history) < self._operations or 10 * self.answers.reads < 3 * self._operations
