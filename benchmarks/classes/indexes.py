"""Measures the indexes of keyed objects beside PostgreSQL's, and outbox batches.  Each system has three synced nodes.

    python benchmarks/classes/indexes.py [--objects N]... [--backups DIR] [--json FILE]

An account has a balance, an e-mail address and a plan.  `indexed` and `postgres` have an index on each, and `plain`
has none.  PostgreSQL is skipped if it is not installed.  Each round runs the systems in a random order.

    build_max_ms, build_elections   the longest write, and the elections, while all three nodes build their indexes
    writes_per_s                    64 in flight; each gives a random account a random balance
    page_ms, read_ms                the 50 keys from a random balance on; the balance of a random account
    batch_per_s, single_per_s       messages that one worker receives and acknowledges, 100 or 1 at a time
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Any

import click

import raftplug
from raftplug.offline.restore import restore
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import spread, write
from common.hosting import IDS, plugin_path

from classes.account import Account
from classes.cart_systems import FILL_CALLS, Postgres

PATIENCE_S = 3_600
BALANCES = 10**6
Figures = defaultdict[str, list[float]]


def write_backup(file: Path, count: int) -> None:
    """Create the accounts once, on a single node.  Every cluster is then restored from this backup."""
    with (
        tempfile.TemporaryDirectory() as directory,
        raftplug.Node(
            "n1",
            peers=["n1"],
            url="memory://accounts",
            data_dir=directory,
            state_machine=raftplug.keyed(Account),
            bootstrap=True,
        ),
        raftplug.Client("memory://accounts") as client,
    ):
        for start in range(0, count, FILL_CALLS):
            calls = [
                {"key": str(n), "call": ["open", random.randrange(BALANCES), f"user{n}@example.org", f"plan-{n % 5}"]}
                for n in range(start, min(count, start + FILL_CALLS))
            ]
            client.propose({"raftplug.atomically": calls}, PATIENCE_S)
        client.backup(file, timeout=PATIENCE_S)


class Raftplug:
    """Three node processes with the accounts of a backup."""

    def __init__(self, stack: AsyncExitStack, backup: Path, count: int, is_indexed: bool) -> None:
        self.count = count
        server = stack.enter_context(EmbeddedServer(real=True))
        cluster = stack.enter_context(NodeProcesses("accounts", (), url=server.url))
        path = plugin_path(cluster.directory, "classes.account")
        for id in IDS:
            restore(backup, cluster.directory / id, id=id, peers=list(IDS))
        for id in IDS:
            cluster.start(id, PYTHONPATH=path, INDEXED="1" * is_indexed)
        self.client = cluster.client
        for id in IDS:
            self.client.read({"key": "0", "call": ["get_balance"]}, PATIENCE_S, at=id)
        self.accounts = raftplug.async_objects(Account, self.client, PATIENCE_S)

    def write(self) -> Any:
        return self.accounts[str(random.randrange(self.count))].set_balance(random.randrange(BALANCES))

    def read(self) -> Any:
        return self.accounts[str(random.randrange(self.count))].get_balance()

    def page(self) -> Any:
        return self.accounts.find("balance", at_least=random.randrange(BALANCES // 2), limit=50)

    async def watch_build(self, found: Figures, seconds: float = PATIENCE_S) -> bool:
        """Write until all nodes are ready, or for `seconds`.  Return whether they are."""
        status = await self.client.status_async(PATIENCE_S)
        term, end = status["term"], time.monotonic() + seconds
        while not (is_ready := all(node.get("ready") for node in status["nodes"])) and time.monotonic() < end:
            found["build_max_ms"].append(max(await latencies_ms(self.write, 1, 0.25)))
            status = await self.client.status_async(PATIENCE_S)
        found["build_elections"].append(status["term"] - term)
        return is_ready

    async def messages_per_s(self, limit: int, count: int) -> float:
        await self.accounts["0"].notify(count)
        outbox, left, began = raftplug.outbox(self.accounts), count, time.perf_counter()
        while left:
            batch = await outbox.receive_batch(limit)
            left -= await (outbox.ack_batch(batch) if limit > 1 else outbox.ack(batch[0]))
        return count / (time.perf_counter() - began)


class Table(Postgres):
    """The accounts in PostgreSQL, with the logic in SQL."""

    async def fill(self, first: int, end: int) -> None:
        for statement in (
            "create table accounts (key text primary key, balance int, email text, plan text) with (fillfactor = 70)",
            f"""insert into accounts select n, random() * {BALANCES}, 'user' || n || '@example.org', 'plan-' || n % 5
                from generate_series({first}, {end - 1}) n""",
            *(f"create index on accounts ({column}, key)" for column in ("balance", "email", "plan")),
            "vacuum analyze",
            "checkpoint",
        ):
            await self.pool.execute(statement)

    def write(self) -> Any:
        key, balance = str(random.randrange(self.carts)), random.randrange(BALANCES)
        return self.pool.execute("update accounts set balance = $2 where key = $1", key, balance)

    def read(self) -> Any:
        return self.pool.fetchval("select balance from accounts where key = $1", str(random.randrange(self.carts)))

    def page(self) -> Any:
        statement = "select key from accounts where balance >= $1 order by balance, key limit 50"
        return self.pool.fetch(statement, random.randrange(BALANCES // 2))


async def latencies_ms(call: Callable[[], Awaitable[Any]], in_flight: int, seconds: float) -> list[float]:
    times, end = list[float](), time.perf_counter() + seconds

    async def repeat() -> None:
        while (began := time.perf_counter()) < end or not times:
            await call()
            times.append(1e3 * (time.perf_counter() - began))

    await asyncio.gather(*(repeat() for _ in range(in_flight)))
    return times


async def run(name: str, system: Raftplug | Table, found: Figures, seconds: float) -> None:
    """Add one round of a system's figures to `found`."""
    began = time.perf_counter()
    count = len(await latencies_ms(system.write, 64, seconds))
    found["writes_per_s"].append(count / (time.perf_counter() - began))
    await asyncio.sleep(seconds / 10)  # What the servers still do must not slow the next figure.
    if name != "plain":
        found["read_ms"].append(median(await latencies_ms(system.read, 1, seconds / 8)))
        found["page_ms"].append(median(await latencies_ms(system.page, 1, seconds / 8)))
    elif isinstance(system, Raftplug):
        found["single_per_s"].append(await system.messages_per_s(1, 1 + int(40 * seconds)))
        found["batch_per_s"].append(await system.messages_per_s(100, 100 + int(1_500 * seconds)))


async def measure(counts: tuple[int, ...], backups: Path, rounds: int, seconds: float) -> dict[str, Figures]:
    found = defaultdict[str, Figures](lambda: Figures(list))
    systems: dict[tuple[str, int], Raftplug | Table] = {}
    async with AsyncExitStack() as stack:
        for count in counts:
            if not (backup := backups / f"accounts-{count}").exists():
                write_backup(backup, count)
            systems["plain", count] = Raftplug(stack, backup, count, is_indexed=False)
            systems["indexed", count] = indexed = Raftplug(stack, backup, count, is_indexed=True)
            await indexed.watch_build(found[f"indexed {count}"])
            if Table.is_installed():
                systems["postgres", count] = table = Table(stack, count, 32)
                await table.start()
        for _ in range(rounds):
            for name, count in random.sample([*systems], len(systems)):
                await run(name, systems[name, count], found[f"{name} {count}"], seconds)
    return found


@click.command(context_settings={"show_default": True})
@click.option("--objects", "counts", type=click.IntRange(1), multiple=True, default=[10_000, 10**6], help="Repeatable.")
@click.option("--backups", type=click.Path(file_okay=False, path_type=Path), help="Keep the accounts for the next run.")
@click.option("--rounds", type=click.IntRange(1), default=5, help="Runs of each load on each system.")
@click.option("--seconds", type=click.FloatRange(0), default=3.0, help="Duration of each run of writes.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(backups: Path | None, file: Path | None, **options: Any) -> None:
    """Measure indexes and outbox batches.  It prints the lowest, the median and the highest run."""
    with tempfile.TemporaryDirectory() as directory:
        found = asyncio.run(measure(backups=backups or Path(directory), **options))
    for name, figures in found.items():
        click.echo(f"{name}: {json.dumps({what: spread(runs) for what, runs in figures.items()})}")
    write(file, found)


if __name__ == "__main__":
    main()
