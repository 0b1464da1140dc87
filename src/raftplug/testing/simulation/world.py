"""The state that the components of a simulation run share.

The processes, clients, checks and faults call each other in both directions.  For example, a fault kills a process, a
check notices the resulting election, and that triggers another fault.  Each component reaches the others through the
`World`, which `simulation` assembles.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftplug.base.ids import Id
from raftplug.testing._descriptions import describe_raft
from raftplug.testing.simulation.report import Violation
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
    """A simulation run with its nodes, clients, faults and checks."""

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
    originals: list[NodeProcess]  # Processes that still run although a copy of their data directory was started.
    turning: list[NodeProcess]  # The processes that are inside a turn, the outermost first: see `threads`.
    clients: list[GroupClient]
    cluster_id: bytes
    ended = False  # Set by a fault to end the fault phase early.
    diverged = False  # Whether a fault has altered the state of a state machine.

    def another(self, seed: int, faults: Sequence[str]) -> World:
        """Return a separate run, of another cluster whose nodes have the same ids."""
        return type(self)(seed, core=self.core, nodes=len(self.plan.first_members), faults=faults)

    def some_node(self, up: bool = True) -> NodeProcess | None:
        """Return a random running node, or with `up=False` a stopped one; None if there is none.

        Half of the time the choice is limited to leaders, if any, since more can go wrong on a leader.
        """
        fitting = [each for each in self.processes.values() if (each.node is not None) == up]
        leading = [each for each in fitting if each.leads()]
        if leading and self.random.random() < 0.5:
            return self.random.choice(leading)
        return self.random.choice(fitting) if fitting else None

    def leaders(self) -> list[NodeProcess]:
        """Return all nodes that believe that they lead.  Some may have been deposed without knowing it."""
        return [each for each in self.processes.values() if each.leads()]

    def leading(self) -> NodeProcess | None:
        """Return the running leader with the highest term, or None."""
        return max(self.leaders(), key=lambda each: each.term, default=None)

    def rests(self) -> bool:
        """Return whether there is a leader, and all members of its group are resting."""
        leader = self.leading()
        ids = leader.driver().raft.configuration.members() if leader is not None else []
        nodes = [self.processes[id].node for id in ids]
        return bool(nodes) and all(node is not None and node.inspect().resting for node in nodes)

    def stalled(self, invariant: str, text: str) -> Violation:
        """Return the violation for a wait that has timed out, with the state of each node's replica."""
        states = [
            f"{id}: {'down' if each.node is None else describe_raft(each.driver().raft)}"
            for id, each in self.processes.items()
        ]
        return Violation(f"{invariant}: {text} [{'; '.join(states)}]")

    def newest(self) -> tuple[NodeProcess, list[NodeProcess]]:
        """Return the node with the newest log, and the list of nodes from which it was chosen.

        The list has the nodes that can vote: the members accept their disks, and they are not repairing a log.  Among
        equal logs, a node that is not a witness is preferred.
        """
        known = [each for each in self.processes.values() if not each.displaced and not each.disk.repairing]
        return max(known, key=self.rank), known

    def rank(self, process: NodeProcess) -> tuple[tuple[int, int], bool, str]:
        """Return a sort key that orders nodes from the oldest log to the newest, with witnesses first in a tie."""
        return process.disk.last, process.id not in self.plan.witnesses, process.id

    def converged(self, chosen: list[NodeProcess]) -> bool:
        """Return whether the `chosen` nodes hold the same state, and no membership change is in progress."""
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
    """The base class of the checks, the faults and the other components of a `World`.

    Args:
        world: gives access to the other components.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.random = world.random
        self.plan = world.plan
