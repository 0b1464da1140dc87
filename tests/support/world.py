"""`World`: three whole nodes and their clients in one thread, on a virtual clock, with no sleeps, sockets or disks."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from raftplug import codec
from raftplug.base.constants import LEADER, LINEARIZABLE
from raftplug.base.ids import names_digest
from raftplug.base.settings import Settings
from raftplug.client.assembly import make_loop
from raftplug.client.loop import ClientLoop
from raftplug.core import Future
from raftplug.machine.state_machine import Snapshot, StateMachine
from raftplug.node.assembly import Executors
from raftplug.node.loop import NodeLoop
from raftplug.replica.driver import Driver
from raftplug.storage.records import RecordStorage
from raftplug.storage.rows import MemoryRows, Put
from raftplug.testing._descriptions import describe_loops
from raftplug.transport.memory import MemoryCluster, MemoryHub
from support.waiting import timed_out

GROUP = "counters"
IDS = ("n1", "n2", "n3")
TABLES = ("node", "configuration", "state", "snapshot", "piece", "log")


class Counter(StateMachine):
    def __init__(self) -> None:
        self.value = 0
        self.executed: list[Any] = []

    def apply_transition(self, transition: Any) -> int:
        self.value += transition["add"]
        self.executed.append(transition.get("tag"))
        return self.value

    def query(self, request: Any) -> int:
        return self.value

    def create_snapshot(self, last_included_index: int, last_included_term: int) -> Snapshot:
        return Snapshot(last_included_index, last_included_term, [self.value, self.executed[:]])

    def set_snapshot(self, snapshot: Snapshot) -> None:
        self.value, self.executed = snapshot.data[0], snapshot.data[1][:]


class World:
    """A clock, a network, and three nodes whose disk writes complete immediately, or when the test runs them.

    Args:
        groups: the groups that each node runs.  Methods use the first unless they are given another.
        is_strict: the setting `strict_outcomes`.  Without it, a write takes one round, and followers apply it at once.

    Attributes:
        now: the time, in µs.
        cut: the nodes and clients whose frames are lost.
        stuck: by node, the disk commits that wait for the test to call them.  Add a node to hold its commits.
        machines: each node's state machine for the first group.
        events: the hooks that were called, with their arguments.
    """

    def __init__(
        self,
        core: Any,
        seed: int = 1,
        settings: Settings | None = None,
        machine: Callable[[], Any] = Counter,
        witnesses: Sequence[str] = (),
        groups: Sequence[str] = (GROUP,),
        is_strict: bool = False,
    ) -> None:
        self.core = core
        self.names = groups
        self.machine = machine
        self.now = 1_000_000
        self.random = random.Random(seed)
        self.settings = replace(settings or Settings(), strict_outcomes=int(is_strict))
        self.hub = MemoryHub(drop=self._drop)
        self.cut: set[Any] = set()
        self.uuid = names_digest(",".join(groups), IDS)
        self.rows: dict[str, MemoryRows] = {}
        self.storages: dict[str, RecordStorage] = {}
        self.nodes: dict[str, NodeLoop] = {}
        self.clients: list[ClientLoop] = []
        self.machines: dict[str, Any] = {}
        self.stuck: dict[str, list[Callable[[], None]]] = {}
        self.events: list[tuple[str, dict[str, Any]]] = []
        for id in IDS:
            self.make(id, IDS, witnesses)
            self.boot(id)

    def _drop(self, source: Any, target: Any, message: bytes) -> bool:
        return source in self.cut or target in self.cut

    # -- nodes and their data directories --------------------------------------------------------------------------

    def make(self, id: str, voters: Sequence[str] = (), witnesses: Sequence[str] = ()) -> None:
        """Give a node a new data directory: a bootstrapped one, or without `voters` one for joining a group."""
        self.rows[id] = MemoryRows()
        self.storages[id] = RecordStorage(self.rows[id], id, cluster=self.uuid, bootstrap=True)
        configuration = self.core.Configuration(voters, witnesses=witnesses)
        self.storages[id].create_all(self.names, codec.encode(configuration.plain()))

    def boot(self, id: str, **options: Any) -> None:
        """Start a node on its current storage object, replacing the node if it is running.

        The options are those of `NodeLoop` and `Executors`.
        """
        machines = {name: self.machine() for name in self.names}
        self.machines[id] = machines[self.names[0]]

        def execute(job: Callable[[], None], done: Callable[[BaseException | None], None]) -> None:
            def run() -> None:
                job()
                done(None)

            if id in self.stuck:
                self.stuck[id].append(run)
            else:
                run()

        executors = {name: options.pop(name) for name in Executors.__dataclass_fields__ if name in options}
        given: dict[str, Any] = {
            "storage": self.storages[id],
            "cluster": options.get("cluster") or MemoryCluster(self.hub, id, self.uuid),
            "machines": machines,
            "settings": self.settings,
            "executors": Executors(**{"commit": execute, **executors}),
            "clock": lambda: self.now,
            "generator": self.random,
            "core": self.core,
            "on_event": lambda name, **arguments: self.events.append((name, arguments)),
        }
        self.nodes[id] = NodeLoop(**{**given, **options})

    def restart(self, id: str, rows: MemoryRows | None = None, **options: Any) -> None:
        """Reopen a node's data directory, or `rows` in its place, as a new process would.  `options` go to `boot`."""
        if rows is not None:
            self.rows[id] = rows
        self.storages[id] = RecordStorage(self.rows[id], id, cluster=self.uuid)
        self.boot(id, **options)

    def copy(self, id: str) -> MemoryRows:
        """Return a copy of a node's data directory."""
        copied, rows = MemoryRows(), self.rows[id]
        places = [(table, name) for table in TABLES for name in ("", *self.names)]
        copied.apply([Put(*place, number, value) for place in places for number, value in rows.scan(*place)])
        return copied

    def client(self, id: str = "~client", **options: Any) -> ClientLoop:
        """Create a client.  From now on, `run` drives only this client."""
        client = make_loop(
            cluster=MemoryCluster(self.hub, id),
            own_id=id,
            group=self.names[0],
            settings=self.settings,
            generator=self.random,
            **options,
        )
        self.clients = [client]
        return client

    # -- time --------------------------------------------------------------------------------------------------------

    def run(self, milliseconds: int) -> None:
        for _ in range(milliseconds):
            self.now += 1_000
            for node in list(self.nodes.values()):
                node.turn()
            for client in self.clients:
                client.turn(self.now)

    def until(self, condition: Callable[[], Any], milliseconds: int = 20_000) -> None:
        __tracebackhide__ = True
        for _ in range(milliseconds):
            if condition():
                return
            self.run(1)
        raise self.timed_out(milliseconds, condition)

    def timed_out(self, milliseconds: float, condition: Callable[[], Any], what: str | None = None) -> AssertionError:
        """Return the error for a wait that has timed out, with the state of each replica and the active faults."""
        replicas = describe_loops((id, self.nodes.get(id)) for id in {**self.rows, **self.nodes})
        faults = [f"{name}: {sorted(ids, key=str)}" for name, ids in self.active_faults().items() if ids]
        return timed_out(f"{milliseconds:g} virtual ms", condition, what, faults + replicas)

    def active_faults(self) -> dict[str, Any]:
        """Return the ids of the nodes and clients that each kind of fault currently affects."""
        return {"cut off": self.cut, "stuck disk": self.stuck}

    def result(self, future: Future) -> Any:
        self.until(future.done)
        return future.result(0)

    # -- groups ------------------------------------------------------------------------------------------------------

    def driver(self, id: str, group: str | None = None) -> Driver:
        return self.nodes[id].drivers[group or self.names[0]]

    def raft(self, id: str, group: str | None = None) -> Any:
        return self.driver(id, group).raft

    def count(self, id: str, kind: int) -> int:
        """Return the number of entries of this kind in a node's log."""
        log = self.raft(id).log
        return sum(log.kind_at(index) == kind for index in range(log.base_index + 1, log.last_index + 1))

    def leader(self, group: str | None = None) -> str | None:
        """Return the leader with the highest term among the nodes that are not cut off, or None."""
        carrying = [id for id, node in self.nodes.items() if (group or self.names[0]) in node.drivers]
        leading = [id for id in carrying if self.raft(id, group).role == LEADER and id not in self.cut]
        return max(leading, key=lambda id: self.raft(id, group).term) if leading else None

    def elect(self) -> str:
        """Wait until every group has a leader that knows the cluster's id, and return the first group's leader."""

        def leads(group: str) -> bool:
            leader = self.leader(group)
            return leader is not None and self.nodes[leader].cluster_id is not None

        self.until(lambda: all(leads(group) for group in self.names))
        leader = self.leader()
        assert leader is not None
        return leader

    def propose(self, id: str, transition: Any, timeout_ms: int = 10_000, group: str | None = None) -> Future:
        future = Future()
        deadline = self.now + 1000 * timeout_ms
        self.nodes[id].propose(self.driver(id, group), codec.encode(transition), future, deadline)
        return future

    def read(self, id: str, timeout_ms: int = 5_000, consistency: str = LINEARIZABLE) -> Future:
        driver, future = self.driver(id), Future()
        deadline = self.now + 1000 * timeout_ms
        self.nodes[id].call(driver, driver.read, lambda machine: machine.value, future, deadline, consistency)
        return future

    def ask(self, client: ClientLoop, transition: Any) -> Future:
        """Propose through a client."""
        future = Future()
        client.propose(codec.encode(transition), future, self.now + 10_000_000)
        return future
