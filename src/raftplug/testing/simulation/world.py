"""What the components of a run share.

The processes, the clients, the checks and the faults call each other in both directions: a fault kills a process, a
check notices an election, and another fault waited for that.  Each reaches the others through its `World`, which
`simulation` assembles.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftplug._base.ids import Id
from raftplug.testing.simulation.run import Run

if TYPE_CHECKING:
    from raftplug.testing.simulation.answers import Answers
    from raftplug.testing.simulation.callers import Callers
    from raftplug.testing.simulation.client import GroupClient
    from raftplug.testing.simulation.companions import Companions
    from raftplug.testing.simulation.executions import Executions
    from raftplug.testing.simulation.faults.scheduler import Faults
    from raftplug.testing.simulation.invariants import Invariants
    from raftplug.testing.simulation.keys import Keys
    from raftplug.testing.simulation.messages import Messages
    from raftplug.testing.simulation.network import Network
    from raftplug.testing.simulation.parked import Parked
    from raftplug.testing.simulation.process import NodeProcess
    from raftplug.testing.simulation.timeline import Timeline


class World(Run):
    """A run with its nodes and clients, the faults and the checks."""

    network: Network
    keys: Keys
    executions: Executions
    timeline: Timeline
    messages: Messages
    invariants: Invariants
    companions: Companions
    parked: Parked
    callers: Callers
    answers: Answers
    faults: Faults
    processes: dict[Id, NodeProcess]
    originals: list[NodeProcess]  # Their directories were copied, and the copies were started.
    turning: list[NodeProcess]  # Those inside a turn, the outermost first: see `threads`.
    clients: list[GroupClient]
    cluster_id: bytes
    ended = False  # A fault may end the phase of faults.
    diverged = False  # A fault has changed the state of a machine.

    def another(self, seed: int, faults: Sequence[str]) -> World:
        """A run of another cluster whose nodes have the same ids."""
        return type(self)(seed, core=self.core, nodes=len(self.plan.first_members), faults=faults)

    def some_node(self, up: bool = True) -> NodeProcess | None:
        """A random node that is up, or down; of those that are up, half of the time a leader, where more can fail."""
        fitting = [each for each in self.processes.values() if (each.node is not None) == up]
        leading = [each for each in fitting if each.leads()]
        if leading and self.random.random() < 0.5:
            return self.random.choice(leading)
        return self.random.choice(fitting) if fitting else None

    def leaders(self) -> list[NodeProcess]:
        """All nodes in the role of a leader; some may be deposed without knowing it."""
        return [each for each in self.processes.values() if each.leads()]

    def leading(self) -> NodeProcess | None:
        """The leader of the latest term, if one is up."""
        return max(self.leaders(), key=lambda each: each.term, default=None)

    def rests(self) -> bool:
        """Whether a leader rests, and so do its members."""
        leader = self.leading()
        ids = leader.driver().raft.configuration.members() if leader is not None else []
        nodes = [self.processes[id].node for id in ids]
        return bool(nodes) and all(node is not None and node.inspect().resting for node in nodes)

    def newest(self) -> tuple[NodeProcess, list[NodeProcess]]:
        """The node with the newest log, preferably no witness, and all nodes with a vote.

        The members know their disks, and none repairs its log.
        """
        known = [each for each in self.processes.values() if not each.displaced and not each.disk.repairing]
        return max(known, key=self.rank), known

    def rank(self, process: NodeProcess) -> tuple[tuple[int, int], bool, str]:
        """Orders nodes by the age of their logs."""
        return process.disk.last, process.id not in self.plan.witnesses, process.id

    def converged(self, chosen: list[NodeProcess]) -> bool:
        """Whether these nodes hold the same state, and no change of the members is in progress."""
        leader = self.leading()
        if leader is None:
            return False
        members = leader.driver().raft.configuration
        # A process that the members know by another disk has stopped, and waits for an operator.
        stopped = {each.id for each in chosen if each.displaced}
        if members.outgoing or (not stopped.issuperset(members.joining) and len(chosen) == len(self.plan.ids)):
            return False
        chosen = [each for each in chosen if each.id in members.members() and each.id not in stopped]
        up = [each for each in chosen if each.node is not None]
        full = [each for each in up if each.id not in self.plan.witnesses]
        return (
            len(up) == len(chosen)
            and len({each.driver().applied for each in up}) == 1
            and len({each.machine().history for each in full}) <= 1
        )


class Component:
    """A check, a fault or another component of a world.

    Args:
        world: the others are reached through it.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.random = world.random
        self.plan = world.plan
