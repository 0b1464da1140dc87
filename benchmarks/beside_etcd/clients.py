"""Compares raftplug with etcd for other clients than a steady load.  Needs raftplug-kv and -primitives, etcd and aetcd.

    python benchmarks/beside_etcd/clients.py LOAD [--size N] [--rounds N] [--json FILE]

script    the time of a new Python process that imports the client, connects and gets one key.  pip installs each
          client into a new environment for this, raftplug's from this checkout
firehose  the time until one watcher has SIZE puts, which are sent in waves of 200
leases    the p99 of a writer with up to 50 puts a second, while another process renews SIZE leases of 10 s
locks     the same, with held locks and a `Value` of their group; etcd has a lease for each lock

Both clusters have three synced nodes.  They run throughout, with their leases, and are measured in turns.
So on a small host, each p99 also has some of the other system's renewals in it.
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
import venv
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import click
from raftplug_kv import AsyncKV
from raftplug_primitives import AsyncLock, AsyncValue

from raftplug import Client
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import write

from beside_etcd.watchers import KEY, PATIENCE_S, compared, connect, start_etcd, watch

ROOT = Path(__file__).resolve().parents[2]
VALUE = bytes(100)
IN_FLIGHT = 200
TTL_S = 10
RENEWAL_S = TTL_S / 3
OUR_SCRIPT = """
import sys, raftplug, raftplug_kv
with raftplug.Client(sys.argv[1]) as client:
    raftplug_kv.KV(client).get(b"key")
"""
THEIR_SCRIPT = """
import sys, asyncio, aetcd
async def get(host, port):
    async with aetcd.Client(host, int(port)) as client:
        await client.get(b"key")
asyncio.run(get(*sys.argv[1].split(":")))
"""

Turn = Callable[[], Awaitable[float]]
Role = Callable[[str, int], Coroutine[Any, Any, Turn]]
"""Prepares a client process for an address and a size, and returns what that process does in each turn."""


async def many(call: Callable[[int], Awaitable[Any]], count: int) -> list[Any]:
    results = []
    for first in range(0, count, IN_FLIGHT):
        results += await asyncio.gather(*map(call, range(first, min(count, first + IN_FLIGHT))))
    return results


async def watcher(address: str, size: int) -> Turn:
    events = aiter(await watch(connect(address)))

    async def last_arrival() -> float:
        for _ in range(size):
            await anext(events)
        return time.monotonic()

    return last_arrival


async def fast_writer(address: str, size: int) -> Turn:
    store = connect(address)

    async def beginning() -> float:
        began = time.monotonic()
        await many(lambda _: store.put(KEY, VALUE), size)
        return began

    return beginning


async def p99_s(put: Callable[[bytes], Awaitable[object]]) -> float:
    """Write for two lease renewal periods."""
    times = []
    end = time.monotonic() + 2 * RENEWAL_S
    while (began := time.monotonic()) < end:
        await put(VALUE)
        times.append(time.monotonic() - began)
        await asyncio.sleep(0.02 - times[-1])
    return statistics.quantiles(times, n=100, method="inclusive")[-1]


async def key_writer(address: str, size: int) -> Turn:
    return partial(p99_s, partial(connect(address).put, KEY))


async def value_writer(address: str, size: int) -> Turn:
    return partial(p99_s, AsyncValue(Client(address), "value").set)


async def lock_holder(address: str, size: int) -> Turn:
    client = Client(address)
    locks = [AsyncLock(client, str(number), TTL_S) for number in range(size)]
    await many(lambda number: locks[number].acquire(), size)

    async def held() -> float:
        return sum(lock.is_held() for lock in locks)

    return held


async def lease_holder(address: str, size: int) -> Turn:
    store = AsyncKV(Client(address), PATIENCE_S)
    await many(lambda _: store.grant(TTL_S), size)

    async def held() -> float:
        return float((await store.ask({"op": "status"}))["leases"])

    return held


async def etcd_lease_holder(address: str, size: int) -> Turn:
    rpc = importlib.import_module("aetcd.rpc")
    store = connect(address)
    leases = await many(lambda _: store.lease(TTL_S), size)

    async def renew() -> None:
        """Send all renewals on one stream, as etcd's own client does."""
        while True:
            began = time.monotonic()
            async for _ in store.leasestub.LeaseKeepAlive(rpc.LeaseKeepAliveRequest(ID=each.id) for each in leases):
                pass
            await asyncio.sleep(began + RENEWAL_S - time.monotonic())

    async def held() -> float:
        return 0 if renewing.done() else len((await store.leasestub.LeaseLeases(rpc.LeaseLeasesRequest())).leases)

    renewing = asyncio.create_task(renew())
    return held


def play(role: Role, address: str, size: int, pipe: Connection) -> None:
    async def turns() -> None:
        turn = await role(address, size)
        pipe.send(0)
        while await asyncio.to_thread(pipe.recv):
            pipe.send(await turn())

    asyncio.run(turns())


class Actor:
    """A client process with one role."""

    def __init__(self, stack: ExitStack, role: Role, address: str, size: int) -> None:
        self._pipe, theirs = multiprocessing.Pipe()
        process = multiprocessing.get_context("spawn").Process(target=play, args=(role, address, size, theirs))
        process.start()
        theirs.close()
        stack.callback(process.kill)
        self.result()

    def begin(self) -> Actor:
        self._pipe.send(True)
        return self

    def result(self) -> float:
        if not self._pipe.poll(PATIENCE_S):
            raise click.ClickException("a client process did not answer")
        return float(self._pipe.recv())


def python_with(stack: ExitStack, *requirements: str) -> Path:
    """Return the Python of a new environment that has only these packages, as a user would install them.

    Other packages change the startup time.  For example, redis-py imports OpenTelemetry if that is installed.
    """
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftplug-script-")))
    venv.create(directory, with_pip=True)
    python = directory / "bin" / "python"
    subprocess.run([python, "-m", "pip", "install", "--quiet", *requirements], check=True)
    return python


def script_ms(python: Path, program: str, address: str) -> float:
    began = time.monotonic()
    subprocess.run([python, "-c", program, address], check=True)
    return 1e3 * (time.monotonic() - began)


def firehose_ms(reader: Actor, writer: Actor) -> float:
    reader.begin()
    began = writer.begin().result()
    return 1e3 * (reader.result() - began)


def writer_ms(holder: Actor, writer: Actor, size: int) -> float:
    p99 = writer.begin().result()
    if holder.begin().result() != size:
        raise click.ClickException("some leases were lost, so the figure would be too good")
    return 1e3 * p99


@click.command()
@click.argument("load", type=click.Choice(["script", "firehose", "leases", "locks"]))
@click.option("--size", type=click.IntRange(1), default=5000, show_default=True, help="Puts, leases or locks.")
@click.option("--rounds", type=click.IntRange(1), default=7, show_default=True, help="Turns of each system.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(load: str, size: int, rounds: int, file: Path | None) -> None:
    """Measure one of the loads."""

    def actors(address: str, one: Role, other: Role) -> tuple[Actor, Actor]:
        return Actor(stack, one, address, size), Actor(stack, other, address, size)

    with ExitStack() as stack:
        if load == "script":  # Install before the clusters start, since the build occupies all processors.
            our_python = python_with(stack, f"{ROOT}[encryption]", str(ROOT / "plugins" / "raftplug-kv"))
            their_python = python_with(stack, "aetcd")
        url = stack.enter_context(EmbeddedServer(real=True)).url
        client = stack.enter_context(NodeProcesses("primitives" if load == "locks" else "kv", url=url)).client
        etcd, _ = start_etcd(stack)
        if load == "script":
            ours = partial(script_ms, our_python, OUR_SCRIPT, url)
            theirs = partial(script_ms, their_python, THEIR_SCRIPT, etcd)
        elif load == "firehose":
            ours = partial(firehose_ms, *actors(url, watcher, fast_writer))
            theirs = partial(firehose_ms, *actors(etcd, watcher, fast_writer))
        else:
            roles = (lock_holder, value_writer) if load == "locks" else (lease_holder, key_writer)
            ours = partial(writer_ms, *actors(url, *roles), size)
            theirs = partial(writer_ms, *actors(etcd, etcd_lease_holder, key_writer), size)
        write(file, compared(client, ours, theirs, rounds))


if __name__ == "__main__":
    main()
