"""Measures keyed objects: memory and restart time by count, CPU against a `Replicated` dict, watchers, and elections.

    python benchmarks/classes/objects.py [--objects 1000000] [--rounds 9] --json FILE

Three groups of one node process run together: all the objects, a tenth of them, and that tenth in one dict.  They take
turns in shuffled order.  CPU time is the node's.  For the elections, the large group grows to three nodes.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import signal
import sys
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click

import raftplug
from raftplug import logged
from raftplug.testing import NodeProcesses

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import spread, write
from common.hosting import plugin_path

PATIENCE_S = 600.0
IN_FLIGHT, HOT, WATCHERS = 256, 1_000, 500


def new_items() -> dict[str, int]:
    return {f"product-{number:05}": 1 for number in range(8)}


class Cart(raftplug.Replicated):
    def __init__(self) -> None:
        self.items = new_items()

    @raftplug.replicated
    def add(self, name: str) -> int:
        self.items[name] = self.items.get(name, 0) + 1
        return self.items[name]

    @raftplug.replicated
    def add_at(self, time_s: float) -> float:
        logged.call_later(time_s - logged.monotonic(), self.add, "late")
        return logged.monotonic()

    def count(self, name: str) -> int:
        return self.items.get(name, 0)


class Carts(raftplug.Replicated):
    def __init__(self) -> None:
        self.carts: dict[str, dict[str, int]] = {}

    @raftplug.replicated
    def add(self, key: str, name: str) -> int:
        items = self.carts.get(key) or self.carts.setdefault(key, new_items())
        items[name] = items.get(name, 0) + 1
        return items[name]


@raftplug.hookimpl
def raftplug_state_machines() -> dict[str, Any]:
    return {"keyed": raftplug.keyed(Cart), "dict": Carts}


class Group:
    """One node with a given number of carts."""

    def __init__(self, stack: ExitStack, machine: str, count: int) -> None:
        self.cluster, self.machine, self.count = stack.enter_context(NodeProcesses(machine, ())), machine, count
        self._path = plugin_path(self.cluster.directory, "classes.objects")
        self.start("n1", "--bootstrap", "--peers", "n1")
        self.client = self.cluster.client
        self.carts = raftplug.objects(Cart, self.client, PATIENCE_S)
        self.call(range(count))

    def start(self, id: str, *options: str) -> None:
        self.cluster.start(id, *options, PYTHONPATH=self._path)
        self.cluster.wait_for(id)

    def call(self, numbers: Iterable[int], call: tuple[Any, ...] = ("add", "tea"), in_flight: int = IN_FLIGHT) -> None:
        pending: deque[Any] = deque()
        for key in map("customer-{:07}".format, numbers):
            request = [call[0], key, *call[1:]] if self.machine == "dict" else {"key": key, "call": [*call]}
            pending.append(self.client.propose_async(request, PATIENCE_S))
            if len(pending) >= in_flight:
                pending.popleft().result()
        for each in pending:
            each.result()

    def _stat(self) -> list[str]:
        return Path(f"/proc/{self.cluster.nodes['n1'].process.pid}/stat").read_text().rpartition(")")[2].split()

    def resident_mb(self) -> float:
        return int(self._stat()[21]) * os.sysconf("SC_PAGE_SIZE") / 1e6

    def cpu_us(self, among: int, calls: int, in_flight: int = IN_FLIGHT) -> float:
        """Return the node's CPU microseconds per call, for calls to the first `among` carts."""
        before = sum(map(int, self._stat()[11:13]))
        self.call(random.choices(range(min(among, self.count)), k=calls), in_flight=in_flight)
        return max(1, sum(map(int, self._stat()[11:13])) - before) / os.sysconf("SC_CLK_TCK") / calls * 1e6

    def restart_s(self, number: signal.Signals) -> float:
        """Write, end the node with a signal, and return the seconds from its restart to the first write."""
        self.cpu_us(self.count, random.randrange(1, min(self.count, 5_000)))
        self.cluster.nodes.pop("n1").end(number)
        began = time.monotonic()
        self.start("n1")
        with raftplug.Client(self.cluster.url) as client:
            raftplug.objects(Cart, client, PATIENCE_S)["first"].add("tea")
            return time.monotonic() - began

    async def watched_us(self, calls: int) -> float:
        with raftplug.Client(self.cluster.url) as client:
            carts = raftplug.async_objects(Cart, client, PATIENCE_S)
            watches = [raftplug.watch(carts[f"other-{number}"].count, "tea") for number in range(WATCHERS)]
            await asyncio.gather(*map(anext, watches))
            waiting = asyncio.gather(*map(anext, watches))
            await asyncio.sleep(0.5)
            found = await asyncio.to_thread(self.cpu_us, 1, calls, 1)
            await asyncio.gather(*(carts[f"other-{number}"].add("tea") for number in range(WATCHERS)))
            await waiting
            return found

    def term(self) -> int:
        return int(self.client.status(PATIENCE_S)["term"])

    def join(self, id: str) -> None:
        self.start(id, "--join")
        self.client.change_members("add", id, timeout=PATIENCE_S)
        self.client.wait_for_voter(id, PATIENCE_S)
        self.client.read({"key": "first", "call": ["count", "tea"]}, PATIENCE_S, at=id)


def measure(count: int, rounds: int) -> dict[str, list[float]]:
    found, calls = defaultdict[str, list[float]](list), min(count, 15_000)

    def compare(**sides: Callable[[], float]) -> None:
        for name in itertools.chain(*(random.sample([*sides], len(sides)) for _ in range(rounds))):
            found[name].append(sides[name]())
        click.echo(json.dumps({name: spread(found[name]) for name in sides}))

    with ExitStack() as stack:
        many, few, one = (
            Group(stack, *each) for each in [("keyed", count), ("keyed", count // 10), ("dict", count // 10)]
        )
        compare(cached=lambda: few.cpu_us(HOT, calls), cached_base=lambda: one.cpu_us(HOT, calls))
        compare(cold=lambda: few.cpu_us(count, calls), cold_base=lambda: one.cpu_us(count, calls))
        compare(
            watched=lambda: asyncio.run(few.watched_us(calls // 5)), watched_base=lambda: few.cpu_us(1, calls // 5, 1)
        )
        compare(memory=many.resident_mb, memory_base=few.resident_mb)
        compare(killed=lambda: many.restart_s(signal.SIGKILL), killed_base=lambda: few.restart_s(signal.SIGKILL))
        compare(stopped=lambda: many.restart_s(signal.SIGTERM), stopped_base=lambda: few.restart_s(signal.SIGTERM))
        term = many.term()
        for id in ("n2", "n3"):
            began = time.monotonic()
            many.join(id)
            found["join_s"].append(time.monotonic() - began)
        found["join_elections"] = [many.term() - term]
    return found


@click.command()
@click.option("--objects", default=1_000_000, help="Objects in the large group.")
@click.option("--rounds", default=9, help="Pairs of runs for each figure.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Write the figures to this file.")
def main(objects: int, rounds: int, file: Path | None) -> None:
    """Measure keyed objects."""
    found = measure(objects, rounds)
    click.echo(json.dumps({name: spread(runs) for name, runs in found.items()}))
    write(file, found)


if __name__ == "__main__":
    main()
