"""The cost of `Replicated`, beside the same class with bare `@replicated` methods.

    python benchmarks/replicated.py [--items N] [--runs N] [--json FILE]

Calls: CPU time per entry in a replica's applier, with 1,000 and with N nested records in the state; the classes
alternate.  Memory: the growth of a new process.  Then three node processes hold N records, while one client writes,
and each node makes a snapshot and a full garbage collection; an election would raise the term.
"""

from __future__ import annotations

import gc
import json
import logging
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click
from figures import spread, write

import raftplug
from raftplug import codec
from raftplug.constants import TRANSITION
from raftplug.testing.kits.replica import TERM, Replica
from raftplug.transport.embedded_server import EmbeddedServer

FEW, CALLS, STEP = 1_000, 5_000, 2_000
PEERS = ("n1", "n2", "n3")


def ledger(base: Any) -> Any:
    class Ledger(base):  # type: ignore[misc]
        def __init__(self) -> None:
            self.accounts: dict[str, Any] = {}

        @raftplug.replicated
        def fill(self, first: int, end: int) -> None:
            for number in range(first, end):
                self.accounts[f"a{number}"] = {"owner": f"o{number}", "balance": number, "tags": ["new"]}

        @raftplug.replicated
        def open(self, name: str, record: dict[str, Any]) -> None:
            self.accounts[name] = record

        @raftplug.replicated
        def deposit(self, name: str, amount: int) -> int:
            account = self.accounts[name]
            account["balance"] += amount
            if amount < 0:
                raise ValueError("negative amount")
            return int(account["balance"])

        def collect(self) -> float:
            began = time.monotonic()
            gc.collect()
            return time.monotonic() - began

    return Ledger


LOADS: dict[str, Callable[[int, int], list[Any]]] = {
    "update": lambda number, items: ["deposit", f"a{number * 7919 % items}", 1],
    "failed": lambda number, items: ["deposit", f"a{number * 7919 % items}", -1],
    "record": lambda number, _: ["open", f"b{number}", {"owner": "o", "balance": number, "tags": ["new"]}],
}


def filled(base: Any, items: int) -> Replica:
    replica = Replica(ledger(base))
    replica.tick(1)
    for first in range(0, items, STEP):
        replica.apply([(TRANSITION, TERM, codec.encode(["fill", first, min(items, first + STEP)]))])
    return replica


def call_us(replica: Replica, load: str, items: int, run: int) -> float:
    numbers = range(run * CALLS, (run + 1) * CALLS)
    entries = [(TRANSITION, TERM, codec.encode(LOADS[load](each, items))) for each in numbers]
    began = time.process_time()
    for at in range(0, CALLS, 50):
        replica.applier.apply(replica.applier.applied + 1, entries[at : at + 50], 1, False)
    return (time.process_time() - began) / CALLS * 1e6


def calls(items: int, runs: int) -> dict[str, list[float]]:
    found: dict[str, list[float]] = {}
    bases = {"bare": object, "tracked": raftplug.Replicated}
    sizes = {"few": FEW, "many": items}
    replicas = {(name, size): filled(base, sizes[size]) for name, base in bases.items() for size in sizes}
    for load in LOADS:
        for run in range(runs):
            for (name, size), replica in replicas.items():
                found.setdefault(f"{load}.{name}.{size}", []).append(call_us(replica, load, sizes[size], run))
    return found


def resident() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def command(*words: object) -> list[str]:
    return [sys.executable, __file__, "--as", json.dumps([*words])]


def under_load(items: int) -> dict[str, float]:
    with ExitStack() as stack:
        server = stack.enter_context(EmbeddedServer(real=True))
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        for id in PEERS:
            stack.callback(stack.enter_context(subprocess.Popen(command("node", id, server.url, directory))).kill)
        client = stack.enter_context(raftplug.Client(server.url))
        client.propose(["fill", 0, 0], 60)
        term, gaps, done = client.status()["term"], [0.0], threading.Event()
        for first in range(0, items, STEP):
            client.propose(["fill", first, min(items, first + STEP)], 60)

        def keep_writing() -> None:
            while not done.is_set():
                began = time.monotonic()
                client.propose(["deposit", "a0", 1], 60)
                gaps.append(time.monotonic() - began)

        writer = threading.Thread(target=keep_writing)
        writer.start()
        began = time.monotonic()
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda id: client.snapshot(id, 600), PEERS))
        snapshot_s = time.monotonic() - began
        collection_s = max(client.read(["collect"], 60, at=id) for id in PEERS)
        done.set()
        writer.join()
        figures = {"snapshot_s": snapshot_s, "collection_ms": 1000 * collection_s, "write_ms": 1000 * max(gaps)}
        return {**figures, "elections": client.status()["term"] - term}


def play(role: str, *arguments: Any) -> None:
    if role == "memory":
        is_tracked, items = arguments
        base = raftplug.Replicated if is_tracked else object
        filled(base, 1)  # The imports.
        before, _replica = resident(), filled(base, items)
        click.echo((resident() - before) / items)
        return
    id, url, directory = arguments
    options = {"url": url, "data_dir": Path(directory, id), "state_machine": ledger(raftplug.Replicated)()}
    raftplug.Node(id, peers=PEERS, bootstrap=True, **options).start().join()


@click.command()
@click.option("--items", default=1_000_000, show_default=True, help="Records in the large state.")
@click.option("--runs", default=9, show_default=True, help="Alternating runs of each kind of call.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Write the figures there.")
@click.option("--as", "role", hidden=True)
def main(items: int, runs: int, file: Path | None, role: str | None) -> None:
    """Measure a Replicated class beside a bare one."""
    logging.disable(logging.WARNING)
    if role is not None:
        play(*json.loads(role))
        return
    figures: dict[str, Any] = dict(under_load(items))
    for name, is_tracked in (("bare", False), ("tracked", True)):
        figures[f"bytes.{name}"] = float(subprocess.check_output(command("memory", is_tracked, items)))
    figures.update(calls(items, runs))
    for name, value in figures.items():
        click.echo(f"{name:22} {spread(value) if isinstance(value, list) else round(value, 1)}")
    write(file, figures)


if __name__ == "__main__":
    main()
