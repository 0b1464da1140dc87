"""Compares raftplug's reads and locks with etcd's and PostgreSQL's, each on three synced nodes.

    python benchmarks/machines/reads.py [--rounds N] [--seconds S] [--json FILE]

get      a linearizable get of one of 10,000 keys with values of 100 bytes, compared with etcd
lock     acquiring and releasing a free lock, compared with etcd's Lock service; each caller has its own lock
select   a query for one of 10,000 rows of twelve columns by its primary key, compared with PostgreSQL's primary

One asyncio process makes the calls, first one at a time and then with 32 callers.  Each round runs the two systems in
a random order.  Needs raftplug-kv, -primitives, -sqlite and -grpc, etcd, PostgreSQL, asyncpg and psycopg.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from statistics import median
from typing import Any

import click
from raftplug_grpc.messages import TYPES
from raftplug_kv import AsyncKV
from raftplug_primitives import AsyncLock
from raftplug_sqlite.client import AsyncDatabase

from raftplug import Client
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from beside_etcd.clients import many
from beside_etcd.watchers import PATIENCE_S, connect, start_etcd
from classes.cart_systems import Postgres
from common.figures import write

CALLERS = 32
RECORDS = 10_000
VALUE = bytes(100)
TTL_S = 3_600  # Longer than a measurement, because nothing renews etcd's lease.
NUMBERS = [f"number{number}" for number in range(6)]
TEXTS = [f"text{number}" for number in range(5)]
COLUMNS = [*(f"{name} INTEGER" for name in NUMBERS), *(f"{name} TEXT" for name in TEXTS)]
CELLS = ["n"] * len(NUMBERS) + ["'some text ' || n"] * len(TEXTS)
CREATE = f"CREATE TABLE records (id INTEGER PRIMARY KEY, {', '.join(COLUMNS)})"
FILL = (
    f"WITH RECURSIVE ids(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM ids WHERE n + 1 < {RECORDS}) "
    f"INSERT INTO records SELECT n, {', '.join(CELLS)} FROM ids"
)
SELECT = f"SELECT id, {', '.join(NUMBERS + TEXTS)} FROM records WHERE id = "

Call = Callable[[int], Awaitable[object]]
"""Makes one call for the caller with the given number.  The result is true if the call has succeeded."""
Systems = dict[str, Call]
"""Maps "raftplug", and the name of the other system, to its call."""


async def raftplug_client(stack: AsyncExitStack, machine: str) -> Client:
    url = stack.enter_context(EmbeddedServer(real=True)).url
    cluster: NodeProcesses = await asyncio.to_thread(stack.enter_context, NodeProcesses(machine, url=url))
    return cluster.client


async def etcd_client(stack: AsyncExitStack) -> Any:
    leader, _ = start_etcd(stack.enter_context(ExitStack()))
    return await stack.enter_async_context(connect(leader))


async def gets(stack: AsyncExitStack) -> Systems:
    async def filled(store: Any) -> Call:
        await many(lambda number: store.put(b"key/%d" % number, VALUE), RECORDS)
        return lambda _: store.get(b"key/%d" % random.randrange(RECORDS))

    ours = AsyncKV(await raftplug_client(stack, "kv"), PATIENCE_S)
    return {"raftplug": await filled(ours), "etcd": await filled(await etcd_client(stack))}


async def locks(stack: AsyncExitStack) -> Systems:
    client = await raftplug_client(stack, "primitives")
    our_locks = [AsyncLock(client, f"lock-{caller}", TTL_S) for caller in range(CALLERS)]
    etcd = await etcd_client(stack)
    lease = await etcd.lease(TTL_S)
    # aetcd has no client for the Lock service.
    acquire = etcd.channel.unary_unary("/v3lockpb.Lock/Lock", response_deserializer=TYPES["LockResponse"].FromString)
    release = etcd.channel.unary_unary("/v3lockpb.Lock/Unlock")

    async def ours(caller: int) -> object:
        acquired = await our_locks[caller].acquire()
        await our_locks[caller].release()
        return acquired

    async def theirs(caller: int) -> object:
        acquired = await acquire(TYPES["LockRequest"](name=b"lock-%d" % caller, lease=lease.id).SerializeToString())
        await release(TYPES["UnlockRequest"](key=acquired.key).SerializeToString())
        return acquired.key

    return {"raftplug": ours, "etcd": theirs}


async def selects(stack: AsyncExitStack) -> Systems:
    database = AsyncDatabase(await raftplug_client(stack, "sqlite"))
    await database.execute([(CREATE, ()), (FILL, ())])
    postgres = Postgres(stack, carts=0, connections=CALLERS)
    await postgres.start()
    await postgres.pool.execute(f"{CREATE}; {FILL}; ANALYZE")
    connections = [await stack.enter_async_context(postgres.pool.acquire()) for _ in range(CALLERS)]

    async def ours(_: int) -> object:
        return (await database.query(f"{SELECT}?", [random.randrange(RECORDS)]))["rows"]

    async def theirs(caller: int) -> object:
        return await connections[caller].fetch(f"{SELECT}$1", random.randrange(RECORDS))

    return {"raftplug": ours, postgres.version: theirs}


async def calls_per_second(call: Call, callers: int, seconds: float) -> float:
    async def repeat(caller: int) -> int:
        count = 0
        while not count or time.perf_counter() < began + seconds:
            if not await call(caller):
                raise click.ClickException(f"{call.__qualname__} returned no result")
            count += 1
        return count

    began = time.perf_counter()
    counts = await asyncio.gather(*map(repeat, range(callers)))
    return sum(counts) / (time.perf_counter() - began)


async def compare(systems: Systems, callers: int, rounds: int, seconds: float) -> dict[str, list[float]]:
    """Return each system's rate in each round."""
    rates: dict[str, list[float]] = {name: [] for name in systems}
    for call in systems.values():
        await calls_per_second(call, callers, seconds)  # Warms connections, statements and caches.
    for _ in range(rounds):
        for name in random.sample(list(systems), len(systems)):
            await asyncio.sleep(seconds / 10)  # Lets the other system finish its background work.
            rates[name].append(await calls_per_second(systems[name], callers, seconds))
    return rates


async def measure(rounds: int, seconds: float) -> list[dict[str, Any]]:
    found = []
    for load, start in {"get": gets, "lock": locks, "select": selects}.items():
        async with AsyncExitStack() as stack:
            systems = await start(stack)
            for callers in (1, CALLERS):
                rates = await compare(systems, callers, rounds, seconds)
                found.append({"load": load, "callers": callers, "per_s": rates})
                medians = ", ".join(f"{name} {median(runs):,.0f}/s" for name, runs in rates.items())
                click.echo(f"{load}, {callers} at a time: {medians}")
    return found


@click.command(context_settings={"show_default": True})
@click.option("--rounds", type=click.IntRange(1), default=11, help="Runs of each load on each system.")
@click.option("--seconds", type=click.FloatRange(0), default=1.0, help="Duration of each run.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(rounds: int, seconds: float, file: Path | None) -> None:
    """Measure gets, locks and SQL point reads."""
    if not Postgres.is_installed():
        raise click.ClickException(f"this benchmark needs {Postgres.needs}: see benchmarks/README.md")
    write(file, {"rounds": rounds, "seconds": seconds, "loads": asyncio.run(measure(rounds, seconds))})


if __name__ == "__main__":
    main()
