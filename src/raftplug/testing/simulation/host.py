"""How every kind of run puts a node or a client on its time and network."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from raftplug import codec, core
from raftplug._base.constants import LEADER, NEVER
from raftplug._base.ids import Id
from raftplug.client.assembly import make_loop
from raftplug.client.loop import ClientLoop
from raftplug.core import Configuration
from raftplug.node.loop import NodeLoop
from raftplug.replica.driver import Driver
from raftplug.storage.records import RecordStorage
from raftplug.testing.simulation.disk import SimulatedRows
from raftplug.testing.simulation.network import Link, Network
from raftplug.testing.simulation.plan import GROUP, MS
from raftplug.testing.simulation.run import Run


class SimulatedHost:
    """A node's process and its disk.  The disk stays when the process ends; a subclass schedules the turns."""

    def __init__(self, network: Network, id: str) -> None:
        self.id = id
        self.rows = SimulatedRows(id)
        self.node: NodeLoop | None = None  # None while the process is down.
        self.link: Link | None = None
        self.wall_us = 0  # Its wall clock's time when the run began.
        self._network, self._run = network, network.world

    def driver(self) -> Driver:
        """The driver of the group that is checked closely.  The process must be up."""
        if self.node is None:
            raise RuntimeError(f"{self.id} is down")
        return self.node.drivers[GROUP]

    def leads(self) -> bool:
        """Whether the node is up, and believes that it leads."""
        return self.node is not None and self.driver().raft.role == LEADER

    def wake(self) -> None:
        """Take a turn soon."""
        raise NotImplementedError

    def _format(self, cluster: bytes, groups: Sequence[str], configuration: Configuration) -> bytes:
        """Create the groups on the empty disk; returns the directory's id."""
        storage = RecordStorage(self.rows, self.id, cluster=cluster, bootstrap=True, entropy=self._run.random.randbytes)
        storage.create_all(groups, codec.encode(configuration.plain()))
        return storage.identity.directory_id

    def _start_node(self, auto_join: bool, **parts: Any) -> tuple[NodeLoop, Link]:
        """Make a node of the other arguments of `NodeLoop`, and connect it.  After an error the process stays down."""
        run, link = self._run, Link(self._network, self.id, self.wake)
        node = NodeLoop(cluster=link, core=run.core, wall_ms=lambda: (self.wall_us + run.now) // MS, **parts)
        if auto_join:
            node.joining.automate()
        self.node, self.link, self._network.links[self.id] = node, link, link
        return node, link

    def _turn_node(self, node: NodeLoop) -> None:
        self._run.report.paths["fast_turn" if node.turn() else "full_turn"] += 1

    def _due(self, node: NodeLoop) -> int:
        """When the next turn is due, by the node's clock; 0 while frames wait."""
        return 0 if self.link is not None and self.link.inbox else node.due()


def start_client(network: Network, id: Id, wake: Callable[[], None], seed: float, **options: Any) -> ClientLoop:
    """Make a client and connect it.  `wake` is called when frames arrive; the options are those of `make_loop`."""
    link = network.links[id] = Link(network, id, wake)
    settings = network.plan.settings
    return make_loop(
        core=core, cluster=link, own_id=id, group=GROUP, settings=settings, generator=Random(seed), **options
    )


class Turns:
    """Schedules the turns of a loop.  `turn` returns the time after which the next one is due, µs."""

    def __init__(self, run: Run, turn: Callable[[], int]) -> None:
        self._run, self._turn, self._due = run, turn, NEVER

    def wake(self, at: int = 0) -> None:
        """Take a turn just after this time, or earlier."""
        at = max(at, self._run.now) + 1
        if at < self._due:
            self._due = at
            self._run.after(at - self._run.now, self._timer, at)

    def take(self) -> None:
        """Take a turn now."""
        if self._due <= self._run.now:
            self.cancel()
        self.wake(self._turn())

    def cancel(self) -> None:
        """Drop the scheduled turn."""
        self._due = NEVER

    def _timer(self, at: int) -> None:
        if at == self._due:
            self.take()
