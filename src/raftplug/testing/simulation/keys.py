"""Simulates rotations of the cluster key.  Each rotation has three steps, which the processes take one by one."""

from __future__ import annotations

from typing import Final

from raftplug.base.ids import Id
from raftplug.testing.simulation.run import Run
from raftplug.wire.cluster_key import Key

CLIENTS: Final = "~"
"""The id that stands for all clients, since they take each rotation step together."""


class Keys:
    """Tracks the cluster keys of each process.

    In the three rotation steps a process has the keys (old), (old, new) and (new, old).  It signs with the first.

    Args:
        world: the run, whose plan determines whether frames are signed.
    """

    def __init__(self, world: Run) -> None:
        self.random, self.plan = world.random, world.plan
        self._signs = bool(self.plan.faults & {"rotate_keys", "frame_damaged"})
        self._steps: dict[Id, int] = dict.fromkeys([*self.plan.ids, CLIENTS], 0)

    def of(self, id: Id) -> tuple[Key, ...]:
        """The keys for the next start of a process."""
        if not self._signs:
            return ()
        rotations, step = divmod(self._steps.get(id, self._steps[CLIENTS]), 3)
        old, new = (Key(1 + number % 255, b"secret %9d" % number) for number in (rotations, rotations + 1))
        return ((old,), (old, new), (new, old))[step]

    def advance(self) -> Id:
        """Advance a random process among those furthest behind by one step, and return its id.

        The process uses the new keys from its next start.
        """
        least = min(self._steps.values())
        id = self.random.choice([each for each, step in self._steps.items() if step == least])
        self._steps[id] += 1
        return id
