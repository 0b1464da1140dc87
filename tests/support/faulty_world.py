"""A `World` with injected faults, whose clients are real `Client` objects on the virtual clock."""

from __future__ import annotations

import random
from asyncio import CancelledError
from collections.abc import Callable
from typing import Any

from raftplug import Client, core
from raftplug.base.settings import Settings
from raftplug.core import Future, ends_at
from raftplug.facade import Steps
from raftplug.runtime.threads import Clock
from support.world import IDS, World

STEP_US = 5_000
RATES = (0.95, 1.0, 1.05)
FAULTS = ("cut", "deaf", "lossy", "killed", "paused", "cancelled", "cancelled", "none", "none")


class FakeClient(Client):
    """A client without a thread, whose clock runs at its own rate.  It runs generators as `raftplug.facade` does."""

    _loop: Any = None  # In place of the property.
    cluster_id = "01"  # In place of the property, which would connect.

    def __init__(self, world: World, id: str, rate: float = 1.0) -> None:
        self.id = id
        self.world = world
        self.rate = rate
        self._loop = world.client(id)
        self._settings = Settings()
        self._clock = Clock()
        self._clock.boottime = lambda: self.now_us() / 1e6
        self.running: dict[Steps[None], Future | None] = {}

    def close(self) -> None:
        """Do nothing, since there is no thread to stop."""

    def now_us(self) -> int:
        return int(self.world.now * self.rate)

    def _submit(self, function: Callable[..., None], timeout: float | None, *arguments: Any) -> Future:
        future = Future()
        first, others = arguments[:1], arguments[1:]
        function(*first, future, ends_at(self.now_us(), timeout), *others)
        return future

    _request = _submit

    def turn(self) -> None:
        self._loop.turn(self.now_us())
        for steps in list(self.running):
            while steps in self.running and ((waits_for := self.running[steps]) is None or waits_for.done()):
                self.go_on(steps, waits_for and waits_for.exception(0))

    def cancel(self, steps: Steps[None]) -> None:
        """Raise CancelledError in a generator, at the point where it is waiting."""
        self.go_on(steps, CancelledError())

    def go_on(self, steps: Steps[None], error: BaseException | None) -> None:
        """Run a generator until it waits again, or ends."""
        waited_for = self.running[steps]
        try:
            if error is not None:
                self.running[steps] = steps.throw(error)
            else:
                self.running[steps] = steps.send(waited_for and waited_for.result(0))
        except StopIteration:
            del self.running[steps]


class FaultyWorld(World):
    """Three nodes and some clients, whose clocks run at different rates.

    Attributes:
        deaf: the nodes and clients that can send messages but receive none, so their responses are lost.
        loss: the fraction of all messages that is lost.
        paused: the nodes and clients whose event loops are suspended, while their clocks keep running.
    """

    def __init__(self, seed: int, clients: int, machine: Callable[[], Any], settings: Settings | None = None) -> None:
        self.deaf: set[str] = set()
        self.loss = 0.0
        self.paused: set[str] = set()
        self.chance = random.Random(seed)
        super().__init__(core, seed, settings, machine)
        self.rates = {id: self.chance.choice(RATES) for id in IDS}
        for id in IDS:
            self.start(id)
        self.users = [FakeClient(self, f"~{number}", self.chance.choice(RATES)) for number in range(clients)]

    def _drop(self, source: Any, target: Any, message: bytes) -> bool:
        if super()._drop(source, target, message) or target in self.deaf:
            return True
        return self.loss > 0 and self.chance.random() < self.loss

    def start(self, id: str) -> None:
        """Start or restart a node on its data directory."""
        self.restart(id, clock=lambda: int(self.now * self.rates[id]))

    def step(self) -> None:
        self.now += STEP_US
        for id, node in self.nodes.items():
            if id not in self.paused:
                node.turn()
        for client in self.users:
            if client.id not in self.paused:
                client.turn()

    def active_faults(self) -> dict[str, Any]:
        return {**super().active_faults(), "deaf": self.deaf, "paused": self.paused}

    def disturb(self) -> None:
        """Start or end a random fault, or end all faults."""
        one = self.chance.choice([*IDS, *(client.id for client in self.users)])
        fault = self.chance.choice(FAULTS)
        if fault == "none":
            self.heal()
        elif fault == "lossy":
            self.loss = self.chance.choice((0.0, 0.05, 0.3))
        elif fault == "cancelled":
            client = self.chance.choice(self.users)
            client.cancel(self.chance.choice(list(client.running)))
        elif fault == "killed":
            node = self.chance.choice(IDS)
            if self.nodes.pop(node, None) is None:
                self.start(node)
        else:
            found = {"cut": self.cut, "deaf": self.deaf, "paused": self.paused}[fault]
            found.symmetric_difference_update({one})

    def heal(self) -> None:
        """End all faults."""
        self.loss = 0.0
        for found in (self.cut, self.deaf, self.paused):
            found.clear()
        for id in IDS:
            if id not in self.nodes:
                self.start(id)
