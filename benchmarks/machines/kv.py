"""The key-value store with revisions: memory, watchers and mirrors.

python benchmarks/machines/kv.py --json FILE

memory      a node with 1,000,000 keys of 12 bytes and values of 8, on each core: bytes per key, also during a
            snapshot; seconds for the snapshot and for the digest of a restored state
watchers    10,000 watches on one node: seconds until all have seen their put, with a separate key and put for each
            watch, and with one put to a shared key
mirror      a lookup in a mirror of 1,000 keys, and in a mirror of a `Replicated` class's read, alternating with a
            redis-py GET on loopback: nanoseconds, and how many lookups take as long as one GET
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
import timeit
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click
import redis
from raftplug_kv import KV, AsyncKV, DistributedDict, Machine
from raftplug_kv.client import put

from raftplug import Client, Node, Replicated, mirror, proxy, replicated
from raftplug.bench.record import present_cores
from raftplug.testing import NodeProcesses, ThreeNodes
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import spread, write

BATCH = 128
WATCHERS = 10_000


def resident() -> int:
    """Bytes of memory that this process uses."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@contextmanager
def one_node(machine: Machine) -> Iterator[Client]:
    """A client of one node in this process."""
    with tempfile.TemporaryDirectory() as directory:
        options: dict[str, Any] = {"url": "memory://kv", "data_dir": directory, "state_machine": machine}
        with Node("n1", peers=["n1"], bootstrap=True, **options), Client("memory://kv") as client:
            client.read({"op": "status"}, timeout=30)
            yield client


def memory(keys: int) -> dict[str, Any]:
    """Fill a store, make a snapshot, and restore it."""
    machine = Machine()
    with one_node(machine) as client:
        before = resident()
        for first in range(0, keys, BATCH * 64):
            batches = range(first, min(keys, first + BATCH * 64), BATCH)
            puts = ([put(b"key/%08d" % n, b"%08d" % n) for n in range(at, min(keys, at + BATCH))] for at in batches)
            for future in [client.propose_async({"op": "txn", "success": each}, 60) for each in puts]:
                future.result()
        used = resident() - before
        highest = [used]
        is_over = threading.Event()

        def look() -> None:
            while not is_over.wait(0.01):
                highest[0] = max(highest[0], resident() - before)

        looking = threading.Thread(target=look)
        looking.start()
        began = time.perf_counter()
        client.snapshot(timeout=300)
        took = time.perf_counter() - began
        is_over.set()
        looking.join()
    restored = Machine()
    restored.load_snapshot(1, 1, machine.stream_snapshot(1, 1))
    began = time.perf_counter()
    assert restored.digest() == machine.digest()
    return {
        "bytes_a_key": round(used / keys),
        "bytes_a_key_with_snapshot": round(highest[0] / keys),
        "snapshot_s": round(took, 1),
        "first_digest_s": round(time.perf_counter() - began, 1),
    }


async def watchers(client: Client) -> dict[str, Any]:
    """Watch with many tasks of one client."""
    store = AsyncKV(client, 60)
    found = {}
    for name, keys in {
        "one_put_a_key_s": [b"w/%d" % number for number in range(WATCHERS)],
        "one_put_for_all_s": [b"w"] * WATCHERS,
    }.items():
        first = await store.revision() + 1

        async def see(key: bytes, first: int = first) -> float:
            async for _ in store.watch(key, revision=first):
                break
            return time.perf_counter()

        watching = [asyncio.create_task(see(key)) for key in keys]
        await asyncio.sleep(10)  # All wait on the node by then.
        began = time.perf_counter()
        puts = list(dict.fromkeys(keys))
        for at in range(0, len(puts), BATCH):
            await store.txn([], [put(key, b"") for key in puts[at : at + BATCH]])
        found[name] = round(max(await asyncio.gather(*watching)) - began, 2)
    return found


class Flags(Replicated):
    """Feature flags."""

    def __init__(self) -> None:
        self.flags = {str(number): {"on": True} for number in range(1000)}

    @replicated
    def switch(self, name: str, on: bool) -> None:
        self.flags[name] = {"on": on}

    def all(self) -> dict[str, dict[str, bool]]:
        return self.flags


def look_ups(runs: int) -> dict[str, Any]:
    """Look-ups in mirrors, and a GET.  A run takes the best of 20 short samples of each."""
    statements = {
        "redis_get": "server.get(b'flags/7')",
        "kv": "keys[b'flags/7']",
        "kv_absent": "keys.get(b'flags/x')",
        "dict": "items.get('7')",
        "replicated": "read.value['7']",
    }
    with EmbeddedServer(real=True) as server, one_node(Machine()) as client, ThreeNodes(Flags) as three:
        flags = DistributedDict(client, "flags/")
        flags.update(Flags().all())
        names: dict[str, Any] = {
            "server": redis.Redis.from_url(server.url),
            "keys": KV(client).mirror(b"flags/"),
            "items": flags.mirror(),
            "read": mirror(proxy(Flags, three.client).all),
        }
        names["server"].set(b"flags/7", names["keys"][b"flags/7"])
        took = defaultdict(list)
        for _ in range(runs):
            for name, statement in statements.items():
                count = 50 if name == "redis_get" else 5000
                took[name].append(1e9 * min(timeit.repeat(statement, number=count, repeat=20, globals=names)) / count)
    return {
        name: {"ns": spread(own), "per_get": spread([a / b for a, b in zip(took["redis_get"], own, strict=True)])}
        for name, own in took.items()
    }


@contextmanager
def processes(*ids: str) -> Iterator[Client]:
    """A client of nodes in processes."""
    with EmbeddedServer(real=True) as server, NodeProcesses("kv", ids, url=server.url) as cluster:
        yield cluster.client


@click.command()
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
@click.option("--only", type=click.Choice(["memory", "watchers", "mirror"]), help="Measure only this.")
@click.option("--keys", default=1_000_000, show_default=True, help="For the memory.")
@click.option("--runs", default=5, show_default=True, help="Runs of each kind of look-up.")
@click.option("--memory", "is_child", is_flag=True, hidden=True)
def main(file: Path | None, only: str | None, keys: int, runs: int, is_child: bool) -> None:
    """Measure the store with revisions."""
    if is_child:
        click.echo(json.dumps(memory(keys)))
        return
    figures: dict[str, Any] = {}
    if only in (None, "memory"):
        for core in present_cores():
            command, environment = (
                [sys.executable, __file__, "--memory", f"--keys={keys}"],
                {**os.environ, "RAFTPLUG_CORE": core},
            )
            done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True)
            figures.setdefault("memory", {})[core] = json.loads(done.stdout)
    if only in (None, "watchers"):
        with processes("n1") as client:
            figures["watchers"] = asyncio.run(watchers(client))
    if only in (None, "mirror"):
        figures["mirror"] = look_ups(runs)
    click.echo(json.dumps(figures))
    write(file, figures)


if __name__ == "__main__":
    main()
