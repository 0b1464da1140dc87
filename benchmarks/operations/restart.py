"""The time of a clean restart, and of one after a kill, for kv, SQL and keyed objects at two sizes each.

    python benchmarks/operations/restart.py [--scale 1] [--rounds 3] [--json FILE]

One node is filled, and then gets 100,000 small writes and SIGKILL.  A start ends with the first acknowledged write.
"""

from __future__ import annotations

import json
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

import click

from raftplug import Client
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import write
from common.hosting import plugin_path

PATIENCE_S = 900
WRITES = 100_000
STRIDE = 7919  # A prime, which spreads the writes over the state.


def put(number: int) -> Any:
    return {"op": "put", "key": b"key/%012d" % number, "value": bytes(100)}


def puts(numbers: range) -> list[Any]:
    return [{"op": "several", "requests": [put(number) for number in numbers]}]


def sql(text: str, *values: object) -> Any:
    return {"op": "execute", "statements": [[text, list(values)]], "steps": 10**8}


def update(number: int) -> Any:
    return sql("UPDATE t SET n = n + 1 WHERE id = ?", number)


def inserts(numbers: range) -> list[Any]:
    return [
        sql("CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, n DEFAULT 1000000, v)"),
        sql("INSERT INTO t(id, v) SELECT value, zeroblob(1000) FROM json_each(?)", json.dumps(list(numbers))),
    ]


def add(number: int) -> Any:
    return {"key": f"customer-{number:07}", "call": ["add", "tea"]}


class Kind(NamedTuple):
    machine: str
    label: str
    items: int  # At the larger size.
    create: Callable[[range], Iterable[Any]]
    change: Callable[[int], Any]


KINDS = (
    Kind("kv", "kv, {:,} keys of 100 bytes", 1_000_000, puts, put),
    Kind("sqlite", "SQL, {:,} rows of 1 KB", 1_000_000, inserts, update),
    Kind("carts", "{:,} keyed objects", 500_000, lambda numbers: map(add, numbers), add),
)


def propose(client: Client, transitions: Iterable[Any]) -> None:
    in_flight: deque[Any] = deque()
    for transition in transitions:
        in_flight.append(client.propose_async(transition, PATIENCE_S))
        if len(in_flight) == 500:
            in_flight.popleft().result()
    for future in in_flight:
        future.result()


def start_s(cluster: NodeProcesses, kind: Kind) -> float:
    began = time.perf_counter()
    cluster.start("n1", "--bootstrap", "--peers", "n1", PYTHONPATH=plugin_path(cluster.directory, "classes.cart"))
    cluster.wait_for("n1")
    with Client(cluster.url) as client:
        client.propose(kind.change(0), PATIENCE_S)
    return time.perf_counter() - began


def stop_s(cluster: NodeProcesses) -> float:
    began = time.perf_counter()
    node = cluster.nodes["n1"]
    node.process.terminate()
    node.process.wait(PATIENCE_S)
    if "no final snapshot" in node.stderr():
        raise click.ClickException(f"the stop was not clean:\n{node.stderr()}")
    return time.perf_counter() - began


def measure(cluster: NodeProcesses, kind: Kind, items: int, writes: int, rounds: int) -> dict[str, list[float]]:
    times: dict[str, list[float]] = {"stop_s": [], "start_s": [], "killed_s": []}
    cluster.client.snapshot("n1", timeout=PATIENCE_S)
    for _ in range(rounds):
        propose(cluster.client, (kind.change(number * STRIDE % items) for number in range(writes)))
        cluster.kill("n1")
        times["killed_s"].append(start_s(cluster, kind))
        times["stop_s"].append(stop_s(cluster))
        times["start_s"].append(start_s(cluster, kind))
    return times


@click.command()
@click.option("--scale", type=click.FloatRange(0.001), default=1.0, help="Factor for all sizes.")
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True, help="Restarts of each kind and size.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(scale: float, rounds: int, file: Path | None) -> None:
    """Measure restarts."""
    states = {}
    for kind in KINDS:
        with EmbeddedServer(real=True) as server, NodeProcesses(kind.machine, (), url=server.url) as cluster:
            start_s(cluster, kind)
            filled = 0
            for items in (round(kind.items * scale / 10), round(kind.items * scale)):
                for first in range(filled, items, 1_000):
                    propose(cluster.client, kind.create(range(first, min(items, first + 1_000))))
                filled = items
                label = kind.label.format(items)
                states[label] = measure(cluster, kind, items, round(WRITES * scale), rounds)
                click.echo(f"{label}: {states[label]}")
    write(file, {"states": states})


if __name__ == "__main__":
    main()
