"""What a put costs one raftplug-kv node, by the number of keys.  Needs raftplug-kv.

    python benchmarks/scale.py 200000 2000000

Values have 100 bytes, and a transaction overwrites 100 random keys.  Each measurement begins and ends when a snapshot
has compacted the log, so it contains the whole cost of snapshots.
"""

from __future__ import annotations

import json
import random
import tempfile
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

import click
from fleet import BATCH, PATIENCE_S, Raftplug
from raftplug_kv import KV
from raftplug_kv.client import put

from raftplug import Client

ROUND = 50  # Transactions between two looks at the log's size.


def measure(keys: int, least_puts: int = 300_000, value_bytes: int = 100) -> dict[str, float]:
    with ExitStack() as stack:
        system = Raftplug(stack, Path(stack.enter_context(tempfile.TemporaryDirectory())), ["n1"])
        client = stack.enter_context(Client(system.url(system.leader())))
        store, value = KV(client, PATIENCE_S), random.randbytes(value_bytes)

        def write(numbers: Iterable[int]) -> None:
            store.txn([], [put(b"key/%07d" % number, value) for number in numbers], [])

        def cycle() -> int:
            """Write until the log has shrunk.  Returns: the number of puts."""
            puts = before = 0
            while (size := client.status()["nodes"][0]["sizes"]["log"]) >= before:
                for _ in range(ROUND):
                    write(random.sample(range(keys), BATCH))
                puts, before = puts + ROUND * BATCH, size
            return puts

        for first in range(0, keys, BATCH):
            write(range(first, first + BATCH))
        cycle()
        puts, before = 0, system.used()
        while puts < least_puts:
            puts += cycle()
        after = system.used()
    return {
        "puts": puts,
        "cpu_us": 1e6 * (after[0] - before[0]) / puts,
        "written": (after[1] - before[1]) / puts,
        "resident_mb": after[2] / 1e6,
    }


@click.command()
@click.argument("keys", type=click.IntRange(BATCH), nargs=-1, required=True)
def main(keys: tuple[int, ...]) -> None:
    """Measure a store of each size."""
    for count in keys:
        click.echo(json.dumps({"keys": count, **measure(count)}))


if __name__ == "__main__":
    main()
