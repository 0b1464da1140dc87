"""Snapshots that are much larger than a node's allowed memory growth, with real processes and a real server."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftplug import Client
from raftplug.storage.disk import DirectoryStorage
from raftplug.testing import NodeProcesses
from raftplug.transport.embedded_server import EmbeddedServer
from support.processes import installed, server
from support.waiting import wait_until

__all__ = ["server"]

MEGABYTES = int(os.environ.get("RAFTPLUG_TEST_SNAPSHOT_MB", "200"))
PATIENCE_S = 60 + MEGABYTES / 2
GROWTH_MB = 64
NODES = ("n1", "n2", "n3")

# The state is only a seed, a size and a few counters, so any memory growth comes from snapshot handling.  The machine
# streams a snapshot of the requested size, and `load_snapshot` verifies its content.
MACHINE = """
import hashlib, os
from raftplug import StateMachine, hookimpl

PART = 100_000

def part(seed, number):
    return hashlib.blake2b(b"%d %d" % (seed, number), digest_size=50).digest() * (PART // 50)

class Large(StateMachine):
    def __init__(self):
        self.seed = self.megabytes = self.count = 0

    def apply_transition(self, transition):
        self.count += 1
        if "megabytes" in transition:
            self.seed, self.megabytes = transition["seed"], transition["megabytes"]
        return self.count

    def query(self, request):
        return [self.seed, self.megabytes, self.count]

    def stream_snapshot(self, index, term):
        seed, megabytes, count = self.seed, self.megabytes, self.count
        yield_head = b"%d %d %d\\n" % (seed, megabytes, count)
        def parts():
            yield yield_head
            for number in range(megabytes * 1_000_000 // PART):
                yield part(seed, number)
        return parts()

    def load_snapshot(self, index, term, pieces):
        buffer = bytearray(next(pieces))
        while b"\\n" not in buffer:
            buffer += next(pieces)
        head, _, rest = bytes(buffer).partition(b"\\n")
        seed, megabytes, count = map(int, head.split())
        buffer, number = bytearray(rest), 0
        for piece in pieces:
            buffer += piece
            while len(buffer) >= PART:
                if buffer[:PART] != part(seed, number):
                    raise ValueError(f"part {number} is another")
                del buffer[:PART]
                number += 1
        if buffer or number != megabytes * 1_000_000 // PART:
            raise ValueError(f"{number} parts and {len(buffer)} bytes")
        self.seed, self.megabytes, self.count = seed, megabytes, count

@hookimpl
def raftplug_state_machines():
    return {"large": Large}
"""


class Large:
    """Node processes that run MACHINE."""

    def __init__(self, server: EmbeddedServer, directory: Path) -> None:
        self.path = installed(directory, "large", MACHINE)
        self.server = server
        self.directory = directory
        self.processes = NodeProcesses("large", (), url=server.url, directory=directory, group="g")
        self.nodes = self.processes.nodes
        self.client = Client(server.url, group="g")
        self.written = 0
        self.longest_s = 0.0
        self.errors: list[BaseException] = []
        self._writing = False

    def start(self, *names: str, bootstrap: bool = False) -> None:
        options = ["--peers", ",".join(NODES), "--bootstrap"] if bootstrap else []
        # Take snapshots only on request.  The long election timeout prevents a leader change on a busy host, since the
        # next leader would not need to send a snapshot.
        more = {"SNAPSHOT_ENTRIES": "0", "KEEP_ENTRIES": "0", "ELECTION_TIMEOUT_MS": "2000"}
        environment = {f"RAFTPLUG_{key}": value for key, value in more.items()}
        for name in names:
            self.processes.start(name, *options, PYTHONPATH=self.path, **environment)
        self.processes.wait_for(*names)

    def row(self, name: str) -> dict[str, Any]:
        rows = {row["id"]: row for row in self.client.status()["nodes"]}
        return dict(rows.get(name, {"applied": None, "problems": []}))

    def fetched(self, name: str) -> int | None:
        """How many snapshot pieces the node has downloaded, or None if it is not downloading."""
        for problem in self.row(name)["problems"]:
            if problem.startswith("downloading the snapshot"):
                return int(problem.split(": ")[1].split(" ")[0])
        return None

    def term(self) -> int:
        return int(self.client.status()["term"])

    def begin_writing(self) -> None:
        """Write continuously in a thread, until `end_writing`."""
        self._writing = True
        self._thread = threading.Thread(target=self._write)
        self._thread.start()

    def _write(self) -> None:
        while self._writing:
            began = time.monotonic()
            try:
                self.client.propose({"add": 1}, timeout=30)
            except BaseException as error:
                self.errors.append(error)
                return
            self.written += 1
            self.longest_s = max(self.longest_s, time.monotonic() - began)

    def end_writing(self) -> None:
        self._writing = False
        self._thread.join()
        assert not self.errors, self.errors

    def memory_mb(self, name: str, key: str) -> float:
        """A node's VmRSS (current) or VmHWM (peak since `forget_peak`), in MB."""
        status = Path(f"/proc/{self.nodes[name].process.pid}/status").read_text()
        return int(next(line for line in status.splitlines() if line.startswith(key + ":")).split()[1]) / 1000

    def forget_peak(self, name: str) -> None:
        Path(f"/proc/{self.nodes[name].process.pid}/clear_refs").write_text("5")

    def end(self) -> None:
        self._writing = False
        self.client.close()
        for node in self.nodes.values():
            node.end()


wait_for = partial(wait_until, timeout=PATIENCE_S)


@pytest.fixture
def large(server: EmbeddedServer, tmp_path: Path) -> Iterator[Large]:
    large = Large(server, tmp_path)
    try:
        yield large
    finally:
        large.end()


def one_behind(large: Large) -> tuple[str, str]:
    """Start the cluster, and return the leader and a stopped follower that will need a large snapshot."""
    large.start(*NODES, bootstrap=True)
    large.client.propose({"add": 1})
    leader = str(large.client.status()["leader"])
    behind = next(name for name in NODES if name != leader)
    assert large.nodes.pop(behind).end(signal.SIGTERM) == 0
    large.client.propose({"seed": 7, "megabytes": MEGABYTES})
    return leader, behind


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.slow
def test_large_snapshot_is_created_and_installed_in_bounded_memory_while_writes_continue(large: Large) -> None:
    leader, behind = one_behind(large)
    term = large.term()
    for name in large.nodes:
        large.forget_peak(name)
    before = {name: large.memory_mb(name, "VmRSS") for name in large.nodes}
    large.begin_writing()
    began = time.monotonic()
    assert large.client.snapshot(leader, timeout=PATIENCE_S)["bytes"] > MEGABYTES * 1_000_000
    made_in = time.monotonic() - began
    large.start(behind)
    before[behind] = min(before.values())  # The baseline is a node that downloads nothing.
    began = time.monotonic()
    wait_for(lambda: large.fetched(behind), "a snapshot is fetched")
    written = large.written
    target = large.row(leader)["applied"]
    wait_for(lambda: (large.row(behind)["applied"] or 0) >= target, "it is installed")
    took = time.monotonic() - began
    large.end_writing()
    growth = {name: large.memory_mb(name, "VmHWM") - before[name] for name in NODES}
    each = ", ".join(f"{name} {mb:.0f}" for name, mb in growth.items())
    print(
        f"{MEGABYTES} MB: made in {made_in:.1f} s, installed in {took:.1f} s; memory grew at most by MB: {each}; "
        f"{large.written} writes meanwhile, the longest {1000 * large.longest_s:.0f} ms"
    )
    assert large.written > written, "writes went on"
    assert large.term() == term, "it cost no election"
    assert max(growth.values()) <= GROWTH_MB, growth
    assert large.client.read(None)[:2] == [7, MEGABYTES]


@pytest.mark.slow
def test_snapshot_download_resumes_where_it_stopped_after_the_follower_is_killed(large: Large) -> None:
    leader, behind = one_behind(large)
    large.client.snapshot(leader, timeout=PATIENCE_S)
    large.start(behind)
    pieces = MEGABYTES * 1_000_000 // (64 << 10)
    wait_for(lambda: (large.fetched(behind) or 0) > pieces // 4, "some are fetched")
    large.nodes.pop(behind).end()
    with contextlib.closing(DirectoryStorage(large.directory / behind, behind)) as storage:
        stored = storage.load("g")
    assert stored is not None and stored.incoming is not None
    assert stored.incoming.have > pieces // 5  # All but the few whose write was in progress.
    large.start(behind)
    assert wait_for(lambda: large.fetched(behind), "the fetch goes on") >= stored.incoming.have
    target = large.row(leader)["applied"]
    wait_for(lambda: (large.row(behind)["applied"] or 0) >= target, "it is installed")
