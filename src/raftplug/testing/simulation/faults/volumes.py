"""Faults in which a node loses its disk, and restarts with `auto_join` and its original bootstrap configuration."""

from __future__ import annotations

from raftplug.testing.simulation.account import Older
from raftplug.testing.simulation.faults.kind import Kind
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.process import NodeProcess
from raftplug.testing.simulation.report import Violation


class VolumeFaults(Kind):
    """Disk losses to which no operator reacts."""

    def do_auto_join(self) -> None:
        node, directories = self.world.some_node(), self.world.faults.directories
        if node is not None and self._may_lose(node):
            self.world.fault("auto_join", node.id)
            node.kill(self.down_for())
            self._empty(node)
            if self.random.random() < 0.3:
                self.world.after(self.for_a_while(), directories.need, node.id)

    def do_empty_majority(self) -> None:
        """Run a majority of the initial members on empty disks for a while, then give them their disks back.

        Sometimes the other nodes are down meanwhile, and their discovery records are gone.
        """
        first = self.plan.first_members
        nodes = [self.world.processes[id] for id in self.random.sample(first, len(first) // 2 + 1)]
        if any(set(each.voters) != set(first) for each in self.world.faults.directories.known(self.plan.ids)):
            return
        if self.random.random() < 0.7 or not all(self._may_lose(each) and each.is_whole() for each in nodes):
            return
        self.world.fault("empty_majority", *(each.id for each in nodes))
        if self.random.random() < 0.5:
            self.world.network.directory.clear()
            for each in self.world.processes.values():
                if each.node is not None and each not in nodes:
                    each.kill(2_000 * MS)
        for each in nodes:
            each.kill(self.random.randint(1, 200) * MS)
            self.world.after(2_500 * MS, self._mount, each, each.keep_copy())
            self._empty(each)

    def _may_lose(self, node: NodeProcess) -> bool:
        founders = [self.world.processes[id].node for id in self.plan.first_members]
        is_founded = all(each is not None and each.cluster_id is not None for each in founders)
        return is_founded and self.world.faults.directories.is_expendable(node)

    def _empty(self, node: NodeProcess) -> None:
        node.displaced = True
        node.lose_disk(node.first)
        node.disk.join_automatically(self.world.core.Configuration(()))

    def _mount(self, node: NodeProcess, own: Older) -> None:
        """Check that the node's temporary empty disk has received no entries, and give it its original disk back."""
        if node.disk.last != (0, 0):
            raise Violation(
                f"identity: an empty disk must get no entries until a quorum admits it, but that of {node.id} has "
                f"reached (term, index) {node.disk.last}"
            )
        if not self.world.quiet:
            node.kill(1 * MS)
            node.older = own
            node.put_back()
            node.displaced = node.outdated = False
