"""What all parts of a simulated deployment share: virtual time, the network, the parameters and the code under test.

Nodes and callers act in events, which run in the order of their virtual times.  The scenario's script is not an event:
it calls `wait`, which runs events until a condition holds.  So a script reads as plain sequential code.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from raftplug.base.settings import Settings
from raftplug.testing.simulation.deployments.editions import Editions
from raftplug.testing.simulation.deployments.scenarios import Code, draw
from raftplug.testing.simulation.network import Network
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.run import Run


class Stage(Run):
    """A simulation run with the parameters of a deployment.  `Deployment` describes the arguments.

    Attributes:
        setup: the parameters that the seed has chosen.
        editions: the revisions of the application's code.
        resources: removes temporary directories and imported modules at the end of the run.
    """

    def __init__(self, seed: int, core: Any, scenario: str | None, keep_trace: bool) -> None:
        super().__init__(seed, core=core, faults=(), keep_trace=keep_trace)
        setup = draw(seed, scenario)
        self.setup = setup
        frame_faults = [name for name in ("drop", "delay", "duplicate", "reorder") if self.random.random() < 0.4]
        if setup.scenario.code.is_generated:
            # Delays would make these runs several times as long.
            frame_faults = [name for name in frame_faults if name != "delay"]
        settings = Settings(**setup.settings).validate()
        self.plan = replace(
            self.plan, faults=frozenset(frame_faults), settings=settings, ids=setup.voters + setup.learners
        )
        self.report.chosen = (*setup.scenario.faults, *frame_faults)
        self.resources = ExitStack()
        is_harmless = setup.scenario.code is Code.HARMLESS
        self.editions = Editions(setup.kind, setup.features, is_harmless, self, self.resources)
        self.network = Network(self)
        self.note(setup)

    def wait(self, limit_ms: int, condition: Callable[[], object] = bool) -> bool:
        """Run events until the condition holds or the time is over; return whether it holds.

        The default condition never holds, so the whole time passes.
        """
        end = self.now + limit_ms * MS
        while not condition():
            if not self._has_event_by(end):
                self.now = end
                return False
            self.step()
        return True

    def _has_event_by(self, time: int) -> bool:
        if not self.queue:
            return False
        next_time: int = self.queue[0][0]
        return next_time <= time

    def poll(self, limit_ms: int, attempt: Callable[[], object], pause_ms: int = 50) -> bool:
        """Repeat an attempt, with pauses, until it succeeds or the time is over; return whether it has succeeded.

        `wait` tests its condition after every event.  Use `poll` if the test is costly, or runs events itself.
        """
        end = self.now + limit_ms * MS
        while not attempt():
            if self.now >= end:
                return False
            self.wait(pause_ms)
        return True
