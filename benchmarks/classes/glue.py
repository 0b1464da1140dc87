"""Unique names, batches within a lane, `call_many` and imports on three nodes, each beside the way without it.

    python benchmarks/classes/glue.py [--objects N]... [--json FILE]

Half of the customers are imported, and the others are opened by one `atomically` of 100 calls after another.  Each has
a unique name.  Every figure is the feature's rate divided by that of the other way, as the median of its rounds:

    import      `raftplug objects import`, without the start of its process, over those transactions
    owner       lookups of random names, over reads of random customers, one at a time
    call_many   writes to random customers, over 64 asyncio calls in flight
    lane        the messages of one lane in batches of 100, over single ones
"""

from __future__ import annotations

import asyncio
import inspect
import json
import random
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

import click

import raftplug
from raftplug import Call
from raftplug.client.objects.importing import Import

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import write
from common.hosting import three_nodes

from classes.customer import Customer

ROUNDS = 3
PATIENCE_S = 600


async def settled(result: Any) -> Any:
    """Return the result of a blocking or an asyncio call."""
    return await result if inspect.isawaitable(result) else result


async def rate(count: int, work: Callable[[], Awaitable[Any]]) -> float:
    began = time.perf_counter()
    await work()
    return count / (time.perf_counter() - began)


def values_of(number: int) -> dict[str, Any]:
    return {"cents": number, "plan": f"plan-{number % 5}", "usage": {"requests": number, "bytes": 7 * number}}


def fill(client: raftplug.Client, numbers: range) -> float:
    """Create the customers in both ways.  Return the rate of the import over that of the transactions."""
    customers = raftplug.objects(Customer, client, PATIENCE_S)
    opened, imported = numbers[: len(numbers) // 2], numbers[len(numbers) // 2 :]
    lines = [(n, json.dumps({"key": str(n), "state": values_of(n), "names": [f"name {n}"]})) for n in imported]
    began = time.perf_counter()
    for first in range(0, len(opened), 100):
        some = opened[first : first + 100]
        customers.atomically(*(Call(str(n), Customer.open, **values_of(n), name=f"name {n}") for n in some))
    between = time.perf_counter()
    done = Import(client, PATIENCE_S, print)
    done.run(lines)
    assert done.created == len(imported)
    return (between - began) / (time.perf_counter() - between)


async def owner(customers: Any, count: int) -> float:
    async def each(ask: Callable[[int], Any]) -> None:
        for number in random.choices(range(count), k=500):
            assert await settled(ask(number)) is not None

    reads = await rate(500, lambda: each(lambda n: customers[str(n)].balance()))
    return await rate(500, lambda: each(lambda n: customers.owner(f"name {n}"))) / reads


async def call_many(customers: Any, concurrent: Any, count: int) -> float:
    keys = iter(map(str, random.choices(range(count), k=5_000)))

    async def caller() -> None:
        for key in keys:
            await concurrent[key].add(1)

    async def bulk() -> None:
        calls = (Call(str(n), Customer.add, 1) for n in random.choices(range(count), k=5_000))
        assert all(type(each) is int for each in await settled(customers.call_many(*calls)))

    return await rate(5_000, bulk) / await rate(5_000, lambda: asyncio.gather(*(caller() for _ in range(64))))


async def lane(customers: Any) -> float:
    outbox = raftplug.outbox(customers)

    async def singly() -> None:
        while message := await settled(outbox.receive(0)):
            await settled(outbox.ack(message))

    async def in_batches() -> None:
        while lanes := await settled(outbox.receive_lanes(100, 0)):
            await settled(outbox.ack_batch(lanes[0]))

    await settled(customers["0"].send(100))
    single = await rate(100, singly)
    await settled(customers["0"].send(3_000))
    return await rate(3_000, in_batches) / single


async def measure(count: int) -> dict[str, float]:
    ratios = defaultdict(list)
    with ExitStack() as stack:
        client = three_nodes(stack, "classes.customer", "customers").client
        step = count // 10
        ratios["import"] = [fill(client, range(first, first + step)) for first in range(0, 10 * step, step)]
        concurrent = raftplug.async_objects(Customer, client, PATIENCE_S)
        for _ in range(ROUNDS):
            for way, customers in ("blocking", raftplug.objects(Customer, client, PATIENCE_S)), ("asyncio", concurrent):
                ratios[f"owner, {way}"].append(await owner(customers, 10 * step))
                ratios[f"call_many, {way}"].append(await call_many(customers, concurrent, 10 * step))
                ratios[f"lane, {way}"].append(await lane(customers))
    return {name: round(median(values), 2) for name, values in ratios.items()}


@click.command(help=__doc__)
@click.option("--objects", "counts", type=click.IntRange(20), multiple=True, default=(10_000, 200_000))
@click.option("--json", "file", type=click.Path(path_type=Path))
def main(counts: tuple[int, ...], file: Path | None) -> None:
    results = {}
    for count in counts:
        results[str(count)] = asyncio.run(measure(count))
        print(count, json.dumps(results[str(count)]), flush=True)
    write(file, results)


if __name__ == "__main__":
    main()
