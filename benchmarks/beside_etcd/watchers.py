"""The time from a put until the last of many watchers has it, beside etcd.  Needs raftplug-kv, etcd and aetcd.

    python benchmarks/beside_etcd/watchers.py [--watchers N] [--bytes N] [--rounds N] [--json FILE]

Each watcher is a client with its own connections; four processes for each system hold them.  Both clusters have three
synced nodes and run throughout.  They take turns of five changes, and the ratio is the median over the pairs of turns.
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
PROCESSES = 4
CHANGES = 5
PATIENCE_S = 120


async def watch(address: str) -> Any:
    if "://" in address:
        store = AsyncKV(Client(address), PATIENCE_S)
        events = store.watch(KEY)
        await store.get(KEY)  # The watch has begun once a later request is answered.
        return events
    host, port = address.split(":")
    client = importlib.import_module("aetcd").Client(host, int(port), options={"grpc.use_local_subchannel_pool": 1})
    return aiter(await client.watch(KEY))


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

    watches = [await watch(address) for _ in range(count)]
    pipe.send(time.monotonic())
    await asyncio.gather(*map(take, watches))


def run_watchers(address: str, count: int, pipe: Connection) -> None:
    asyncio.run(follow(address, count, pipe))


class Crowd:
    """The watchers of one system, and its writer."""

    def __init__(self, stack: ExitStack, address: str, put: Callable[[bytes], object], watchers: int) -> None:
        self._put = put
        self._pipes = []
        for first in range(min(PROCESSES, watchers)):
            ours, theirs = multiprocessing.Pipe()
            arguments = address, len(range(first, watchers, PROCESSES)), theirs
            process = multiprocessing.get_context("spawn").Process(target=run_watchers, args=arguments)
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


def start_etcd(stack: ExitStack, watchers: int) -> Crowd:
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
    return Crowd(stack, leader, lambda value: store.Put(rpc.PutRequest(key=KEY, value=value)), watchers)


@click.command()
@click.option("--watchers", type=click.IntRange(1), default=200, show_default=True, help="Clients of each system.")
@click.option("--bytes", "size", type=click.IntRange(1), default=100, show_default=True, help="Size of the value.")
@click.option("--rounds", type=click.IntRange(1), default=7, show_default=True, help="Turns of each system.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(watchers: int, size: int, rounds: int, file: Path | None) -> None:
    """Measure how soon one change reaches many watchers."""
    with ExitStack() as stack:
        url = stack.enter_context(EmbeddedServer(real=True)).url
        client = stack.enter_context(NodeProcesses("kv", url=url)).client
        store = KV(client, PATIENCE_S)
        store.put(KEY, b"")
        term = client.status()["term"]
        crowds = [Crowd(stack, url, lambda value: store.put(KEY, value), watchers), start_etcd(stack, watchers)]
        _, *pairs = ([crowd.turn_ms(size) for crowd in crowds] for _ in range(1 + rounds))  # The first warms up.
        figures = {
            "raftplug_ms": spread([ours for ours, _ in pairs]),
            "etcd_ms": spread([theirs for _, theirs in pairs]),
            "ratio": spread([ours / theirs for ours, theirs in pairs]),
            "elections": client.status(PATIENCE_S)["term"] - term,
        }
    for name, value in figures.items():
        click.echo(f"{name}: {value}")
    write(file, figures)


if __name__ == "__main__":
    main()
