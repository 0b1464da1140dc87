"""How long one large write holds a small one: three node processes, and a thread that writes every 10 ms.

python benchmarks/holds.py [--items 200000] [--runs 3] [--json FILE]
"""

from __future__ import annotations

import json
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import click
from figures import write
from raftplug_kv import KV, DistributedDict
from raftplug_primitives import Counter, Map, Queue

from raftplug.testing import NodeProcesses

NODES = ("n1", "n2", "n3")


def longest_ms(small: Callable[[], object], large: Callable[[], object]) -> float:
    """The duration of the slowest small write during a large one."""
    times: list[float] = []
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(large)
        while not (times and running.done()):
            began = time.perf_counter()
            small()
            times.append(time.perf_counter() - began)
            time.sleep(0.01)
        running.result()
    return 1e3 * max(times)


@click.command()
@click.option("--items", default=200_000, show_default=True)
@click.option("--runs", default=3, show_default=True)
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(items: int, runs: int, file: Path | None) -> None:
    """Measure the large writes of primitives and kv."""
    found = defaultdict(list)
    numbers: dict[Any, int] = dict.fromkeys(range(items), 1)
    with NodeProcesses("primitives", NODES) as cluster:
        small = Counter(cluster.client, "small").add
        small()
        for run in range(runs):
            for name in ("map", "map_again"):
                found[name].append(longest_ms(small, partial(Map(cluster.client, f"{run}").update, numbers)))
            found["queue"].append(longest_ms(small, partial(Queue(cluster.client, f"{run}").put_all, numbers)))
    with NodeProcesses("kv", NODES) as cluster:
        put = partial(KV(cluster.client).put, b"small", b"")
        put()
        for run in range(runs):
            for name, count in (("dict", items), ("dict_atomic", items // 4)):
                update = DistributedDict(cluster.client, f"{name}/{run}/").update
                found[name].append(longest_ms(put, partial(update, dict.fromkeys(map(str, range(count)), 1))))
    click.echo(json.dumps(found))
    write(file, found)


if __name__ == "__main__":
    main()
