"""Measures a rolling code change, and disk use under churn, for keyed objects of random bytes at two data sizes.

    python benchmarks/classes/edits.py [--small 100] [--large 1000] [--rounds 5] --json FILE

For each size in MB, three nodes store the objects.  In each round every node, the leader last, is stopped and started
with code that gives each write another outcome, while one caller writes a few small objects.  Then one node deletes
its oldest object and creates another, as fast as it can, until it has replaced all of them twice.
"""

from __future__ import annotations

import json
import os
import re
import signal
import statistics
import sys
import threading
import time
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count, pairwise
from pathlib import Path
from typing import Any

import click

import raftplug
from raftplug.classes.calls import DELETE
from raftplug.testing import NodeProcesses

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import spread, write

PATIENCE_S = 600.0
OBJECT_BYTES, IN_FLIGHT, HOT = 50_000, 16, 20
WRITE_EVERY_S, MIXED_S = 0.05, 3.0
STEP = int(os.environ.get("EDITS_STEP", "1"))


class Blob(raftplug.Replicated):
    code_version = str(STEP)

    def __init__(self) -> None:
        self.data, self.total = b"", 0

    @raftplug.replicated
    def put(self, data: bytes) -> None:
        self.data = data

    @raftplug.replicated
    def add(self) -> int:
        self.total += STEP
        return self.total

    def count(self) -> int:
        return self.total


@raftplug.hookimpl
def raftplug_state_machines() -> dict[str, Any]:
    return {"blobs": raftplug.keyed(Blob)}


def created(number: int) -> dict[str, Any]:
    return {"key": f"blob-{number}", "call": ["put", os.urandom(OBJECT_BYTES)]}


class Group:
    """Nodes that store a given number of MB of objects."""

    def __init__(self, stack: ExitStack, ids: list[str], megabytes: int) -> None:
        self.cluster, self.ids, self.step = stack.enter_context(NodeProcesses("blobs", ())), ids, 1
        (info := self.cluster.directory / "edits-1.dist-info").mkdir()
        (info / "METADATA").write_text("Name: edits\nVersion: 1\n")
        (info / "entry_points.txt").write_text("[raftplug]\nedits = edits\n")
        for id in ids:
            self.start(id, "--bootstrap", "--peers", ",".join(ids))
        self.cluster.wait_for(*ids)
        self.client, self.count = self.cluster.client, megabytes * 10**6 // OBJECT_BYTES
        self.propose(map(created, range(self.count)))

    def start(self, id: str, *options: str) -> None:
        path = [str(self.cluster.directory), str(Path(__file__).parent), os.environ.get("PYTHONPATH", "")]
        self.cluster.start(id, *options, PYTHONPATH=os.pathsep.join(filter(None, path)), EDITS_STEP=str(self.step))

    def propose(self, requests: Iterable[Any]) -> None:
        pending: deque[Any] = deque()
        for request in requests:
            pending.append(self.client.propose_async(request, PATIENCE_S))
            if len(pending) >= IN_FLIGHT:
                pending.popleft().result()
        for each in pending:
            each.result()

    def read_at(self, id: str) -> None:
        with raftplug.Client(self.cluster.url) as client:
            client.read({"key": "hot-0", "call": ["count"]}, PATIENCE_S, at=id)

    @contextmanager
    def writing(self) -> Iterator[list[float]]:
        """Yield the times at which writes are acknowledged."""
        times, is_over = [time.monotonic()], threading.Event()

        def work() -> None:
            for number in count():
                self.client.propose({"key": f"hot-{number % HOT}", "call": ["add"]}, PATIENCE_S)
                times.append(time.monotonic())
                if is_over.wait(WRITE_EVERY_S):
                    return

        (thread := threading.Thread(target=work)).start()
        try:
            yield times
        finally:
            is_over.set()
            thread.join()

    def copied_bytes(self) -> int:
        return sum(
            int(each) for id in self.ids for each in re.findall(r"copied .*\((\d+) bytes\)", self.cluster.log(id))
        )

    def edit(self) -> dict[str, float]:
        """Roll out one code change."""
        self.step, leader, copied = self.step + 1, self.cluster.leader(), self.copied_bytes()
        stops, starts = [], []
        with self.writing() as times:
            for id in sorted(self.ids, key=leader.__eq__):
                began = time.monotonic()
                self.cluster.nodes.pop(id).end(signal.SIGTERM)
                stops.append(time.monotonic() - began)
                self.start(id)
                self.cluster.wait_for(id)
                self.read_at(id)
                starts.append(time.monotonic() - began - stops[-1])
                time.sleep(MIXED_S)
        return {
            "stop_s": statistics.median(stops),
            "start_s": statistics.median(starts),
            "pause_s": max(end - begin for begin, end in pairwise(times)),
            "copied_kb": (self.copied_bytes() - copied) / 1e3,
        }

    def disk_bytes(self) -> int:
        total = 0
        for each in (self.cluster.directory / self.ids[0]).rglob("*"):
            with suppress(FileNotFoundError):
                total += 512 * each.stat().st_blocks
        return total

    def churn(self) -> list[float]:
        """Return samples of the disk's use, divided by the data."""
        samples = []

        def requests() -> Iterator[Any]:
            for number in range(2 * self.count):
                yield from ({DELETE: f"blob-{number}"}, created(self.count + number))
                if number % max(1, self.count // 100) == 0:
                    samples.append(self.disk_bytes() / (self.count * OBJECT_BYTES))

        self.propose(requests())
        return samples


def measure(megabytes: int, rounds: int) -> dict[str, list[float]]:
    found = defaultdict[str, list[float]](list)
    with ExitStack() as stack:
        group = Group(stack, ["n1", "n2", "n3"], megabytes)
        for id in group.ids:
            group.read_at(id)
        for _ in range(rounds):
            for name, value in group.edit().items():
                found[name].append(value)
    with ExitStack() as stack:
        found["disk"] = Group(stack, ["n1"], megabytes).churn()
    click.echo(json.dumps({"megabytes": megabytes, **{name: spread(runs) for name, runs in found.items()}}))
    return found


@click.command()
@click.option("--small", default=100, help="MB of objects in the small group.")
@click.option("--large", default=1_000, help="MB of objects in the large group.")
@click.option("--rounds", default=5, help="Rolling edits of each group.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Write the figures to this file.")
def main(small: int, large: int, rounds: int, file: Path | None) -> None:
    """Measure rolling edits of keyed objects."""
    base = {f"{name}_base": runs for name, runs in measure(small, rounds).items()}
    write(file, {**base, **measure(large, rounds)})


if __name__ == "__main__":
    main()
