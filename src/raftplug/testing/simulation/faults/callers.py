"""Faults of clients and callers: many requests at once, none for a while, a crash."""

from __future__ import annotations

from raftplug.testing.simulation.faults.kind import Kind
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.process import NodeProcess


class CallerFaults(Kind):
    """Faults of clients, and of callers in the nodes' processes."""

    def do_node_burst(self) -> None:
        node = self.world.some_node()
        if node is not None:
            self.burst(node)

    def burst(self, process: NodeProcess) -> None:
        """Callers in the node's process propose many transitions at once."""
        self.world.fault("node_burst", process.id)
        self.world.callers.burst(process)

    def do_quiet_wanted(self) -> None:
        self.world.silent_until = self.world.now + self.random.choice((500, 1_500, 4_000)) * MS
        self.world.fault("quiet_wanted")

    def do_client_burst(self) -> None:
        client = self.random.choice(self.world.clients)
        self.world.fault("client_burst", client.id)
        for _ in range(self.random.randint(5, 30)):
            client.propose(client.operation(self.random))

    def do_client_crash(self) -> None:
        client = self.random.choice(self.world.clients)
        self.world.fault("client_crash", client.id)
        client.crash()
