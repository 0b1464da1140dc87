"""Counts the user-space instructions per commit, by role.  Noise on the host does not affect this figure.

    python benchmarks/commits/instructions.py [--client [--kv] [--writes]] [--replicated] [--outstanding 24]
        [--json FILE]

Three node loops with data directories and one client loop take turns in one thread, over a real server.  The clock is
stopped, so no heartbeat or election is measured.  callgrind counts while a role has its turn.  Not counted: the kernel,
the server, the handoff between the threads of a `Node`, and a node's periodic work, which would be due at each commit,
since callgrind makes Python 50 times slower.

    leader      of a commit: propose, append, sync, answer
    followers   the sum of both
    client      with --client only: half of its operations are linearizable reads, unless --writes is given

With --step-us the clock advances, so the nodes' periodic work counts, after a warm-up.  Let --count cover a whole
period of seals, which is 2 s: `--step-us 1000 --count 2000`.

Needs valgrind with its headers, and gcc.
"""

from __future__ import annotations

import ctypes
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import click

from raftplug import Replicated, codec, core, replicated
from raftplug.base.constants import LEADER, LINEARIZABLE
from raftplug.base.ids import NO_CLUSTER, names_digest
from raftplug.base.settings import Settings
from raftplug.bench.member import Counter, transition_of
from raftplug.client.assembly import make_loop
from raftplug.core import Future
from raftplug.node.loop import Executors, NodeLoop
from raftplug.plugins import default
from raftplug.runtime.threads import run_here
from raftplug.storage import disk
from raftplug.storage.disk import DirectoryStorage
from raftplug.transport.embedded_server import EmbeddedServer
from raftplug.transport.redis import connections, send_queue
from raftplug.transport.redis import streams as redis_streams

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import write

IDS = ("n1", "n2", "n3")
ROLES = ("leader", "followers", "client")
INTERVALS = (
    (disk, "_CHECK_INTERVAL_S"),
    (send_queue, "SHORT_REPLY_DELAY_S"),
    (redis_streams, "SHORT_REPLY_DELAY_S"),
    (redis_streams, "TEND_S"),
    (connections, "TEND_S"),
)
WARM_UP_US = 500_000
KV_OPERATIONS = {"op": "put", "key": b"key", "value": 100 * b"v"}, {"op": "range", "key": b"key"}
SHIM = """
#include <valgrind/callgrind.h>
void on(void) { CALLGRIND_START_INSTRUMENTATION; }
void toggle(void) { CALLGRIND_TOGGLE_COLLECT; }
void dump(void) { CALLGRIND_DUMP_STATS; }
"""


class Machine(Counter):
    """A counter that can be read."""

    def query(self, request: Any) -> int:
        return self.value


class Account(Replicated):
    """The smallest replicated class."""

    total = 0

    @replicated
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    def balance(self) -> int:
        return self.total


class Trio:
    """Three node loops and a client loop, which run only when a method gives them a turn.

    Args:
        url: the server's URL.
        directory: for the data directories.
        measured: takes a role, and returns a context manager that attributes the code inside it to that role.
        kv: whether the state machine is that of raftplug-kv, not a counter.
        writes: whether the client makes no reads.
        replicated: whether the state machine is a `Replicated` class.
        step_us: the time that passes for each round of commits on the leader.
        strict_outcomes: the setting of that name.
    """

    def __init__(
        self,
        url: str,
        directory: Path,
        measured: Callable[[str], Any],
        kv: bool = False,
        writes: bool = False,
        replicated: bool = False,
        step_us: int = 0,
        strict_outcomes: int = 1,
    ) -> None:
        self._writes, self._step_us = writes, step_us
        self._operations = (
            KV_OPERATIONS if kv else (["add", 1], ["balance"]) if replicated else (transition_of(16), None)
        )
        self.now = 1_000_000
        self._measured = measured
        settings, digest = Settings(strict_outcomes=strict_outcomes), names_digest("bench", IDS)
        clusters = default()
        self.nodes: list[NodeLoop] = []
        machine = import_module("raftplug_kv.machine.machine").Machine if kv else Account if replicated else Machine
        for id in IDS:
            storage = DirectoryStorage(directory / id, id, cluster=digest, bootstrap=True)
            storage.create("bench", codec.encode(core.Configuration(IDS).plain()))
            loop = NodeLoop(
                storage=storage,
                cluster=clusters.open_cluster(url, own_id=id, cluster=digest, settings=settings),
                machines={"bench": machine()},
                settings=settings,
                executors=Executors(commit=run_here, commit_here=run_here),
                clock=lambda: self.now,
                generator=random.Random(len(self.nodes)),
                wall_ms=lambda: time.time_ns() // 1_000_000,
            )
            storage.begin()
            self.nodes.append(loop)
        self.client = make_loop(
            cluster=clusters.open_cluster(url, own_id="~bench", cluster=NO_CLUSTER, settings=settings),
            own_id="~bench",
            group="bench",
            settings=settings,
            generator=random.Random(9),
        )
        self._elect()
        self._write_first()

    def _let_time_pass(self) -> None:
        self.now += 2_000
        for node in self.nodes:
            node.turn()
            node.cluster.wait(0.0005)
        self.client.turn(self.now)
        self.client.cluster.wait(0.0005)

    def _elect(self) -> None:
        """Let time pass until one node leads and all follow it."""
        for _ in range(10_000):
            self._let_time_pass()
            drivers = [node.drivers["bench"] for node in self.nodes]
            follow = {driver.leader for driver in drivers} <= set(IDS) and self.client.knows_nodes()
            if follow and len({driver.applied for driver in drivers}) == 1 and self.now > 3_000_000:
                break
        else:
            raise SystemExit("no leader was elected")
        self.nodes.sort(key=lambda node: node.drivers["bench"].raft.role != LEADER)
        self.leader, *self.followers = self.nodes

    def _write_first(self) -> None:
        """Make the first write while the clock runs, since the leader may take a snapshot before it."""
        transition, future = codec.encode(self._operations[0]), Future()
        self.leader.propose(self.leader.drivers["bench"], transition, future, self.now + 10_000_000)
        while not future.done():
            self._let_time_pass()
        future.result()

    def _visit(self, role: str, nodes: list[NodeLoop]) -> None:
        for node in nodes:
            with self._measured(role):
                node.sleep()
                node.turn()

    def commit(self, outstanding: int) -> int:
        """Propose on the leader, and wait for the answers.  Returns the number of commits."""
        transition, futures = codec.encode(self._operations[0]), []
        self.now += self._step_us
        with self._measured("leader"):
            for _ in range(outstanding):
                futures.append(Future())
                self.leader.propose(self.leader.drivers["bench"], transition, futures[-1], self.now + 10_000_000)
            self.leader.sleep()
            self.leader.turn()
        while not futures[-1].done():
            # A follower that has all entries would sleep until its next timer, and add an empty turn to the count.
            self._visit("followers", [node for node in self.followers if _last_index(node) < _last_index(self.leader)])
            self._visit("leader", [self.leader])
        return outstanding

    def ask(self, outstanding: int) -> int:
        """Send `outstanding` operations of the client, half of them reads, and wait for the answers."""
        futures, until = [Future() for _ in range(outstanding)], self.now + 10_000_000
        transition, query = map(codec.encode, self._operations)
        with self._measured("client"):
            for number, future in enumerate(futures):
                if number % 2 and not self._writes:
                    self.client.call(self.client.read, query, future, until, LINEARIZABLE)
                else:
                    self.client.call(self.client.propose, transition, future, until, None)
            self.client.turn(self.now)
            self.client.cluster.flush()
        while not all(future.done() for future in futures):
            self._visit("leader", [self.leader])
            self._visit("followers", self.followers)
            self._visit("leader", [self.leader])
            with self._measured("client"):
                self.client.cluster.wait(0.001)
                self.client.turn(self.now)
        for future in futures:
            future.result()
        return outstanding


def _last_index(node: NodeLoop) -> int:
    return node.drivers["bench"].raft.log.last_index


def postpone_periodic_work(patch: Callable[[Any, str, Any], None]) -> None:
    """Work that is due by the real clock would count more on a slower machine."""
    for module, name in INTERVALS:
        patch(module, name, 3_600.0)
    patch(redis_streams, "RedisStreams", partial(redis_streams.RedisStreams, idle_s=3_600.0))


def counted(options: dict[str, Any]) -> None:
    """Run under callgrind: print the number of operations between the two dumps."""
    shim = ctypes.CDLL(options["shim"])
    postpone_periodic_work(setattr)

    @contextmanager
    def measured(role: str) -> Iterator[None]:
        if role == options["role"]:
            shim.toggle()
        yield
        if role == options["role"]:
            shim.toggle()

    trio = Trio(
        options["url"],
        Path(options["directory"]),
        measured,
        *(options[each] for each in ("kv", "writes", "replicated", "step_us")),
    )
    work = trio.ask if options["client"] else trio.commit
    for _ in range(1 + (WARM_UP_US // options["step_us"] if options["step_us"] else 0)):
        work(options["outstanding"])
    shim.on()
    done = 0
    for part in (20, options["count"]):  # The first part makes callgrind translate the code.
        shim.dump()
        done = sum(work(options["outstanding"]) for _ in range(max(1, part // options["outstanding"])))
    shim.dump()
    print(done, flush=True)
    os._exit(0)


def measure(directory: Path, options: dict[str, Any]) -> float:
    """The instructions of one role for one operation."""
    directory.mkdir()
    with EmbeddedServer(real=True) as server:
        given = json.dumps({**options, "url": server.url, "directory": str(directory)})
        tool = ["valgrind", "-q", "--tool=callgrind", "--instr-atstart=no", "--collect-atstart=no"]
        command = [*tool, f"--callgrind-out-file={directory}/counts", sys.executable, __file__, "--run", given]
        environment = {**os.environ, "PYTHONHASHSEED": "0"}
        ran = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    if ran.returncode:
        raise SystemExit(ran.stderr[-2000:])
    dumps = sorted(directory.glob("counts.*"), key=lambda file: int(file.suffix[1:]))
    found = re.findall(r"^(?:totals|summary): (\d+)", dumps[-1].read_text(), re.MULTILINE)
    return int(found[0]) / int(ran.stdout)


@click.command()
@click.option("--client", is_flag=True, help="Operations of a client, half of them reads, not commits on the leader.")
@click.option("--kv", is_flag=True, help="With --client: puts and gets of raftplug-kv.")
@click.option("--writes", is_flag=True, help="With --client: no reads.")
@click.option("--replicated", is_flag=True, help="Calls of a Replicated class.")
@click.option("--step-us", default=0, help="Without --client: time per round, so that heartbeats and seals count.")
@click.option("--outstanding", default=1, show_default=True, help="Operations at once.")
@click.option("--count", default=200, show_default=True, help="Operations that are counted.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Write the figures there.")
@click.option("--keep", type=click.Path(path_type=Path), help="Keep callgrind's files there.")
@click.option("--run", hidden=True)
def main(
    client: bool,
    kv: bool,
    writes: bool,
    replicated: bool,
    step_us: int,
    outstanding: int,
    count: int,
    file: Path | None,
    keep: Path | None,
    run: str | None,
) -> None:
    """Count the instructions of a commit."""
    if run is not None:
        counted(json.loads(run))
    figures = {}
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "shim.c").write_text(SHIM)
        shim = str(directory / "shim.so")
        subprocess.run(["gcc", "-shared", "-fPIC", str(directory / "shim.c"), "-o", shim], check=True)
        options = {
            "shim": shim,
            "client": client,
            "kv": kv,
            "writes": writes,
            "replicated": replicated,
            "step_us": step_us,
            "outstanding": outstanding,
            "count": count,
        }
        for role in ROLES if client else ROLES[:2]:
            figures[role] = round(measure(directory / role, {**options, "role": role}))
            click.echo(f"{role:10} {figures[role]:>12,}")
        if keep is not None:
            shutil.copytree(directory, keep, dirs_exist_ok=True)
    figures["all"] = sum(figures.values())
    click.echo(f"{'all':10} {figures['all']:>12,}")
    write(file, figures)


if __name__ == "__main__":
    main()
