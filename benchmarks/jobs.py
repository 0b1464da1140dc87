"""raftplug-queue beside beanstalkd and Celery's Redis broker, in turns.

python benchmarks/jobs.py [--only beanstalkd|celery|depth]

beanstalkd  jobs per second that 64 connections put, reserve and delete; both systems sync each write
celery      no-op tasks per second of one prefork worker: from one producer, ten producer threads, and a backlog
depth       CPU time of put, reserve and delete in the state machine, and its memory per job beside the body
"""

from __future__ import annotations

import importlib
import json
import selectors
import socket
import sys
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import click
from figures import write
from raftplug_queue import WorkQueue

from raftplug import ApplyContext
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.append(str(Path(__file__).parents[1] / "plugins/raftplug-queue/tests"))
BODY = 100
PUT = b"put 1024 0 60 %d\r\n%b\r\n" % (BODY, b"x" * BODY)
Figures = dict[str, list[float]]


def cycles(ports: list[int], seconds: float) -> float:
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        for number in range(64):
            wire: Any = stack.enter_context(socket.create_connection(("127.0.0.1", ports[number % len(ports)])))
            selector.register(wire, selectors.EVENT_READ)
            wire.send(PUT)
        done, began = 0, time.monotonic()
        while selector.get_map():
            for key, _ in selector.select():
                wire = key.fileobj
                word, *rest = wire.recv(4096).split()
                if word == b"INSERTED":
                    wire.send(b"reserve\r\n")
                elif word == b"RESERVED":
                    wire.send(b"delete %b\r\n" % rest[0])
                else:
                    assert word == b"DELETED", word
                    done += 1
                    if time.monotonic() < began + seconds:
                        wire.send(PUT)
                    else:
                        selector.unregister(wire)
        return done / (time.monotonic() - began)


def beanstalkd(processes: Any, client: Any, found: Figures, scale: float) -> None:
    real = processes.beanstalkd("-b", tempfile.mkdtemp(dir=processes.directory), "-f", 0)
    for _ in range(3):
        found["beanstalkd"].append(cycles([real], 1.5 * scale))
        found["leader"].append(cycles([processes.ports[client.status()["leader"]]], 1.5 * scale))
        found["all_nodes"].append(cycles(list(processes.ports.values()), 1.5 * scale))


def celery(processes: Any, found: Figures, scale: float) -> None:
    tasks, directory = importlib.import_module("queue_tasks"), processes.directory
    apps = {
        name: tasks.make(directory, processes.url, broker_transport=transport)
        for name, transport in (("celery_redis", "redis"), ("celery", tasks.TRANSPORT))
    }

    def produce(app: Any, count: int) -> None:
        for _ in range(count):
            app.tasks["total"].delay()

    def rate(app: Any, count: int, backlog: bool = False, producers: int = 1) -> float:
        if backlog:
            app.control.cancel_consumer("celery", reply=True, limit=1, timeout=30)
        marks, began = len(tasks.runs(directory)), time.monotonic()
        app.tasks["note"].delay("first")
        with ThreadPoolExecutor(producers) as pool:
            list(pool.map(partial(produce, app), [count // producers] * producers))
        app.tasks["note"].delay("last")
        if backlog:
            app.control.add_consumer("celery")
            while len(tasks.runs(directory)) == marks and time.monotonic() < began + 60:
                time.sleep(0.002)
            began = time.monotonic()
        while len(tasks.runs(directory)) < marks + 2:
            assert time.monotonic() < began + 60, "the worker is stuck"
            time.sleep(0.005)
        return count / (time.monotonic() - began)

    for name, app in apps.items():
        processes.worker(app, name, "-c4", "--without-mingle")
    for app in apps.values():
        rate(app, 40, producers=10)
    for _ in range(3):
        for name, app in apps.items():
            found[name].append(rate(app, int(1000 * scale)))
            found[f"{name}_backlog"].append(rate(app, int(1000 * scale), backlog=True))
            found[f"{name}_threads"].append(rate(app, int(1000 * scale), producers=10))


def resident() -> int:
    return 1024 * int(Path("/proc/self/status").read_text().partition("VmRSS:")[2].split()[0])


def depth(found: Figures, scale: float) -> None:
    at, machines = ApplyContext(), {"small_us": WorkQueue(), "large_us": WorkQueue()}

    def put(machine: WorkQueue, number: int) -> None:
        machine.apply_at({"op": "put", "tube": "a", "body": number.to_bytes(BODY), "priority": 1024 + number % 10}, at)

    for machine, count in zip(machines.values(), (int(1e5 * scale), int(1e6 * scale)), strict=True):
        before = resident()
        for number in range(count):
            put(machine, number)
        found["bytes"] = [(resident() - before) / count - BODY]
        machine.apply_at({"op": "grant", "lease": 1, "ttl": 10**7}, at)
    for _ in range(5):
        for name, machine in machines.items():
            began = time.process_time()
            for number in range(4000):
                put(machine, number)
                (job,) = machine.apply_at({"op": "reserve", "lease": 1, "ticket": 1, "tubes": ["a"]}, at)
                machine.apply_at({"op": "delete", "id": job[0], "lease": 1, "ticket": 1}, at)
            found[name].append((time.process_time() - began) / 4000 * 1e6)


@click.command(help=__doc__)
@click.option("--only", type=click.Choice(["beanstalkd", "celery", "depth"]), multiple=True)
@click.option("--scale", default=1.0, help="Multiplies all sizes and durations.")
@click.option("--json", "file", type=Path)
def main(only: tuple[str, ...], scale: float, file: Path | None) -> None:
    found: Figures = defaultdict(list)
    if not only or "depth" in only:
        depth(found, scale)
    if only != ("depth",):
        cluster = importlib.import_module("queue_cluster")
        with tempfile.TemporaryDirectory() as directory, cluster.Processes(directory) as processes:
            client = processes.cluster(processes.enter_context(EmbeddedServer(real=True)).url)
            if not only or "beanstalkd" in only:
                beanstalkd(processes, client, found, scale)
            if not only or "celery" in only:
                celery(processes, found, scale)
    click.echo(json.dumps({name: list(map(round, runs)) for name, runs in found.items()}))
    write(file, found)


if __name__ == "__main__":
    main()
