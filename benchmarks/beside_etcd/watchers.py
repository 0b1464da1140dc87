"""Compares with etcd the time from a put until the last of many watchers sees it.  Needs raftplug-kv, etcd and aetcd.

    python benchmarks/beside_etcd/watchers.py [--watchers N] [--processes N] [--bytes N] [--rounds N] [--json FILE]

Each watcher is an asyncio task.  Forked processes hold them, and the watchers of a process share one client.  With as
many processes as watchers, they are like the workers of a web server.  Both clusters have three synced nodes and run
throughout.  They take turns of five changes, and the ratio is the median over the pairs of turns.
"""

from __future__ import annotations

import asyncio
import importlib
import multiprocessing
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import click
from raftplug_kv import KV, AsyncKV

from raftplug import Client
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import spread, write

from beside_etcd.peers import etcd_commands

KEY = b"rules"
CHANGES = 5
PATIENCE_S = 120


def connect(address: str) -> Any:
    """Return an asyncio client: raftplug's for a URL, and etcd's for HOST:PORT."""
    if "://" in address:
        return AsyncKV(Client(address), PATIENCE_S)
    host, port = address.split(":")
    return importlib.import_module("aetcd").Client(host, int(port), options={"grpc.use_local_subchannel_pool": 1})


async def watch(store: Any) -> Any:
    if not isinstance(store, AsyncKV):
        return aiter(await store.watch(KEY))
    events = store.watch(KEY)
    await store.get(KEY)  # The watch has begun once a later request is answered.
    return events


async def follow(address: str, count: int, pipe: Connection) -> None:
    """Send the time at the start, and whenever all watchers of this process have one more event."""
    missing = count

    async def take(events: Any) -> None:
        nonlocal missing
        async for _ in events:
            missing -= 1
            if not missing:
                missing = count
                pipe.send(time.monotonic())

    store = connect(address)
    watches = [await watch(store) for _ in range(count)]
    pipe.send(time.monotonic())
    await asyncio.gather(*map(take, watches))


def run_watchers(address: str, count: int, pipe: Connection) -> None:
    asyncio.run(follow(address, count, pipe))


class Crowd:
    """The watchers of one system, and its writer."""

    def __init__(
        self, stack: ExitStack, address: str, put: Callable[[bytes], object], watchers: int, processes: int
    ) -> None:
        self._put = put
        self._pipes = []
        context = multiprocessing.get_context("forkserver")  # gRPC cannot be forked once it is in use, as it is here.
        context.set_forkserver_preload(["aetcd", "raftplug_kv.client", "raftplug.testing", "redis"])
        for first in range(min(processes, watchers)):
            ours, theirs = multiprocessing.Pipe()
            arguments = address, len(range(first, watchers, processes)), theirs
            process = context.Process(target=run_watchers, args=arguments)
            process.start()
            stack.callback(process.kill)
            self._pipes.append(ours)
        self._last_arrival()

    def _last_arrival(self) -> float:
        if not all(pipe.poll(PATIENCE_S) for pipe in self._pipes):
            raise click.ClickException("a watcher did not get the change")
        return float(max(pipe.recv() for pipe in self._pipes))

    def turn_ms(self, size: int) -> float:
        times = []
        for _ in range(CHANGES):
            time.sleep(0.05)
            began = time.monotonic()
            self._put(bytes(size))
            times.append(self._last_arrival() - began)
        return 1e3 * statistics.median(times)


def start_etcd(stack: ExitStack) -> tuple[str, Callable[[bytes], object]]:
    """Start three members.  Return the leader's address, and a function that puts a value there."""
    grpc = importlib.import_module("grpc")
    rpc = importlib.import_module("aetcd.rpc")
    channels = {}
    for url, command in etcd_commands(Path(stack.enter_context(tempfile.TemporaryDirectory()))).items():
        stack.callback(stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL)).kill)
        address = url.removeprefix("http://")
        channels[address] = stack.enter_context(grpc.insecure_channel(address))

    def leads(address: str) -> bool:
        status = rpc.MaintenanceStub(channels[address]).Status(rpc.StatusRequest(), PATIENCE_S, wait_for_ready=True)
        return bool(status.leader == status.header.member_id)

    leader = next(filter(leads, channels))
    store = rpc.KVStub(channels[leader])
    return leader, lambda value: store.Put(rpc.PutRequest(key=KEY, value=value))


def compared(client: Client, ours: Callable[[], float], theirs: Callable[[], float], rounds: int) -> dict[str, Any]:
    """Alternate between two measurements in milliseconds.  Print and return the figures."""
    term = client.status(PATIENCE_S)["term"]
    _, *pairs = ((ours(), theirs()) for _ in range(1 + rounds))  # The first warms up.
    figures = {
        "raftplug_ms": spread([one for one, _ in pairs]),
        "etcd_ms": spread([other for _, other in pairs]),
        "ratio": spread([one / other for one, other in pairs]),
        "elections": client.status(PATIENCE_S)["term"] - term,
    }
    for name, value in figures.items():
        click.echo(f"{name}: {value}")
    return figures


@click.command()
@click.option("--watchers", type=click.IntRange(1), default=200, show_default=True, help="Of each system.")
@click.option("--processes", type=click.IntRange(1), default=4, show_default=True, help="Each has one client.")
@click.option("--bytes", "size", type=click.IntRange(1), default=100, show_default=True, help="Size of the value.")
@click.option("--rounds", type=click.IntRange(1), default=7, show_default=True, help="Turns of each system.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(watchers: int, processes: int, size: int, rounds: int, file: Path | None) -> None:
    """Measure how soon one change reaches many watchers."""
    with ExitStack() as stack:
        url = stack.enter_context(EmbeddedServer(real=True)).url
        client = stack.enter_context(NodeProcesses("kv", url=url)).client
        store = KV(client, PATIENCE_S)
        store.put(KEY, b"")
        ours = Crowd(stack, url, lambda value: store.put(KEY, value), watchers, processes)
        theirs = Crowd(stack, *start_etcd(stack), watchers, processes)
        write(file, compared(client, lambda: ours.turn_ms(size), lambda: theirs.turn_ms(size), rounds))


if __name__ == "__main__":
    main()
