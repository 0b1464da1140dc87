"""Waiting queries and deadlines: what they cost, and how soon a change is answered.

Three nodes in this process, over the memory transport, with data directories.

    python benchmarks/machines/waiting.py --json FILE

    answer_over_commit   time from a write to the answer of a query that waits for it, divided by the commit time alone
    waiting_kb           memory per waiting query, with 10,000 of them
    commit_ratio         CPU of a commit that touches none of their topics, divided by its CPU without waiting queries
    idle_cpu             fraction of one CPU that the three nodes use without a deadline, and with one in an hour
    expiry_ms            CPU of a tick that ends 1,000 of 100,000 leases, each renewed once
"""

from __future__ import annotations

import json
import statistics
import sys
import tempfile
import time
import tracemalloc
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import click

import raftplug
from raftplug import ApplyContext, Client, Node, StateMachine, Wait
from raftplug.leases import Leases
from raftplug.machine.apply_context import Tick

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import spread, write

IDS = ("n1", "n2", "n3")
WAITING = 10_000
RUNS = 7


class Topics(StateMachine):
    """Counts the transitions of each topic.  A transition with "after_us" also sets a deadline."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self.deadline: int | None = None

    def apply_at(self, transition: Any, at: ApplyContext) -> int:
        topic = transition["topic"]
        self.counts[topic] = self.counts.get(topic, 0) + 1
        if "after_us" in transition:
            self.deadline = at.time_us + transition["after_us"]
        at.touch(topic)
        return self.counts[topic]

    def due(self) -> int | None:
        return self.deadline

    def tick(self, at: ApplyContext) -> None:
        self.deadline = None

    def query(self, request: Any) -> Any:
        count = self.counts.get(request["topic"], 0) + self.counts.get("all", 0)
        return count if count >= request["count"] else Wait(request["topic"], "all")


@contextmanager
def three_nodes() -> Iterator[tuple[Node, Client]]:
    """The leader of three nodes, and a client."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        url = "memory://waiting"
        nodes = [
            stack.enter_context(
                Node(id, peers=IDS, url=url, data_dir=directory / id, state_machine=Topics(), bootstrap=True)
            )
            for id in IDS
        ]
        client = stack.enter_context(raftplug.Client(url))
        client.propose({"topic": "first"}, timeout=30)
        yield next(node for node in nodes if node.is_leader), client


def answer_over_commit(client: Client) -> list[float]:
    """Ratios: the answer of a waiting query, over the answer of the write that it waits for."""
    ratios = []
    for _ in range(RUNS):
        waits, commits = [], []
        for _ in range(40):
            count = client.propose({"topic": "a"})
            began = time.perf_counter()
            client.propose({"topic": "a"})
            commits.append(time.perf_counter() - began)
            waiting = client.wait_async({"topic": "a", "count": count + 2})
            client.read({"topic": "a", "count": 0})  # The query is parked by now.
            began = time.perf_counter()
            client.propose_async({"topic": "a"})
            waiting.result()
            waits.append(time.perf_counter() - began)
        ratios.append(statistics.median(waits) / statistics.median(commits))
    return ratios


def commit_cpu(leader: Node) -> float:
    """CPU seconds of 500 commits, one at a time."""
    began = time.process_time()
    for _ in range(500):
        leader.propose({"topic": "other"}).result(10)
    return time.process_time() - began


def waiting_cost(leader: Node) -> tuple[list[float], float]:
    """The ratios of CPU with and without waiting queries, and the memory of one, KB."""
    ratios, kept = [], 0.0
    for run in range(RUNS):
        commit_cpu(leader)  # What the last run left ends meanwhile.
        alone = commit_cpu(leader)
        if run == 0:
            tracemalloc.start()
        before = tracemalloc.get_traced_memory()[0] if run == 0 else 0
        waiting = [leader.wait_async({"topic": f"t{n}", "count": run + 1}, timeout=600) for n in range(WAITING)]
        leader.read({"topic": "other", "count": 0}, timeout=60)
        if run == 0:
            kept = (tracemalloc.get_traced_memory()[0] - before) / WAITING / 1024
            tracemalloc.stop()
        ratios.append(commit_cpu(leader) / alone)
        leader.propose({"topic": "all"}, timeout=60)
        for future in waiting:
            future.result(60)
    return ratios, kept


def idle_cpu(leader: Node, transition: Any) -> float:
    """Return the fraction of one CPU in use, starting two seconds after a transition."""
    leader.propose(transition).result(10)
    time.sleep(2)
    began, cpu = time.monotonic(), time.process_time()
    time.sleep(5)
    return round((time.process_time() - cpu) / (time.monotonic() - began), 4)


def expiry_ms() -> list[float]:
    """CPU milliseconds of each tick."""
    leases, at, took = Leases(), ApplyContext(), []
    for number in range(100_000):
        leases.grant(number, 10 + number * 7_919 % 100_000 / 1_000, at)
    at.set_tick(Tick(1_000_000, 0, bytes(8)))
    for id in leases:
        leases.renew(id, at)
    at.set_tick(Tick(1_000_000_000, 0, bytes(8)))
    while leases.due() is not None:
        began = time.thread_time()
        leases.expire(at)
        took.append(1_000 * (time.thread_time() - began))
    return took


@click.command()
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(file: Path | None) -> None:
    """Measure what waiting costs."""
    with three_nodes() as (leader, client):
        answers = answer_over_commit(client)
        ratios, kept = waiting_cost(leader)
        figures = {
            "answer_over_commit": spread(answers),
            "waiting_kb": round(kept, 2),
            "commit_ratio": spread(ratios),
            "idle_cpu": [idle_cpu(leader, {"topic": "b", **more}) for more in ({}, {"after_us": 3_600_000_000})],
            "expiry_ms": spread(expiry_ms()),
        }
    click.echo(json.dumps(figures))
    write(file, figures)


if __name__ == "__main__":
    main()
