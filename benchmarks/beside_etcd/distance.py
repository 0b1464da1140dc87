"""Compares raftplug-kv over Redis and TCP with etcd, on a network with a fixed round-trip time between hosts.

    python benchmarks/beside_etcd/distance.py [--trip-ms 20] --json FILE

A proxy on loopback delays each direction by half the round trip, and a new connection by a whole one.  Times are
medians in round trips, as measured through that proxy.  The systems alternate.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import random
import selectors
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import click
from raftplug_kv import AsyncKV

from raftplug import Client

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import spread, write

from beside_etcd.fleet import PATIENCE_S, TRANSPORTS, VALUE, Etcd, Raftplug, System
from beside_etcd.peers import etcd_commands

CLIENTS = 8
ARRIVALS = 3  # Independent requests per round trip.
Call = Callable[[], Awaitable[object]]


async def relay(trip_s: float) -> None:
    """Run the proxy process: for each port on standard input, print a new port that forwards to it."""
    loop, tasks = asyncio.get_running_loop(), list[object]()

    async def forward(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await source.read(1 << 20):
                loop.call_later(trip_s / 2, target.write, data)
        loop.call_later(trip_s / 2, target.close)

    async def accept(port: int, near_in: asyncio.StreamReader, near_out: asyncio.StreamWriter) -> None:
        tasks.append(asyncio.current_task())  # The loop holds it only weakly.
        await asyncio.sleep(trip_s)
        try:
            far_in, far_out = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            near_out.close()
        else:
            await asyncio.gather(forward(near_in, far_out), forward(far_in, near_out))

    while line := await asyncio.to_thread(sys.stdin.readline):
        server = await asyncio.start_server(partial(accept, int(line)), "127.0.0.1", 0)
        print(server.sockets[0].getsockname()[1], flush=True)


class Network:
    """The proxy, which ends with the stack."""

    def __init__(self, stack: ExitStack, trip_s: float) -> None:
        command = [sys.executable, __file__, "relay", str(trip_s)]
        self._proxy: Any = System(stack).spawn(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def far(self, address: str) -> str:
        """Return the proxy's address for an address that ends with a port."""
        host, _, port = address.rpartition(":")
        print(port, file=self._proxy.stdin, flush=True)
        return f"{host}:{int(self._proxy.stdout.readline())}"

    def round_trip_s(self) -> float:
        times = []
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = int(self.far(f":{listener.getsockname()[1]}")[1:])
            with socket.create_connection(("127.0.0.1", port)) as near, listener.accept()[0] as far:
                for _ in range(21):
                    began = time.perf_counter()
                    near.send(b"!")
                    far.send(far.recv(1))
                    near.recv(1)
                    times.append(time.perf_counter() - began)
        return statistics.median(times)


async def run(url: str, trip_s: float, count: int) -> dict[str, float]:
    stack, stores = AsyncExitStack(), list[Any]()

    async def timed(call: Call, after: float = 0.0) -> float:
        await asyncio.sleep(after * trip_s)
        began = time.perf_counter()
        await call()
        return (time.perf_counter() - began) / trip_s

    async def connect() -> None:
        if url.startswith("http:"):
            stores.append(importlib.import_module("aetcd").Client("127.0.0.1", int(url.rpartition(":")[2])))
            stack.push_async_callback(stores[-1].close)
        else:
            stores.append(AsyncKV(stack.enter_context(Client(url)), PATIENCE_S))
        await stores[-1].put(b"key", VALUE)

    async def among(calls: Sequence[Call]) -> list[float]:
        starts = (random.uniform(0, count / ARRIVALS) for _ in range(count))
        return await asyncio.gather(*(timed(random.choice(calls), start) for start in starts))

    async with stack:
        found = {"a new client's first put": [await timed(connect) for _ in range(CLIENTS)]}
        for name, arguments in ("put", (b"key", VALUE)), ("get", (b"key",)):
            calls = [partial(getattr(each, name), *arguments) for each in stores]
            found[f"{name}, one at a time"] = [await timed(calls[0]) for _ in range(1 + count // 15)]
            found[f"{name} among other requests"] = await among(calls)
            found[f"{name}, all from one client"] = await among(calls[:1])
    return {name: statistics.median(times) for name, times in found.items()}


def measure(trip_ms: float, runs: int, count: int, transports: Sequence[str]) -> dict[str, dict[str, list[float]]]:
    """The figures of each transport and of "etcd"."""
    with ExitStack() as stack:
        directory, network = Path(stack.enter_context(tempfile.TemporaryDirectory())), Network(stack, trip_ms / 1e3)
        urls = {}
        for each in transports:
            system = Raftplug(stack, directory / each, transport=each, far=network.far)
            urls[each] = system.url(system.leader())
        urls["etcd"] = network.far(Etcd(stack, etcd_commands(directory, network.far)).leader())
        trip_s = network.round_trip_s()
        rows = [{name: asyncio.run(run(url, trip_s, count)) for name, url in urls.items()} for _ in range(runs)]
    return {name: {what: spread([row[name][what] for row in rows]) for what in rows[0][name]} for name in urls}


@click.command()
@click.option("--trip-ms", default=20.0, show_default=True, help="The round trip.")
@click.option("--runs", default=3, show_default=True)
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(trip_ms: float, runs: int, file: Path | None) -> None:
    """Measure latencies on a delayed network."""
    figures = measure(trip_ms, runs, 300, list(TRANSPORTS))
    click.echo(json.dumps(figures))
    write(file, figures)


if __name__ == "__main__":
    if sys.argv[1:2] == ["relay"]:  # Unlike epoll, select does not round a delay up to milliseconds.
        asyncio.SelectorEventLoop(selectors.SelectSelector()).run_until_complete(relay(float(sys.argv[2])))
    else:
        main()
