"""A world whose nodes run several groups."""

from __future__ import annotations

from collections import Counter
from typing import Any

from raftplug.base.settings import Settings
from raftplug.machine.state_machine import StateMachine
from support import world as worlds


class Adder(StateMachine):
    def __init__(self) -> None:
        self.value = 0

    def apply_transition(self, transition: Any) -> int:
        self.value += transition
        return self.value


class World(worlds.World):
    """Three nodes that each run `groups` groups.  It counts the frames sent, and the iterations of each group."""

    def __init__(self, core: Any, groups: int = 2, settings: Settings | None = None) -> None:
        self.frames: Counter[tuple[Any, Any]] = Counter()
        self.visits: Counter[str] = Counter()  # By group, the iterations of its drivers on all nodes.
        names = [f"g{number}" for number in range(groups)]
        super().__init__(core, settings=settings, machine=Adder, groups=names)

    def _drop(self, source: Any, target: Any, message: bytes) -> bool:
        self.frames[source, target] += 1
        return super()._drop(source, target, message)

    def boot(self, id: str, **options: Any) -> None:
        super().boot(id, **options)
        loop = self.nodes[id]
        turn = loop.turn

        def counted() -> bool:
            before = [(driver, driver.turns) for driver in loop.drivers.values()]
            is_fast = turn()
            self.visits.update({driver.group: driver.turns - turns for driver, turns in before if driver.turns > turns})
            return is_fast

        loop.turn = counted
