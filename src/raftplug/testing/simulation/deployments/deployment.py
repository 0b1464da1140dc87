"""Runs one simulated deployment from its seed, and turns the first violated check into a report.

Most scenarios have three phases:

1. All nodes start with one edition.
2. Under load, faults restart nodes with other editions, crash them, and cut the network.
3. The faults end.  The group must serve again, and its replicas must converge once they all run one edition.

The scenarios with generated edits have scripts of their own: `Rollouts`, `Twins`, `Releases` and `Migrations`.
So does `MonthsEnd`, in which the code stays the same.
"""

from __future__ import annotations

import traceback
from typing import Any

from raftplug.errors import InvalidArgument
from raftplug.testing.simulation.deployments.faults import Faults
from raftplug.testing.simulation.deployments.host import Host
from raftplug.testing.simulation.deployments.load import Load
from raftplug.testing.simulation.deployments.migrations import Migrations
from raftplug.testing.simulation.deployments.months_end import MonthsEnd
from raftplug.testing.simulation.deployments.operator import Operator, Stalled
from raftplug.testing.simulation.deployments.releases import Releases
from raftplug.testing.simulation.deployments.rollouts import Rollouts
from raftplug.testing.simulation.deployments.scenarios import SCENARIOS, Code, Promise
from raftplug.testing.simulation.deployments.stage import Stage
from raftplug.testing.simulation.deployments.twins import Twins
from raftplug.testing.simulation.report import Report, Violation


class Deployment:
    """One deterministic simulation in which nodes restart with edited code, under load and faults.

    No answer given to a caller may be contradicted later.  After the faults, the group must serve again, or report
    which code it needs.

    Args:
        seed: determines the whole run.
        core: the compiled core or the pure Python core; by default the one in use.
        scenario: the name of a scenario, such as "unedited" or "paced"; None lets the seed choose.
        keep_trace: whether the report includes the lines of the trace.

    Raises:
        InvalidArgument: the scenario is unknown.
    """

    def __init__(self, seed: int, *, core: Any = None, scenario: str | None = None, keep_trace: bool = False) -> None:
        if scenario is not None and scenario not in SCENARIOS:
            raise InvalidArgument(f"unknown scenario {scenario!r}: choose from {', '.join(SCENARIOS)}")
        stage = Stage(seed, core, scenario, keep_trace)
        self._stage = stage
        self.setup = stage.setup
        self.hosts = [Host(stage, id) for id in stage.plan.ids]
        self._load = Load(stage, self.hosts)
        self._operator = Operator(stage, self.hosts, self._load)
        self._faults = Faults(stage, self.hosts, self._load, self._operator)

    def run(self) -> Report:
        """Run to the end or to the first violation, and return the report."""
        stage = self._stage
        report = stage.report
        cause = None
        try:
            with stage.resources:
                self._play()
        except Violation as violation:
            report.violation = f"{violation} ({self.setup.name}, time {stage.now})"
            cause = violation.__cause__
            stage.note("VIOLATION", report.violation)
        stage.end_trace()
        # A traceback differs between the two cores, so it is added only after the trace's checksum is taken.
        if report.trace and cause is not None:
            report.trace += "".join(traceback.format_exception(cause)).splitlines()
        return report

    def _play(self) -> None:
        """Run the scenario's script.  A stalled group is a violation, unless the scenario promises no liveness."""
        if self.setup.name == "twins":
            self._load.is_on = False
            Twins(self._stage, self.hosts[0]).play()
            return
        if self.setup.scenario.code is Code.REFACTORED:
            self._load.is_on = False
            Releases(self._stage, self.hosts, self._load.clients[0], self._operator).play()
            return
        if self.setup.scenario.code is Code.MIGRATED:
            self._load.is_on = False
            Migrations(self._stage, self.hosts, self._load, self._operator).play()
            return
        if self.setup.is_months_end:
            self._load.is_on = False
            MonthsEnd(self._stage, self.hosts, self._load, self._operator).play()
            return
        for host in self.hosts:
            host.start()
        self._operator.await_ready(*self.hosts)
        try:
            if self.setup.scenario.code is Code.GENERATED:
                Rollouts(self._stage, self.hosts, self._load, self._operator, self._faults).play()
            else:
                self._inject_faults()
                self._recover()
        except Stalled:
            self._operator.audit()  # Report a contradicted answer in preference to the stall.
            if self.setup.scenario.promise is not Promise.NOTHING:
                raise

    def _inject_faults(self) -> None:
        """Inject the scenario's faults.  A stall ends them early, unless the group must recover by itself."""
        try:
            for name in self.setup.scenario.script:
                self._faults.inject(name)
        except Stalled:
            if self.setup.scenario.promise is Promise.HEALS:
                raise
        self._stage.note("faults end")
        self._stage.quiet = True
        self._stage.network.cut_until.clear()

    def _recover(self) -> None:
        """Check that the group serves after the faults, and that it can converge on one edition and be upgraded."""
        operator = self._operator
        scenario = self.setup.scenario
        recovers_by_itself = scenario.promise is Promise.HEALS
        # No edition can reproduce the outcomes of random code, so supplying one would not help.
        if not recovers_by_itself and scenario.code is not Code.RANDOM:
            operator.supply_code()
        operator.expect("a write after the faults", operator.serves)
        operator.audit()
        self._faults.overwrites.audit()
        operator.roll_out(self._stage.random.choice(self.hosts).edition)
        # A crash during a rollout may stall the group, so it is tried only where recovery is promised.
        end_process = self._faults.end if recovers_by_itself else Host.stop
        for edition in self.setup.upgrades:
            self._stage.fault("upgrade", edition)
            operator.roll_out(edition, end_process)
