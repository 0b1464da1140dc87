"""Runs nodes and clients on the simulated time and network.  Shared by all kinds of simulation."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from raftplug import codec, core
from raftplug.base.constants import LEADER, NEVER
from raftplug.base.ids import Id
from raftplug.client.assembly import make_loop
from raftplug.client.loop import ClientLoop
from raftplug.core import Configuration
from raftplug.node.loop import NodeLoop
from raftplug.replica.driver import Driver
from raftplug.storage.records import RecordStorage
from raftplug.testing.simulation.disk import SimulatedRows
from raftplug.testing.simulation.network import Link, Network
from raftplug.testing.simulation.plan import GROUP, MS
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.run import Run


class SimulatedHost:
    """A node's process and its disk, which outlives the process.  Subclasses schedule the event loop iterations."""

    def __init__(self, network: Network, id: str) -> None:
        self.id = id
        self.rows = SimulatedRows(id)
        self.node: NodeLoop | None = None  # None while the process is down.
        self.link: Link | None = None
        self.wall_us = 0  # The host's wall-clock time at the start of the run.
        self._network, self._run = network, network.world

    def driver(self) -> Driver:
        """Return the driver of the main simulated group.  The process must be running."""
        if self.node is None:
            raise RuntimeError(f"{self.id} is down")
        return self.node.drivers[GROUP]

    def leads(self) -> bool:
        """Return whether the node is running and believes that it is the leader."""
        return self.node is not None and self.driver().raft.role == LEADER

    def wake(self) -> None:
        """Schedule an event loop iteration soon."""
        raise NotImplementedError

    def _format(self, cluster: bytes, groups: Sequence[str], configuration: Configuration) -> bytes:
        """Create the groups on the empty disk, and return the data directory's id."""
        storage = RecordStorage(self.rows, self.id, cluster=cluster, bootstrap=True, entropy=self._run.random.randbytes)
        storage.create_all(groups, codec.encode(configuration.plain()))
        return storage.identity.directory_id

    def _start_node(self, auto_join: bool, **parts: Any) -> tuple[NodeLoop, Link]:
        """Create a `NodeLoop` with the extra arguments `parts`, and connect it.  On an error the process stays down."""
        run, link = self._run, Link(self._network, self.id, self.wake)
        node = NodeLoop(
            cluster=link,
            core=run.core,
            wall_ms=lambda: (self.wall_us + run.now) // MS,
            # The handler appears once the node has started, so the node runs its check, but logs no warning.
            is_sigterm_handled=lambda: self.link is link,
            **parts,
        )
        if auto_join:
            node.joining.automate()
        self.node, self.link, self._network.links[self.id] = node, link, link
        return node, link

    def _turn_node(self, node: NodeLoop) -> None:
        self._run.report.paths["fast_turn" if node.turn() else "full_turn"] += 1
        if node.diagnostics.errors:
            raise Violation(
                f"diagnostics: monitoring code must not raise, but {self.id} caught {node.diagnostics.errors}"
            )

    def _due(self, node: NodeLoop) -> int:
        """Return when the next loop iteration is due, on the node's clock; 0 if frames are waiting in the inbox."""
        return 0 if self.link is not None and self.link.inbox else node.due()


def start_client(network: Network, id: Id, wake: Callable[[], None], seed: float, **options: Any) -> ClientLoop:
    """Create a client loop and connect it.  `wake` is called when frames arrive; `options` go to `make_loop`."""
    link = network.links[id] = Link(network, id, wake)
    settings = network.plan.settings
    return make_loop(
        core=core, cluster=link, own_id=id, group=GROUP, settings=settings, generator=Random(seed), **options
    )


class Turns:
    """Schedules event loop iterations.  `turn` runs one, and returns the time in µs after which the next is due."""

    def __init__(self, run: Run, turn: Callable[[], int]) -> None:
        self._run, self._turn, self._due = run, turn, NEVER

    def wake(self, at: int = 0) -> None:
        """Schedule an iteration for just after `at`, unless an earlier one is already scheduled."""
        at = max(at, self._run.now) + 1
        if at < self._due:
            self._due = at
            self._run.after(at - self._run.now, self._timer, at)

    def take(self) -> None:
        """Run an iteration now, and schedule the next one."""
        if self._due <= self._run.now:
            self.cancel()
        self.wake(self._turn())

    def cancel(self) -> None:
        """Cancel the scheduled iteration."""
        self._due = NEVER

    def _timer(self, at: int) -> None:
        if at == self._due:
            self.take()
