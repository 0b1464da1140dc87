"""Compares raftplug-kv with etcd under production-like loads.  Needs raftplug-kv, aetcd and etcd.

    python benchmarks/beside_etcd/fleet.py LOAD [--transport redis] [--transport tcp] --json FILE

    batch      one client process with 256 puts in flight, over several snapshots
    lone       one client process, one put at a time
    fleet      32 client processes, one request at a time each, half puts and half linearizable gets
    large      200,000 keys are loaded; then 8 client processes put
    failover   the leader is killed under one writer; max_ms is the longest time without an acknowledged put

Three synced nodes each, values of 1 KB and default settings; for `failover` etcd has raftplug's timers.  Each round
runs the systems in a random order.  Server CPU time and memory include the Redis.  A figure has the lowest,
the median and the highest run.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import os
import random
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import click
import redis
from raftplug_kv import AsyncKV
from raftplug_kv.client import put

from raftplug import Client
from raftplug.errors import ClusterError
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import spread, write
from common.hosting import ask

from beside_etcd.peers import etcd_commands

VALUE = os.urandom(1024)
PATIENCE_S = 60
BATCH = 100
TRANSPORTS = {"redis": "Redis", "tcp": "TCP"}

Figures = dict[str, dict[str, list[float]]]


@dataclass(frozen=True)
class Load:
    clients: int
    keys: int
    seconds: float
    runs: int
    reads: float = 0.0
    pause_s: float = 0.3  # Before each run, for the other system's background work to end.
    kills: bool = False
    in_flight: int = 1


# Many short runs give steadier ratios.  Those of `batch` are long enough for a snapshot in each, and those of `large`
# for one in some.
LOADS = {
    "batch": Load(1, 1000, 10, 5, in_flight=256),
    "lone": Load(1, 1000, 1, 15),
    "fleet": Load(32, 1000, 1, 15, reads=0.5),
    "large": Load(8, 200_000, 25, 5, pause_s=3),
    "failover": Load(1, 100, 1, 9, pause_s=1, kills=True),
}


async def client(url: str) -> None:
    """A client process: executes each order on standard input, and prints the latencies."""
    is_etcd = url.startswith("http:")
    store: Any
    if is_etcd:
        aetcd = importlib.import_module("aetcd")
        store = aetcd.Client("127.0.0.1", int(url.rpartition(":")[2]))
        txn, operation = store.transaction, store.transactions.put
    else:
        store = AsyncKV(Client(url), PATIENCE_S)
        txn, operation = store.txn, put
    await store.put(b"warm", VALUE)
    for line in sys.stdin:
        order, times = json.loads(line), list[float]()
        for first in range(0, order.get("fill", 0), BATCH):
            await txn([], [operation(b"key/%d" % n, VALUE) for n in range(first, first + BATCH)], [])
        await asyncio.gather(*(requests(store, order, times, is_etcd) for _ in range(order.get("in_flight", 1))))
        print(json.dumps(times), flush=True)


async def requests(store: Any, order: dict[str, Any], times: list[float], is_etcd: bool) -> None:
    """Send one request at a time, and note their latencies."""
    began = time.perf_counter()
    end = began + order.get("seconds", 0)
    while began < end:
        key = b"key/%d" % random.randrange(order["keys"])
        call = store.get(key) if random.random() < order["reads"] else store.put(key, VALUE)
        if is_etcd and order["kills"]:  # raftplug's client retries by itself.
            try:
                await asyncio.wait_for(call, 0.1)
            except (TimeoutError, sys.modules["aetcd"].ClientError):
                if time.perf_counter() > end + PATIENCE_S:
                    raise
                continue
        else:
            await call
        now = time.perf_counter()
        times.append(now - began)
        began = now


class System:
    """Nodes and their client processes, which end with the stack."""

    def __init__(self, stack: ExitStack, *other_pids: int) -> None:
        self.stack, self.other_pids = stack, other_pids
        self.nodes: dict[str, subprocess.Popen[Any]] = {}
        self.clients: list[Any] = []

    def start(self, node: str) -> None:
        raise NotImplementedError

    def find_leader(self) -> str | None:
        raise NotImplementedError

    def url(self, node: str) -> str:
        raise NotImplementedError

    def spawn(self, command: list[str], **options: Any) -> subprocess.Popen[str]:
        process = self.stack.enter_context(subprocess.Popen(command, text=True, **options))
        self.stack.callback(process.kill)
        return process

    def leader(self) -> str:
        end = time.monotonic() + PATIENCE_S
        while time.monotonic() < end:
            with suppress(OSError, ClusterError):
                if leader := self.find_leader():
                    return leader
            time.sleep(0.1)
        raise click.ClickException(f"{type(self).__name__} elected no leader within {PATIENCE_S} s")

    def connect(self, count: int, node: str) -> None:
        for each in self.clients:
            each.kill()
        command = [sys.executable, __file__, "client", self.url(node)]
        self.clients = [self.spawn(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) for _ in range(count)]
        ask(self.clients, {})

    def used(self) -> tuple[float, int, int]:
        """CPU seconds, bytes written to disk and resident bytes of the servers."""
        ticks = written = pages = 0
        for pid in (*self.other_pids, *(each.pid for each in self.nodes.values())):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            ticks += int(fields[11]) + int(fields[12])
            pages += int(fields[21])
            with suppress(OSError):  # Not every kernel accounts I/O.
                written += int(Path(f"/proc/{pid}/io").read_text().split("\nwrite_bytes:")[1].split()[0])
        return ticks / os.sysconf("SC_CLK_TCK"), written, pages * os.sysconf("SC_PAGE_SIZE")

    def run(self, load: Load) -> dict[str, float]:
        before, times, after = self.used(), ask(self.clients, vars(load)), self.used()
        count = len(times)
        return {
            "per_s": count * load.clients * load.in_flight / sum(times),  # The last requests end after the run.
            "p50_ms": 1e3 * times[count // 2],
            "p99_ms": 1e3 * times[count * 99 // 100],
            "max_ms": 1e3 * times[-1],
            "server_cpu_us": 1e6 * (after[0] - before[0]) / count,
            "written_kb": (after[1] - before[1]) / count / 1e3,
            "resident_mb": after[2] / 1e6,
        }

    def fail_over(self, load: Load) -> dict[str, float]:
        leader = self.leader()
        self.connect(1, next(name for name in self.nodes if name != leader))

        def kill() -> None:
            time.sleep(load.seconds / 2)
            self.nodes[leader].kill()
            self.nodes[leader].wait()

        times = ask(self.clients, vars(load), kill)
        self.start(leader)
        return {"max_ms": 1e3 * times[-1]}


class Raftplug(System):
    def __init__(
        self,
        stack: ExitStack,
        directory: Path,
        ids: Sequence[str] = ("n1", "n2", "n3"),
        transport: str = "redis",
        far: Callable[[str], str] = str,
    ) -> None:
        if transport == "tcp":
            with ExitStack() as probes:
                free = {id: probes.enter_context(socket.create_server(("127.0.0.1", 0))) for id in ids}
                addresses = {id: f"127.0.0.1:{each.getsockname()[1]}" for id, each in free.items()}
                public = {id: far(own) for id, own in addresses.items()}
            self._url = "tcp://" + ",".join(public.values())
            urls, pids = {id: f"{self._url}?listen={own}&advertise={public[id]}" for id, own in addresses.items()}, []
        else:
            self._url = far(stack.enter_context(EmbeddedServer(real=True)).url)
            with redis.Redis.from_url(self._url) as server:
                urls, pids = dict.fromkeys(ids, self._url), [int(server.info("server")["process_id"])]
        super().__init__(stack, *pids)
        self._cluster = NodeProcesses("kv", ids, url=self._url, directory=directory, node_url=urls.__getitem__)
        self.nodes = {id: each.process for id, each in stack.enter_context(self._cluster).nodes.items()}

    def start(self, node: str) -> None:
        self.nodes[node] = self._cluster.start(node).process

    def find_leader(self) -> str | None:
        return self._cluster.leader()

    def url(self, node: str) -> str:
        return self._url


class Etcd(System):
    def __init__(self, stack: ExitStack, commands: dict[str, list[str]]) -> None:
        super().__init__(stack)
        self.commands = commands
        for node in commands:
            self.start(node)

    def start(self, node: str) -> None:
        self.nodes[node] = self.spawn(self.commands[node], stderr=subprocess.DEVNULL)

    def find_leader(self) -> str | None:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for url in self.commands:
            with direct.open(f"{url}/v3/maintenance/status", b"{}", 5) as response:
                status = json.load(response)
            if status.get("leader") == status["header"]["member_id"]:
                return url
        return None

    def url(self, node: str) -> str:
        return node


def measure(load: Load, transports: Sequence[str] = ("redis",)) -> Figures:
    """The figures of each transport and of "etcd", and their ratios as "TRANSPORT_over_etcd"."""
    timers = ["--election-timeout=500", "--heartbeat-interval=100"] if load.kills else []
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        etcd = Etcd(stack, {url: command + timers for url, command in etcd_commands(directory).items()})
        systems: dict[str, System] = {each: Raftplug(stack, directory / each, transport=each) for each in transports}
        systems["etcd"] = etcd
        for system in systems.values():
            system.connect(load.clients, system.leader())
            ask(system.clients[:1], {"fill": load.keys})
        rows: dict[str, list[dict[str, float]]] = {name: [] for name in systems}
        for _ in range(load.runs):
            for name, system in random.sample(list(systems.items()), len(systems)):
                time.sleep(load.pause_s)
                rows[name].append(system.fail_over(load) if load.kills else system.run(load))
    comparable = [what for what in rows["etcd"][0] if all(row[what] for row in rows["etcd"])]
    for each in transports:
        pairs = zip(rows[each], rows["etcd"], strict=True)
        rows[f"{each}_over_etcd"] = [{what: ours[what] / theirs[what] for what in comparable} for ours, theirs in pairs]
    return {name: {what: spread([row[what] for row in found]) for what in found[0]} for name, found in rows.items()}


@click.command()
@click.argument("name", type=click.Choice(list(LOADS)))
@click.option("--transport", type=click.Choice(list(TRANSPORTS)), multiple=True, default=["redis"], help="Repeatable.")
@click.option("--runs", type=int, help="Number of runs, instead of the load's own.")
@click.option("--seconds", type=float, help="Duration of each run, instead of the load's own.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(name: str, transport: Sequence[str], runs: int | None, seconds: float | None, file: Path | None) -> None:
    """Measure one load on raftplug and etcd."""
    load = LOADS[name]
    figures = measure(replace(load, seconds=seconds or load.seconds, runs=runs or load.runs), transport)
    click.echo(json.dumps(figures))
    write(file, figures)


if __name__ == "__main__":
    if sys.argv[1:2] == ["client"]:
        asyncio.run(client(sys.argv[2]))
    else:
        main()
