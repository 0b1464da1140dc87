"""Injects frames from another cluster with the same names and keys, which are recorded in a separate run."""

from __future__ import annotations

from raftplug.base.ids import Id
from raftplug.testing.simulation.faults.kind import Kind
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.world import World

_EVENTS = 600  # The length of the other cluster's run, in which it bootstraps, elects a leader and commits.
_AT_THE_FOUNDING = 6  # How many batches of foreign frames are delivered while this cluster bootstraps.


class Strangers(Kind):
    """Delivers recorded frames of another cluster to this cluster's nodes."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._recorded: list[tuple[Id, Id, bytes]] = []
        if "foreign_frames" in self.plan.faults:
            for _ in range(_AT_THE_FOUNDING):
                world.after(self.random.randint(1, 1_500) * MS, self._say, 0)

    def do_foreign_frames(self) -> None:
        recorded = self._record()
        self._say(self.random.randrange(len(recorded)))

    def _say(self, start: int) -> None:
        if self.world.quiet:
            return
        self.world.fault("foreign_frames")
        recorded = self._record()
        for source, target, message in recorded[start : start + self.random.randint(1, 60)]:
            self.world.network.deliver(self.random.randint(1, 20 * MS), source, target, message)

    def _record(self) -> list[tuple[Id, Id, bytes]]:
        if not self._recorded:
            signed = [name for name in ("rotate_keys", "frame_damaged") if name in self.plan.faults]
            other = self.world.another(self.random.getrandbits(30), signed)
            tap = other.network.tap = []
            while other.report.events < _EVENTS:
                other.step()
            self._recorded = [
                each for each in tap if each[0] in self.plan.first_members and each[1] in self.plan.first_members
            ]
        return self._recorded
