"""Bulk work of replicated classes on three node processes.

    python benchmarks/classes/bulk.py [--only snapshot] [--records N] [--only timers] [--timers N] [--json FILE]

    snapshot   all nodes at once make a snapshot of one instance with nested records, while one client writes
    timers     each keyed object has one timer, and all fall due at the same moment

CPU time is that of the nodes and the Redis.  For `snapshot` it includes the client's writes, unless --idle is given.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import click

import raftplug
from raftplug.testing import NodeProcesses

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import write
from common.hosting import IDS, cpu_s, pids_of, three_nodes

from classes.objects import PATIENCE_S, Group

STEP = 2_000


class Ledger(raftplug.Replicated):
    def __init__(self) -> None:
        self.accounts: dict[str, Any] = {}

    @raftplug.replicated
    def fill(self, first: int, end: int) -> None:
        for number in range(first, end):
            self.accounts[f"a{number}"] = {"owner": f"o{number}", "balance": number, "tags": ["new"]}

    @raftplug.replicated
    def deposit(self, name: str, amount: int) -> int:
        account = self.accounts[name]
        account["balance"] += amount
        return int(account["balance"])


@raftplug.hookimpl
def raftplug_state_machines() -> dict[str, Any]:
    return {"ledger": Ledger}


@contextmanager
def timed(cluster: NodeProcesses) -> Iterator[dict[str, float]]:
    """Yield a dict, and fill it with the block's wall time, CPU time and number of elections when the block ends."""
    found, pids, term = dict[str, float](), pids_of(cluster), cluster.client.status(PATIENCE_S)["term"]
    used, began = cpu_s(pids), time.monotonic()
    yield found
    found.update(wall_s=time.monotonic() - began, cpu_s=cpu_s(pids) - used)
    found["elections"] = cluster.client.status(PATIENCE_S)["term"] - term


def snapshot(records: int, idle: bool) -> dict[str, float]:
    with ExitStack() as stack:
        cluster = three_nodes(stack, "classes.bulk", "ledger")
        client, writes = cluster.client, []
        for first in range(0, records, STEP):
            client.propose(["fill", first, min(records, first + STEP)], PATIENCE_S)
        with timed(cluster) as found, ThreadPoolExecutor() as pool:
            snapshots = [pool.submit(client.snapshot, id, PATIENCE_S) for id in IDS]
            while not (idle or all(each.done() for each in snapshots)):
                began = time.monotonic()
                client.propose(["deposit", "a0", 1], PATIENCE_S)
                writes.append(time.monotonic() - began)
            for each in snapshots:
                each.result()
    return {**found, "writes": len(writes), "slowest_write_ms": 1e3 * max(writes, default=0)}


def due_timers(count: int) -> dict[str, float]:
    with ExitStack() as stack:
        group = Group(stack, "keyed", count)
        for id in IDS[1:]:
            group.join(id)
        now = group.carts["first"].add_at
        began = now(0)
        group.call(range(count // 10), ("add_at", 1e6))  # Shows how long it takes to set them all.
        due = now(0) + 3 + 15 * (now(0) - began)
        group.call(range(count), ("add_at", due))
        if (left := due - 0.2 - group.carts["last"].add_at(due + 0.001)) < 0:
            raise click.ClickException("the timers fell due while they were set: the host is too busy")
        time.sleep(left)
        with timed(group.cluster) as found:
            if not raftplug.wait(group.carts["last"].count, "late", timeout=PATIENCE_S):
                raise click.ClickException("the timers did not run")
            took = now(0) - due
            for id in IDS:  # A follower may be behind with its share of the CPU time.
                group.client.read({"key": "last", "call": ["count", "late"]}, PATIENCE_S, at=id)
    return {**found, "wall_s": took}


@click.command()
@click.option("--only", type=click.Choice(["snapshot", "timers"]), help="Measure only this.")
@click.option("--records", default=1_000_000, show_default=True, help="Records in the snapshot.")
@click.option("--idle", is_flag=True, help="No client writes during the snapshot.")
@click.option("--timers", default=100_000, show_default=True, help="Timers, and objects.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(only: str | None, records: int, idle: bool, timers: int, file: Path | None) -> None:
    """Measure a large snapshot, and timers that fall due together."""
    figures = {}
    for name in [only] if only else ["snapshot", "timers"]:
        figures[name] = snapshot(records, idle) if name == "snapshot" else due_timers(timers)
        click.echo(f"{name} {json.dumps({what: round(value, 2) for what, value in figures[name].items()})}")
    write(file, figures)


if __name__ == "__main__":
    main()
