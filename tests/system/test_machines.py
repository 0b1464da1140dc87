"""Slow, nondeterministic, batching and persistent state machines, mostly in real processes on a real server."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import raftplug
from raftplug import errors
from raftplug.testing import VirtualCluster
from raftplug.transport.embedded_server import EmbeddedServer
from support.processes import PEERS, Cluster, Running, installed, server
from support.servers import Sum
from support.waiting import wait_until

pytestmark = pytest.mark.slow

__all__ = ["server"]

MACHINE = """
import os, random, time
from raftplug import StateMachine, hookimpl

class Odd(StateMachine):
    def __init__(self):
        self.total = 0

    def apply_transition(self, transition):
        time.sleep(transition.get("sleep", 0))
        self.total += transition.get("add", 0)
        if "moody" in transition and os.environ.get("MOODY"):
            self.total += random.randint(1, 1_000_000)
        return None

    def query(self, request):
        return self.total

    def digest(self):
        return b"%d" % self.total

@hookimpl
def raftplug_state_machines():
    return {"odd": Odd}
"""


class Odd:
    """Three node processes that run MACHINE, which sleeps on request, and is nondeterministic if MOODY is set."""

    def __init__(self, server: EmbeddedServer, directory: Path) -> None:
        self.path = installed(directory, "odd", MACHINE)
        self.cluster = Cluster(server, directory, machine="odd")
        self.server = server
        self.directory = directory

    def start(self, **environment: dict[str, str]) -> None:
        for name in PEERS:
            more = {"PYTHONPATH": self.path, "RAFTPLUG_DIGEST_ENTRIES": "20", **environment.get(name, {})}
            self.cluster.processes.start(name, "--bootstrap", "--peers", ",".join(PEERS), **more)
        self.cluster.processes.wait_for(*PEERS)
        wait_until(lambda: self.status()["leader"], "a leader")

    def status(self) -> dict[str, Any]:
        return self.cluster.status()

    def problems(self, name: str, column: str = "problems") -> str:
        return " ".join(next(row.get(column, []) for row in self.status()["nodes"] if row["id"] == name))


@pytest.fixture
def odd(server: EmbeddedServer, tmp_path: Path) -> Iterator[Odd]:
    odd = Odd(server, tmp_path)
    try:
        yield odd
    finally:
        odd.cluster.end()


@pytest.fixture
def client(odd: Odd) -> Iterator[raftplug.Client]:
    with raftplug.Client(url=odd.server.url, group="g") as client:
        yield client


def test_two_second_apply_on_every_replica_causes_no_election() -> None:
    class Slow(Sum):
        def apply_transition(self, transition: Any) -> int:
            cluster.sleep(transition)
            return super().apply_transition(transition)

    def seen() -> Any:
        found = cluster.client.status()
        return found["leader"], found["quorum"]["reachable"], {row["term"] for row in found["nodes"]}

    with VirtualCluster(Slow) as cluster:
        cluster.client.propose(0.001)
        leader, _, terms = seen()
        began, looks = cluster.now(), 0
        futures = [cluster.client.propose_async(2), cluster.client.propose_async(2)]
        while not all(future.done() for future in futures):
            assert seen() == (leader, 3, terms)
            looks += 1
            cluster.sleep(0.2)
        assert cluster.now() - began >= 4, "one after the other"
        assert looks > 10, "the nodes answered all the time"
        assert [round(future.result(0)) for future in futures] == [2, 4]
        assert seen() == (leader, 3, terms)


def test_slow_state_machine_moves_to_a_dedicated_thread_and_is_not_reported_as_a_problem(
    odd: Odd, client: raftplug.Client
) -> None:
    odd.start()
    assert client.propose_many([{"add": 1, "sleep": 2}] * 2, timeout=60) == [None, None]
    assert client.read(None) == 2
    for name in PEERS:
        wait_until(lambda name=name: "its own thread" in odd.problems(name, "notes"), f"{name} says that it is slow")
        assert odd.problems(name) == "", "it needs no action"


def test_diverged_replica_is_reported_and_refuses_reads_while_the_others_continue(
    odd: Odd, client: raftplug.Client
) -> None:
    odd.start(n2={"MOODY": "1"})
    assert client.transfer_leadership("n1") == "n1"  # The leader's state is the one that is sealed.
    for number in range(60):
        client.propose({"add": 1, "moody": 1} if number == 5 else {"add": 1})
    wait_until(lambda: "no member has a state to copy" in odd.problems("n2"), "n2 is named")
    assert "n2 has diverged: an entry from " in odd.problems("n2") and "with equal code" in odd.problems("n2")
    with pytest.raises(errors.Unavailable):
        client.read(None, 2, consistency="stale", at="n2")
    odd.cluster.nodes["n2"].wait_for_line("n2 has diverged")
    client.propose_many([{"add": 1}] * 20)
    assert [client.read(None) for _ in range(5)] == [80] * 5
    leader = odd.status()["leader"]
    odd.cluster.nodes[leader].wait_for_line("n2 has diverged")
    third = next(name for name in PEERS if name not in (leader, "n2"))
    assert "has diverged" not in odd.problems(third)
    assert json.dumps(odd.status())


def test_node_shuts_down_in_bounded_time_while_its_state_machine_is_busy(odd: Odd, client: raftplug.Client) -> None:
    odd.start()
    client.propose({"add": 1})
    future = client.propose_async({"sleep": 3_600}, timeout=20)
    leader = client.status()["leader"]
    wait_until(
        lambda: any(row["id"] == leader and row["commit"] > row["applied"] for row in client.status()["nodes"]),
        "the machine is at work",
    )
    node = odd.cluster.nodes.pop(leader)
    node.end(15)
    assert "still busy" in node.stderr()
    assert isinstance(future.exception(30), errors.OutcomeUnknown)


ON_DISK = """
import json, os
from pathlib import Path
from raftplug import StateMachine, hookimpl

class OnDisk(StateMachine):
    # A line for each transition, and what it knows in a file of its own; snapshots carry the lines.
    def __init__(self):
        self.path = Path(os.environ["ON_DISK"])
        self.lines, self.index, self.batches = [], 0, []
        if self.path.exists():
            self.index, self.lines = json.loads(self.path.read_text())

    def _save(self):
        new = self.path.with_suffix(".new")
        with open(new, "w") as file:
            file.write(json.dumps([self.index, self.lines]))
            file.flush()
            os.fsync(file.fileno())
        os.replace(new, self.path)

    def applied_index(self):
        return self.index

    def set_applied_index(self, index):
        self.index = index
        self._save()

    def apply_transition(self, transition):
        return self.apply_batch([transition])[0]

    def apply_batch(self, transitions):
        self.batches.append(len(transitions))
        self.lines += [each["line"] for each in transitions]
        return [len(self.lines)] * len(transitions)

    def query(self, request):
        return {"lines": self.lines, "largest": max(self.batches, default=0), "applied": sum(self.batches)}

    def create_snapshot(self, index, term):
        from raftplug import Snapshot
        return Snapshot(index, term, list(self.lines))

    def set_snapshot(self, snapshot):
        self.lines = list(snapshot.data)

@hookimpl
def raftplug_state_machines():
    return {"on_disk": OnDisk}
"""


def test_persistent_state_machine_gets_batches_and_reapplies_nothing_after_a_kill(
    server: EmbeddedServer, tmp_path: Path
) -> None:
    path = installed(tmp_path, "on_disk", ON_DISK)
    options = ("--id", "n1", "--machine", "on_disk", "--data-dir", str(tmp_path / "n1"), "--redis", server.url)

    def start(*more: str) -> Running:
        environment = {"PYTHONPATH": path, "ON_DISK": str(tmp_path / "state"), "RAFTPLUG_SNAPSHOT_ENTRIES": "0"}
        node = Running(tmp_path / "log", "node", *options, "--group", "g", *more, **environment)
        node.wait_for_line("^n1: node of group g, ")
        return node

    node = start("--peers", "n1", "--bootstrap")
    try:
        with raftplug.Client(server.url, group="g") as client:
            futures = [client.propose_async({"line": number}, 60) for number in range(500)]
            for future in futures:
                future.result(60)
            found = client.read(None, 30)
            assert sorted(found["lines"]) == list(range(500)) and found["applied"] == 500
            assert found["largest"] > 1, "what is committed together is applied together"
            node.end()
            node = start()
            client.propose({"line": 500}, 60)
            again = client.read(None, 60)
            assert again["lines"] == [*found["lines"], 500]
            assert again["applied"] == 1, "the others were on its disk"
    finally:
        node.end()
