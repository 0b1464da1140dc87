"""etcd's JSON gateway of raftplug-http beside that of etcd: the same requests, by the same client.

Three processes each, with data directories that are synced; one cluster at a time has load, from connections to all its
nodes, each with one request under way.

    python benchmarks/gateway.py --json FILE

    put      values of 1 KB, to 10,000 keys
    range    of one key
    txn      a compare, and a put of 1 KB

Besides requests a second and their median latency it tells the CPU time that all processes of a cluster need for one
request, which depends less on what else the machine does.
"""

from __future__ import annotations

import asyncio
import base64
import json
import os
import random
import tempfile
import time
import urllib.request
from collections.abc import Collection, Iterator
from contextlib import ExitStack, suppress
from itertools import cycle
from pathlib import Path
from urllib.parse import urlsplit

import click
from figures import spread, write
from peers import start_etcd

from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer

IDS = ("n1", "n2", "n3")
KEYS = 10_000
PATIENCE_S = 60
VALUE = base64.b64encode(random.Random(0).randbytes(1024)).decode()


def requests(kind: str) -> Iterator[bytes]:
    """The requests of a kind, without end."""
    generator = random.Random(1)
    while True:
        key = base64.b64encode(b"key/%05d" % generator.randrange(KEYS)).decode()
        put = {"key": key, "value": VALUE}
        path, body = {
            "put": ("put", put),
            "range": ("range", {"key": key}),
            "txn": (
                "txn",
                {
                    "compare": [{"key": key, "target": "VERSION", "result": "GREATER", "version": "0"}],
                    "success": [{"request_put": put}],
                    "failure": [{"request_put": put}],
                },
            ),
        }[kind]
        data = json.dumps(body).encode()
        yield b"POST /v3/kv/%s HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n%s" % (
            path.encode(),
            len(data),
            data,
        )


class Connection(asyncio.Protocol):
    """One connection, with one request under way."""

    def __init__(self, ready: Iterator[bytes], took: list[float]) -> None:
        self.ready, self.took, self.buffer, self.begun = ready, took, b"", 0.0
        self.transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        transport.max_size = 64 << 10  # type: ignore[attr-defined]  # asyncio's 256 KB cost more than the request.
        self.ask()

    def ask(self) -> None:
        self.begun = time.perf_counter()
        self.transport.write(next(self.ready))

    def data_received(self, data: bytes) -> None:
        self.buffer += data
        head, found, body = self.buffer.partition(b"\r\n\r\n")
        if not found:
            return
        length = int(head.lower().partition(b"content-length:")[2].split(b"\r\n")[0])
        if len(body) == length:
            assert b" 200 " in head[:20], self.buffer
            self.took.append(time.perf_counter() - self.begun)
            self.buffer = b""
            self.ask()


async def load(
    urls: list[str], kind: str, connections: int, seconds: float, pids: Collection[int] = ()
) -> tuple[float, float, float]:
    """Requests a second, the median latency in ms, and the CPU time of some processes for a request in µs."""
    loop, took = asyncio.get_running_loop(), list[float]()
    generated = requests(kind)
    prepared = cycle([next(generated) for _ in range(KEYS)])
    opened = []
    for url, _ in zip(cycle(urls), range(connections), strict=False):
        host, _, port = urlsplit(url).netloc.partition(":")
        opened.append(await loop.create_connection(lambda: Connection(prepared, took), host, int(port)))
    await asyncio.sleep(0.5)
    took.clear()
    before = processes()
    await asyncio.sleep(seconds)
    latencies, after = sorted(took), processes()
    cpu_s = sum(after[pid] - before[pid] for pid in pids)
    for transport, _ in opened:
        transport.abort()
    count = len(latencies)
    return count / seconds, latencies[count // 2] * 1000, cpu_s / count * 1e6


def processes() -> dict[int, float]:
    """The processes that this one has started, also by others: their CPU time in seconds by number."""
    parents, seconds = {}, {}
    for entry in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # It has ended.
            words = entry.read_text().rpartition(")")[2].split()
            pid = int(entry.parent.name)
            parents[pid], seconds[pid] = int(words[1]), (int(words[11]) + int(words[12])) / os.sysconf("SC_CLK_TCK")

    def is_ours(pid: int) -> bool:
        return pid == os.getpid() or (pid in parents and is_ours(parents[pid]))

    return {pid: seconds[pid] for pid in parents if pid != os.getpid() and is_ours(pid)}


def start_ours(stack: ExitStack, made: Path, scheme: str = "http") -> list[str]:
    """Start three nodes, which end with the stack.  Returns: their URLs."""
    server = stack.enter_context(EmbeddedServer(real=True))
    urls = {id: f"{scheme}://127.0.0.1:{20_000 + random.SystemRandom().randrange(20_000)}" for id in IDS}
    nodes = NodeProcesses("kv", IDS, url=server.url, directory=made, options=lambda id: ("--serve", urls[id]))
    stack.enter_context(nodes)
    return list(urls.values())


def wait_for(url: str) -> None:
    """Wait until a gateway answers."""
    end = time.monotonic() + PATIENCE_S
    while time.monotonic() < end:
        try:
            urllib.request.urlopen(f"{url}/v3/kv/range", b'{"key": "YQ=="}', timeout=5).close()
            return
        except OSError:
            time.sleep(0.1)
    raise click.ClickException(f"{url} did not answer within {PATIENCE_S} s: see the lines above")


@click.command()
@click.option("--json", "file", type=click.Path(path_type=Path), help="Write the figures there.")
@click.option("--connections", default=64, show_default=True)
@click.option("--seconds", default=5.0, show_default=True, help="Of each run.")
@click.option("--runs", default=5, show_default=True)
@click.option("--only", help="One kind of request.")
def main(file: Path | None, connections: int, seconds: float, runs: int, only: str | None) -> None:
    """Measure both gateways, in turns."""
    figures: dict[str, dict[str, list[float]]] = {}
    with ExitStack() as stack:
        made = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        clusters: dict[str, tuple[list[str], set[int]]] = {}
        for name, start in (("raftplug", start_ours), ("etcd", start_etcd)):
            before = processes().keys()
            urls = start(stack, made)
            for url in urls:
                wait_for(url)
            clusters[name] = urls, processes().keys() - before
        for kind in [only] if only else ["put", "range", "txn"]:
            found: dict[str, list[tuple[float, float, float]]] = {name: [] for name in clusters}
            for _ in range(runs):
                for name, (urls, pids) in clusters.items():
                    found[name].append(asyncio.run(load(urls, kind, connections, seconds, pids)))
            ratios = [ours[0] / theirs[0] for ours, theirs in zip(found["raftplug"], found["etcd"], strict=True)]
            figures[kind] = {
                f"{name}_{what}": spread([each[place] for each in measured])
                for place, what in enumerate(("per_s", "ms", "cpu_us"))
                for name, measured in found.items()
            }
            figures[kind]["over_etcd"] = spread(ratios)
            print(kind, json.dumps(figures[kind]), flush=True)
    write(file, {"connections": connections, "requests": figures})


if __name__ == "__main__":
    main()
