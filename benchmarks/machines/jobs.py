"""raftplug-queue beside beanstalkd and Celery's Redis broker, in turns.

python benchmarks/machines/jobs.py [--only beanstalkd|celery|depth]

beanstalkd  jobs per second that 64 connections put, reserve and delete; both systems sync each write
celery      no-op tasks per second of one prefork worker, from a backlog and from several kinds of producer
depth       CPU time of put, reserve and delete in the state machine, and its memory per job beside the body
"""

from __future__ import annotations

import gc
import importlib
import json
import selectors
import socket
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import click
from celery import group
from raftplug_queue import WorkQueue

from raftplug import ApplyContext
from raftplug.transport.embedded_server import EmbeddedServer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common.figures import write

sys.path.append(str(Path(__file__).parents[2] / "plugins/raftplug-queue/tests"))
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
    tasks, directory, url = importlib.import_module("queue_tasks"), processes.directory, processes.url
    brokers = {"celery_redis": ("redis", url), "celery": (tasks.TRANSPORT, "raftplug://")}

    def make(name: str, **settings: Any) -> Any:
        transport, backend = brokers[name]
        return tasks.make(directory, url, broker_transport=transport, result_backend=backend, **settings)

    def produce(app: Any, count: int) -> None:
        for _ in range(count):
            app.tasks["total"].delay()

    def from_threads(app: Any, count: int) -> None:
        with ThreadPoolExecutor(10) as pool:
            list(pool.map(partial(produce, app), [count // 10] * 10))

    def as_group(app: Any, count: int) -> None:
        """Celery's Redis broker gets a publish batch, where kombu has them."""
        with app.producer_or_acquire() as producer:
            is_batched = hasattr(producer, "batch") and app.conf.broker_transport == "redis"
            with producer.batch() if is_batched else nullcontext():
                group([app.tasks["total"].s() for _ in range(count)], app=app).apply_async(producer=producer)

    def with_results(app: Any, count: int) -> None:
        for result in [app.tasks["total"].apply_async(ignore_result=False) for _ in range(count)]:
            assert result.get(60) == 0

    def rate(app: Any, send: Callable[[Any, int], None], count: int, backlog: bool = False) -> float:
        if backlog:
            app.control.cancel_consumer("celery", reply=True, limit=1, timeout=30)
        marks, began = len(tasks.runs(directory)), time.monotonic()
        app.tasks["note"].delay("first")
        send(app, count)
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

    count, later = int(1000 * scale), {"broker_transport_options": {"confirm": "later"}}
    for prefix, is_late in (("", False), ("late_", True)):
        apps = {name: make(name, task_ignore_result=True, task_acks_late=is_late) for name in brokers}
        hasty = make("celery", task_ignore_result=True, **later)
        workers = [processes.worker(app, name, "-c4", "--without-mingle") for name, app in apps.items()]
        for app in (*apps.values(), hasty):
            rate(app, from_threads, 40)
            rate(app, with_results, 20)
        for _ in range(3):
            for name, app in apps.items():
                found[f"{prefix}{name}"].append(rate(app, produce, count))
                found[f"{prefix}{name}_backlog"].append(rate(app, as_group, count, backlog=True))
                for kind, send in (("threads", from_threads), ("group", as_group), ("results", with_results)):
                    found[f"{prefix}{name}_{kind}"].append(rate(app, send, count))
            found[f"{prefix}celery_later"].append(rate(hasty, produce, count))
        for worker in workers:
            worker.terminate()
            worker.wait()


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
                gc.collect()  # A result that outlives the Redis would try to reconnect in its finalizer.
    click.echo(json.dumps({name: list(map(round, runs)) for name, runs in found.items()}))
    write(file, found)


if __name__ == "__main__":
    main()
