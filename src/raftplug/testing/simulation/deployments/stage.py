"""The time and the network of a deployment.  Its script runs outside the events, so it can wait for them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from raftplug._base.settings import Settings
from raftplug.testing.simulation.deployments.editions import Editions
from raftplug.testing.simulation.deployments.scenarios import Code, draw
from raftplug.testing.simulation.network import Network
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.run import Run


class Stage(Run):
    """A run with the parameters of a deployment; see `Deployment` for the arguments."""

    def __init__(self, seed: int, core: Any, scenario: str | None, keep_trace: bool) -> None:
        super().__init__(seed, core=core, faults=(), keep_trace=keep_trace)
        self.setup = setup = draw(seed, scenario)
        of_frames = [name for name in ("drop", "delay", "duplicate", "reorder") if self.random.random() < 0.4]
        if setup.scenario.code.is_generated:
            of_frames = [name for name in of_frames if name != "delay"]  # It would make the runs several times as long.
        settings = Settings(**setup.settings).validate()
        self.plan = replace(
            self.plan, faults=frozenset(of_frames), settings=settings, ids=setup.voters + setup.learners
        )
        self.report.chosen = (*setup.scenario.faults, *of_frames)
        self.resources = ExitStack()
        is_harmless = setup.scenario.code is Code.HARMLESS
        self.editions = Editions(setup.kind, setup.features, is_harmless, self, self.resources)
        self.network = Network(self)
        self.note(setup)

    def wait(self, limit_ms: int, condition: Callable[[], object] = bool) -> bool:
        """Run events until the condition holds or the time is over; return whether it holds."""
        end = self.now + limit_ms * MS
        while not condition():
            if not self.queue or self.queue[0][0] > end:
                self.now = end
                return False
            self.step()
        return True

    def poll(self, limit_ms: int, attempt: Callable[[], object], pause_ms: int = 50) -> bool:
        """As `wait`, for a condition that is costly or runs events itself."""
        end = self.now + limit_ms * MS
        while not attempt():
            if self.now >= end:
                return False
            self.wait(pause_ms)
        return True
