"""By how much a scrub raises a writer's p99, on three nodes with keyed objects.

    python benchmarks/operations/scrub.py [--megabytes N] [--json FILE]

A node's data is its snapshot in the journal, and the file of the objects.  Only the leader scrubs, which is the worst
case, since nodes take turns.  The writer makes one call at a time, and asks for the status between short batches.
The calls during one whole scrub are compared with those in the pauses before and after it.
"""

from __future__ import annotations

import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import click

import raftplug

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from classes.cart import Cart
from classes.cart_systems import ITEMS
from classes.export import PATIENCE_S, build_backup, restored_cluster
from common.figures import write
from common.hosting import IDS, plugin_path

OBJECT_BYTES = 2_000
WRITTEN_OBJECTS = 1_000
BATCH_S = 0.1
LEADER = IDS[0]


def latencies_while(call: Callable[[], object], condition: Callable[[], bool]) -> list[float]:
    """Repeat a call while a condition holds, and return the latencies in seconds."""
    latencies: list[float] = []
    while not latencies or condition():
        until = time.perf_counter() + BATCH_S
        while (began := time.perf_counter()) < until:
            call()
            latencies.append(time.perf_counter() - began)
    return latencies


def p99_ms(latencies: list[float]) -> float:
    return 1e3 * sorted(latencies)[len(latencies) * 99 // 100]


def measure(stack: ExitStack, directory: Path, megabytes: int) -> dict[str, float]:
    backup = build_backup(directory, megabytes * 10**6 // 2 // OBJECT_BYTES, os.urandom(OBJECT_BYTES // 2).hex())
    without_scrubs = {"RAFTPLUG_SCRUB_INTERVAL_MS": "0", "RAFTPLUG_LEAD_RELUCTANCE": "2"}
    cluster = restored_cluster(stack, directory, backup, lambda id: without_scrubs)
    # Restored nodes begin with a snapshot, which would count as a cost of the scrub.
    with ThreadPoolExecutor() as pool:
        list(pool.map(partial(cluster.client.snapshot, timeout=PATIENCE_S), IDS))
    pause_s = 3 + megabytes // 50
    cluster.nodes[LEADER].end(signal.SIGTERM)
    # The first of three nodes begins its first scrub after a sixth of the interval.
    cluster.start(
        LEADER, PYTHONPATH=plugin_path(directory, "classes.cart"), RAFTPLUG_SCRUB_INTERVAL_MS=str(6_000 * pause_s)
    )
    cluster.client.read({"key": "0", "call": ["count", ITEMS[0]]}, PATIENCE_S, at=LEADER)
    cluster.client.transfer_leadership(LEADER, PATIENCE_S)
    carts = raftplug.objects(Cart, cluster.client, PATIENCE_S)

    def add() -> None:
        carts[f"small {random.randrange(WRITTEN_OBJECTS)}"].add(ITEMS[0])

    def is_scrubbing() -> bool:
        [node] = [node for node in cluster.client.status(PATIENCE_S)["nodes"] if node["id"] == LEADER]
        if node["role"] != "leader" or node["damage"]["findings"]:
            raise click.ClickException(f"the run is invalid, since {LEADER} does not lead or has found damage")
        return bool(node["scrub"]["running"])

    if is_scrubbing():
        raise click.ClickException(f"the run is invalid, since {LEADER} took over {pause_s} s to start")
    alone = latencies_while(add, lambda: not is_scrubbing())
    began = time.monotonic()
    during = latencies_while(add, is_scrubbing)
    scrub_s = time.monotonic() - began
    alone += latencies_while(add, lambda: not is_scrubbing() and time.monotonic() < began + scrub_s + pause_s)
    cluster.kill(LEADER)
    return {
        "directory_mb": sum(file.stat().st_size for file in (directory / LEADER).rglob("*")) / 1e6,
        "scrub_s": scrub_s,
        "p99_alone_ms": p99_ms(alone),
        "p99_during_ms": p99_ms(during),
        "p99_ratio": p99_ms(during) / p99_ms(alone),
    }


@click.command()
@click.option("--megabytes", type=click.IntRange(1), default=1_000, show_default=True, help="Data on each node.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(megabytes: int, file: Path | None) -> None:
    """Measure a writer's p99 with and without a scrub on the leader."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        figures = measure(stack, Path(directory), megabytes)
    click.echo(", ".join(f"{name} {value:.4g}" for name, value in figures.items()))
    write(file, figures)


if __name__ == "__main__":
    main()
