"""Compares raftplug's keyed objects with PostgreSQL, each on three synced nodes.

    python benchmarks/classes/per_key.py [--load LOAD]... [--system SYSTEM]... [--busy N] [--json FILE]

A call adds one of eight items to a cart, and returns its count.  One asyncio process calls, except in `fleet`.

    lone      one call at a time, among 1,000 carts
    hot       64 in flight, all to one cart
    spread    64 in flight, among 50,000 carts, which fit raftplug's default cache
    retried   as spread, each with an idempotency key
    read      as spread, linearizable reads
    fleet     16 processes with one blocking call at a time each, among 50,000 carts
    large     64 in flight, among 500,000 carts, of which that cache holds about an eighth

`transaction` and `statement` are PostgreSQL with the logic in Python and in SQL.  A peer that is not installed is
skipped.  `not_strict` is raftplug with `strict_outcomes` off, and runs only if you name it.  Each round runs the
systems in a random order.  It prints medians; the JSON has every run.

    cpu_us               of a call, in the callers and all servers; caller_cpu_us is the callers' part
    entries_per_commit   how many log entries a raftplug node writes with one sync, those of logged time included
"""

from __future__ import annotations

import asyncio
import json
import random
import subprocess
import sys
import time
import uuid
from collections import defaultdict
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from typing import Any

import click

from raftplug.runtime.launcher import Launcher, Stop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import write
from common.hosting import ask, cpu_s

from classes.cart_systems import ITEMS, SYSTEMS, System

CARTS = 50_000
COMPARED = ["raftplug", "transaction", "statement"]
AUTOGROUP = Path("/proc/sys/kernel/sched_autogroup_enabled")
COLUMNS = ("per_s", "p50_ms", "p99_ms", "cpu_us", "caller_cpu_us", "entries_per_commit")

Figures = dict[str, dict[str, list[float]]]


@dataclass(frozen=True)
class Load:
    in_flight: int
    carts: int = sys.maxsize  # At most.
    reads: bool = False
    is_idempotent: bool = False
    is_fleet: bool = False
    scale: int = 1  # Multiplies the option --carts.


LOADS = {
    "lone": Load(1, 1_000),
    "hot": Load(64, 1),
    "spread": Load(64),
    "retried": Load(64, is_idempotent=True),
    "read": Load(64, reads=True),
    "fleet": Load(16, is_fleet=True),
    "large": Load(64, scale=10),
}


def client(system: str, url: str) -> None:
    """A process of the fleet: executes each order on standard input, and prints the latencies."""
    add = SYSTEMS[system].blocking(url)
    for line in sys.stdin:
        order, times = json.loads(line), list[float]()
        end = time.perf_counter() + order["seconds"]
        while (began := time.perf_counter()) < end or not times:
            if add(str(random.randrange(order["carts"])), random.choice(ITEMS)) < 1:
                raise click.ClickException(f"{system} added no item")
            times.append(time.perf_counter() - began)
        print(json.dumps(times), flush=True)


async def calls(system: System, load: Load, end: float, times: list[float]) -> None:
    """Make one call at a time, and note their latencies."""
    while (began := time.perf_counter()) < end or not times:
        key, name = str(random.randrange(load.carts)), random.choice(ITEMS)
        if load.reads:
            await system.count(key, name)
        elif await system.add(key, name, str(uuid.uuid4()) if load.is_idempotent else None) < 1:
            raise click.ClickException(f"{type(system).__name__} added no item")
        times.append(time.perf_counter() - began)


async def run(system: System, load: Load, fleet: list[Any], seconds: float) -> dict[str, float]:
    def callers_s() -> float:
        return cpu_s([each.pid for each in fleet]) if fleet else time.process_time()

    before, times = await asyncio.to_thread(system.written), list[float]()
    servers, callers, began = cpu_s(system.pids), callers_s(), time.perf_counter()
    if fleet:
        times = await asyncio.to_thread(ask, fleet, {"seconds": seconds, "carts": load.carts})
    else:
        await asyncio.gather(*(calls(system, load, began + seconds, times) for _ in range(load.in_flight)))
    took, callers, count = time.perf_counter() - began, callers_s() - callers, len(times)
    await asyncio.sleep(seconds / 10)  # What the servers still do is their cost, and must not slow the next system.
    servers, after = cpu_s(system.pids) - servers, await asyncio.to_thread(system.written)
    times.sort()
    found = {
        "per_s": count / took,
        "p50_ms": 1e3 * times[count // 2],
        "p99_ms": 1e3 * times[count * 99 // 100],
        "cpu_us": 1e6 * (servers + callers) / count,
        "caller_cpu_us": 1e6 * callers / count,
    }
    if after[1] > before[1] > 0 and not load.reads:
        found["entries_per_commit"] = (after[0] - before[0]) / (after[1] - before[1])
    return found


async def compare(systems: dict[str, System], load: Load, rounds: int, seconds: float, busy: int) -> Figures:
    """The runs of each system, and raftplug's over each peer's of the same round as "over_PEER"."""
    found: Figures = {name: defaultdict(list) for name in systems}
    with ExitStack() as stack:
        fleets = defaultdict[str, list[Any]](list)
        for name, system in systems.items():
            for _ in range(load.in_flight if load.is_fleet else 0):
                command = [sys.executable, __file__, "client", name, system.url]
                process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
                stack.callback(stack.enter_context(process).kill)
                fleets[name].append(process)
            await run(system, load, fleets[name], seconds / 3)  # Warms connections, statements and caches.
        spinners = stack.enter_context(closing(Launcher(Stop.KILL)))
        for _ in range(busy):
            spinners.spawn([sys.executable, "-S", "-c", "while True: pass"])
        for _ in range(rounds):
            for name in random.sample(list(systems), len(systems)):
                for what, value in (await run(systems[name], load, fleets[name], seconds)).items():
                    found[name][what].append(value)
    for peer in (name for name in systems if name != "raftplug" and "raftplug" in systems):
        found[f"over_{peer}"] = {
            what: [ours / theirs for ours, theirs in zip(found["raftplug"][what], runs, strict=True)]
            for what, runs in found[peer].items()
        }
    return found


def show(load: str, found: Figures) -> None:
    click.echo(f"{load:18}" + "".join(f"{what:>{len(what) + 5}}" for what in COLUMNS))
    for name, runs in found.items():
        medians = {what: median(runs[what]) for what in COLUMNS if what in runs}
        cells = (f"{value:{len(what) + 5},.{2 if value < 100 else 0}f}" for what, value in medians.items())
        click.echo(f"  {name:16}{''.join(cells)}")


async def measure(
    names: Sequence[str], loads: Sequence[str], rounds: int, seconds: float, busy: int, carts: int, connections: int
) -> dict[str, Any]:
    found, carts = {}, min(carts, max(LOADS[each].carts for each in loads))
    async with AsyncExitStack() as stack:
        systems = {name: SYSTEMS[name](stack, carts, connections) for name in names}
        for system in systems.values():
            await system.start()
        for name in sorted(loads, key=lambda name: LOADS[name].scale):  # The systems only grow.
            present = carts * LOADS[name].scale
            for system in systems.values():
                await system.grow(present)
            load = replace(LOADS[name], carts=min(present, LOADS[name].carts))
            found[name] = await compare(systems, load, rounds, seconds, busy)
            show(name, found[name])
    versions = {name: system.version for name, system in systems.items()}
    return {"versions": versions, "rounds": rounds, "seconds": seconds, "busy": busy, "loads": found}


@click.command(context_settings={"show_default": True})
@click.option("--load", "loads", type=click.Choice([*LOADS]), multiple=True, default=[*LOADS], help="Repeatable.")
@click.option("--system", "names", type=click.Choice([*SYSTEMS]), multiple=True, default=COMPARED, help="Repeatable.")
@click.option("--rounds", type=click.IntRange(1), default=5, help="Runs of each load on each system.")
@click.option("--seconds", type=click.FloatRange(0), default=3.0, help="Duration of each run.")
@click.option("--busy", type=click.IntRange(0), default=0, help="Processes that spin during the runs.")
@click.option(
    "--carts", type=click.IntRange(1), default=CARTS, help="Carts in each system; `large` has ten times as many."
)
@click.option("--connections", type=click.IntRange(1), default=32, help="Size of asyncpg's pool.")
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
def main(names: Sequence[str], file: Path | None, **options: Any) -> None:
    """Measure carts on raftplug and PostgreSQL."""
    installed = [name for name in names if SYSTEMS[name].is_installed()]
    for name in names:
        if name not in installed:
            click.echo(f"skipped: {name} needs {SYSTEMS[name].needs}; see benchmarks/README.md", err=True)
    if options["busy"] and AUTOGROUP.exists() and int(AUTOGROUP.read_text()):
        click.echo("warning: the scheduler's autogroups may favor PostgreSQL; see benchmarks/README.md", err=True)
    write(file, asyncio.run(measure(installed, **options)))


if __name__ == "__main__":
    if sys.argv[1:2] == ["client"]:
        client(*sys.argv[2:])
    else:
        main()
