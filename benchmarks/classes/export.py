"""Compares the cost of `raftplug objects export` on three nodes with PostgreSQL's COPY of the same rows.

    python benchmarks/classes/export.py [--small N] [--large N] [--json FILE]

The objects are the carts of cart.py, with one item each.  The CPU time of an export is that of the command, the nodes
and the Redis together, and includes a new snapshot.  That of COPY is that of this process and the three servers.  The
writer makes one call at a time, first for some seconds alone, and then during a second export.
"""

from __future__ import annotations

import asyncio
import os
import random
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack, closing
from pathlib import Path

import click

import raftplug
from raftplug.classes.store.store import Table
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import write
from common.hosting import IDS, cpu_s, pids_of, plugin_path

from classes.cart import Cart
from classes.cart_systems import ITEMS, Postgres
from classes.passes import entry, opened, write_backup

PATIENCE_S = 1_200
ALONE_S = 5.0
COPY = "select json_build_object('key', key, 'state', json_build_object('items', items)) from carts"


def build_backup(directory: Path, count: int, item: str = ITEMS[0]) -> Path:
    """Write a backup of `count` carts.  Only the first is made by a call; the others are copies of its row."""
    with closing(opened(Cart, directory)) as machine:
        at = entry(1, machine)
        machine.apply_schema(machine.own_schema(), at)
        machine.apply_at({"key": "0", "call": ["add", item]}, at)
        table = Table(machine.store, "objects")
        row = table.get("0")
        assert row is not None
        for number in range(1, count):
            key = str(number)
            size = row.size + len(key) - 1
            table.put(key, *row._replace(size=size))
            machine._group.size += size
        machine._group.object_count = count
        write_backup(directory / "all.backup", "default", machine, at.index)
    return directory / "all.backup"


def command(*words: object) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-m", "raftplug", *map(str, words)], stdout=subprocess.DEVNULL)


def finish(process: subprocess.Popen[bytes]) -> None:
    if process.wait():
        raise click.ClickException(f"{process.args!r} failed")


def children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def restored_cluster(
    stack: ExitStack, directory: Path, backup: Path, variables: Callable[[str], dict[str, str]] = lambda id: {}
) -> NodeProcesses:
    server = stack.enter_context(EmbeddedServer(real=True))
    cluster = stack.enter_context(NodeProcesses("carts", (), url=server.url, directory=directory))
    path = plugin_path(directory, "classes.cart")
    for id in IDS:
        finish(command("restore", backup, "--id", id, "--peers", ",".join(IDS), "--data-dir", directory / id))
    for id in IDS:
        cluster.start(id, PYTHONPATH=path, **variables(id))
    for id in IDS:  # Until each has loaded its rows, which must not count for the export.
        cluster.client.read({"key": "0", "call": ["count", ITEMS[0]]}, PATIENCE_S, at=id)
    return cluster


def p99_ms(call: Callable[[], object], is_over: Callable[[], bool]) -> float:
    """Repeat a call, and return the 99th percentile of its latency."""
    latencies: list[float] = []
    while not latencies or not is_over():
        began = time.perf_counter()
        call()
        latencies.append(time.perf_counter() - began)
    return 1e3 * sorted(latencies)[len(latencies) * 99 // 100]


def measure_raftplug(directory: Path, count: int) -> dict[str, float]:
    figures = {}
    backup = build_backup(directory, count)
    file = directory / "carts.jsonl"

    before = children_cpu_s()
    finish(command("objects", "export", file, "--backup", backup))
    figures["backup_cpu_s"] = children_cpu_s() - before

    with ExitStack() as stack:
        cluster = restored_cluster(stack, directory, backup)
        carts = raftplug.objects(Cart, cluster.client, PATIENCE_S)
        export = ("objects", "export", file, "--force", "--redis", cluster.url)
        pids = pids_of(cluster)

        def add() -> None:
            carts[str(random.randrange(count))].add(ITEMS[0])

        until = time.monotonic() + min(ALONE_S, count / 1_000)
        figures["p99_alone_ms"] = p99_ms(add, lambda: time.monotonic() > until)
        term = max(node["term"] for node in cluster.client.status(PATIENCE_S)["nodes"])

        before = children_cpu_s() + cpu_s(pids)
        began = time.monotonic()
        finish(command(*export))
        figures["wall_s"] = time.monotonic() - began
        figures["cpu_s"] = children_cpu_s() + cpu_s(pids) - before
        with file.open("rb") as lines:
            assert sum(1 for _ in lines) == count

        add()  # So that the next export needs a new snapshot too.
        process = command(*export)
        stack.callback(process.kill)
        figures["p99_during_ms"] = p99_ms(add, lambda: process.poll() is not None)
        finish(process)
        figures["elections"] = max(node["term"] for node in cluster.client.status(PATIENCE_S)["nodes"]) - term
    return figures


async def measure_postgres(directory: Path, count: int) -> dict[str, float]:
    async with AsyncExitStack() as stack:
        postgres = Postgres(stack, count, 1)
        await postgres.start()
        before = time.process_time() + cpu_s(postgres.pids)
        began = time.monotonic()
        with (directory / "copy.jsonl").open("wb") as file:
            assert await postgres.pool.copy_from_query(COPY, output=file) == f"COPY {count}"
            file.flush()
            os.fsync(file.fileno())
        wall_s = time.monotonic() - began
        return {"copy_cpu_s": time.process_time() + cpu_s(postgres.pids) - before, "copy_wall_s": wall_s}


@click.command()
@click.option("--small", default=100_000, show_default=True, help="Objects in the first run.")
@click.option("--large", default=1_000_000, show_default=True, help="Objects in the second run.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(small: int, large: int, file: Path | None) -> None:
    """Measure an export at two sizes, and PostgreSQL's COPY if it is installed."""
    figures = {}
    for size, count in (("small", small), ("large", large)):
        with tempfile.TemporaryDirectory() as directory:
            figures[size] = measure_raftplug(Path(directory), count)
            if Postgres.is_installed():
                figures[size] |= asyncio.run(measure_postgres(Path(directory), count))
        click.echo(f"{count:,} objects: " + ", ".join(f"{name} {value:.3g}" for name, value in figures[size].items()))
    write(file, figures)


if __name__ == "__main__":
    main()
