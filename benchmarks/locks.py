"""Locks: how many commits they take, how long, and how soon the next client has one.

Three nodes in this process, over an embedded Valkey, with data directories.

    python benchmarks/locks.py --json FILE

    lock_commits         transitions of acquire and release, while the lock is free
    lock_over_commit     their time over that of a commit alone
    ms                   both times, and those of other locks, in turns: redis-py's on the same Valkey, which has no
                         disk and no second machine; etcd's and kazoo's, if --etcd and --zookeeper name their servers
    handover_commits     transitions of a release, until the next of 1,000 that wait has the lock
    handover_ms          the time of that
    renewals             transitions in one TTL that renew 10,000 locks of one client
    replaced_s           from the death of a process that holds a lock for a TTL of 2 s, until the next one has it
"""

from __future__ import annotations

import asyncio
import base64
import http.client
import importlib
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import click
import redis
from figures import spread, write
from raftplug_primitives import AsyncLock, Lock, Primitives

from raftplug import ApplyContext, Client, Node
from raftplug.transport.embedded_server import EmbeddedServer

IDS = ("n1", "n2", "n3")
RUNS = 7
PAIRS = 100
WAITING = 1_000
HELD = 10_000
HELD_TTL_S = 10
KILLED_TTL_S = 2
HOLDER = f"""
import sys, time
from raftplug import Client
from raftplug_primitives import Lock
client = Client(sys.argv[1])
Lock(client, "killed", ttl={KILLED_TTL_S}).acquire()
print("held", flush=True)
time.sleep(60)
"""


class Counted(Primitives):
    """Counts its transitions by their names."""

    def __init__(self) -> None:
        super().__init__()
        self.applied: Counter[str] = Counter()

    def apply_at(self, transition: Any, at: ApplyContext) -> Any:
        self.applied[transition["op"]] += 1
        return super().apply_at(transition, at)


@contextmanager
def three_nodes(url: str) -> Iterator[tuple[Counter[str], Client]]:
    """The leader's transitions, and a client."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        machines = {id: Counted() for id in IDS}
        for id in IDS:
            options: dict[str, Any] = {"state_machine": machines[id], "data_dir": directory / id}
            stack.enter_context(Node(id, peers=IDS, url=url, bootstrap=True, **options))
        client = stack.enter_context(Client(url))
        client.propose({"op": "renew", "tickets": []}, timeout=30)
        yield machines[client.status()["leader"]].applied, client


def timed_ms(function: Callable[[], object]) -> float:
    began = time.perf_counter()
    function()
    return 1_000 * (time.perf_counter() - began)


def free_lock(applied: Counter[str], client: Client, others: dict[str, Callable[[], object]]) -> dict[str, Any]:
    """A commit, acquire and release, and other locks, in turns."""
    lock = Lock(client, "free", ttl=600)
    calls = {
        "commit": lambda: client.propose({"op": "renew", "tickets": []}),
        "lock": lambda: (lock.acquire(), lock.release()),
        **others,
    }
    before = applied.total()
    runs: dict[str, list[float]] = {name: [] for name in calls}
    for _ in range(RUNS):
        turns = [[timed_ms(call) for call in calls.values()] for _ in range(PAIRS)]
        for name, times in zip(calls, zip(*turns, strict=True), strict=True):
            runs[name].append(statistics.median(times))
    return {
        "lock_commits": (applied.total() - before) / (RUNS * PAIRS) - 1,
        "lock_over_commit": spread([both / one for both, one in zip(runs["lock"], runs["commit"], strict=True)]),
        "ms": {name: spread(times) for name, times in runs.items()},
    }


async def handover(applied: Counter[str], client: Client) -> dict[str, Any]:
    """Let the first hundred of many waiting clients have a lock, one after the other."""
    locks = [AsyncLock(client, "line", ttl=600) for _ in range(WAITING + 1)]
    await locks[0].acquire()
    waiting = [asyncio.create_task(lock.acquire()) for lock in locks[1:]]
    while len(await locks[0].contenders()) <= WAITING:
        await asyncio.sleep(0.1)
    commits, times = [], []
    for lock, following in zip(locks[:100], waiting, strict=False):
        before, began = applied.total(), time.perf_counter()
        await lock.release()
        await following
        times.append(1_000 * (time.perf_counter() - began))
        commits.append(applied.total() - before)
    for task in waiting:
        task.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)
    return {"handover_commits": [min(commits), max(commits)], "handover_ms": spread(times)}


async def renewals(applied: Counter[str], client: Client) -> int:
    """Hold many locks, and count the transitions that renew them."""
    locks = [AsyncLock(client, f"held {number}", ttl=HELD_TTL_S) for number in range(HELD)]
    for first in range(0, HELD, 200):
        await asyncio.gather(*(lock.acquire() for lock in locks[first : first + 200]))
    await asyncio.sleep(HELD_TTL_S)
    before = applied["renew"]
    await asyncio.sleep(HELD_TTL_S)
    assert all(lock.is_held() for lock in locks)
    return applied["renew"] - before


def replaced_s(url: str, client: Client) -> Iterator[float]:
    """Kill a process that holds a lock, while another one waits."""
    for _ in range(RUNS):
        with subprocess.Popen([sys.executable, "-c", HOLDER, url], stdout=subprocess.PIPE) as holder:
            assert holder.stdout is not None and holder.stdout.readline()
            holder.kill()
            following = Lock(client, "killed")
            yield timed_ms(following.acquire) / 1_000
            following.release()


# -- other locks: each is acquired and released by one call -----------------------------------------------------------


def redis_lock(url: str) -> Callable[[], object]:
    lock = redis.Redis.from_url(url).lock("free", timeout=600)
    return lambda: (lock.acquire(), lock.release())


def etcd_lock(place: str) -> Callable[[], object]:
    """Through etcd's JSON gateway, on one connection."""
    connection = http.client.HTTPConnection(place)

    def ask(path: str, **fields: object) -> Any:
        connection.request("POST", f"/v3/{path}", json.dumps(fields))
        return json.loads(connection.getresponse().read())

    lease, name = ask("lease/grant", TTL=600)["ID"], base64.b64encode(b"free").decode()
    return lambda: ask("lock/unlock", key=ask("lock/lock", name=name, lease=lease)["key"])


def zookeeper_lock(place: str) -> Callable[[], object]:
    client = importlib.import_module("kazoo.client").KazooClient(place)
    client.start()
    lock = client.Lock("/free")
    return lambda: (lock.acquire(), lock.release())


@click.command()
@click.option("--json", "file", type=click.Path(dir_okay=False, path_type=Path), help="Write the figures.")
@click.option("--etcd", metavar="HOST:PORT", help="Measure etcd's lock, too.")
@click.option("--zookeeper", metavar="HOST:PORT", help="Measure kazoo's lock, too.")
def main(file: Path | None, etcd: str | None, zookeeper: str | None) -> None:
    """Measure locks."""
    with EmbeddedServer(real=True) as server, three_nodes(server.url) as (applied, client):
        others = {"redis": redis_lock(server.url)}
        if etcd is not None:
            others["etcd"] = etcd_lock(etcd)
        if zookeeper is not None:
            others["zookeeper"] = zookeeper_lock(zookeeper)
        figures = {
            **free_lock(applied, client, others),
            **asyncio.run(handover(applied, client)),
            "renewals": asyncio.run(renewals(applied, client)),
            "replaced_s": spread(list(replaced_s(server.url, client))),
        }
    click.echo(json.dumps(figures))
    write(file, figures)


if __name__ == "__main__":
    main()
