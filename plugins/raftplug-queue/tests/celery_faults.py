"""Celery runs workflows while workers, the leader and the Redis are killed; then the same with Celery's Redis broker.

A workflow is a task, a chain, a chord, or a task that retries; every 500th begins with an ETA.  Tasks have acks_late.
raftplug's queue is also drained and filled.  The Redis comes back empty, or with --aof from its append-only file.  The
Redis broker's visibility timeout equals the TTL of the lease.
"""

import argparse
import itertools
import os
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import queue_tasks
from celery import chord
from queue_cluster import Processes, kill
from raftplug_queue import Jobs

from raftplug.errors import QuotaExceeded
from raftplug.transport.embedded_server import EmbeddedServer

TTL_S = 10
FAULTS = ("worker", "leader", "redis", "worker", "leader", "worker", "long outage", "drain", "fill")
QUOTA = 32 << 20


def workflow(app, number):
    """Build a workflow whose last task has `number` as its label."""

    def step(name="", **options):
        return app.tasks["note"].si(f"{number}{name}", 0.02, **options)

    if number % 500 == 0:
        return step().set(countdown=2 * TTL_S)
    return (
        step(),
        step("a") | step("b") | step(),
        chord([step("a"), step("b") | step("c"), step("d")], step(), app=app),
        step("a", retries=2) | step(),
        app.tasks["spread"].si(f"{number}a", 2) | step(),
    )[number % 5]


def produce(app, count, sent):
    for number in range(count):
        try:
            sent[str(number)] = workflow(app, number).delay().id
        except Exception:  # Each broker and backend has its own errors.
            time.sleep(1)
        time.sleep(0.05)


def refuse_for_a_while(client, fault):
    ballast = Jobs(client, "ballast", timeout=60)
    if fault == "drain":
        ballast.drain()
    for size in (1 << 20, 1 << 14, 1) if fault == "fill" else ():
        with suppress(QuotaExceeded):
            while True:
                ballast.put(bytes(size))
    time.sleep(TTL_S / 2)
    ballast.drain(False)
    ballast.purge()


def run(broker, count, aof):
    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        arguments = ("--appendonly", "yes", "--dir", directory) if aof else ()
        server = processes.enter_context(EmbeddedServer(arguments=arguments, real=True))
        client = processes.cluster(server.url) if broker == "raftplug" else None
        settings = {"broker_transport": "redis", "broker_transport_options": {"visibility_timeout": TTL_S}}
        settings = {"result_backend": "raftplug://"} if client else {**settings, "result_backend": server.url}
        app = queue_tasks.make(directory, server.url, task_acks_late=True, **settings)
        numbers, workers, killed, sent = itertools.count(), {}, set(), {}

        def start_worker():
            number = next(numbers)
            workers[f"w{number}"] = processes.worker(app, f"w{number}", "-c2", "-P", ("prefork", "threads")[number % 2])

        def wait_for(tasks, patience_s):
            done, since = set(), time.monotonic()
            while time.monotonic() - since < patience_s and len(done) < tasks:
                if producing.done() and done >= sent.keys():
                    return
                time.sleep(0.3)
                if (now := {label for label, _ in queue_tasks.runs(directory) if label.isdigit()}) != done:
                    done, since = now, time.monotonic()

        for _ in range(3):
            start_worker()
        producing = processes.enter_context(ThreadPoolExecutor()).submit(produce, app, count, sent)
        for step, fault in enumerate(FAULTS, 1):
            wait_for(step * count // 12, 2 * TTL_S)
            if fault == "worker":
                killed.add(name := next(iter(workers)))
                kill(workers.pop(name))
                start_worker()
            elif fault in ("drain", "fill"):
                if client:
                    refuse_for_a_while(client, fault)
            elif fault != "leader":
                server.kill()
                time.sleep(1 if fault == "redis" else 1.5 * TTL_S)
                server.start()
            elif client:
                while not (leader := client.status(30)["leader"]):
                    time.sleep(0.1)
                processes.nodes.kill(leader)
                processes.nodes.start(leader)
        producing.result()
        wait_for(count, 120)  # The Redis broker looks for expired tasks every 100 s.
        time.sleep(1.2 * TTL_S)
        ran = defaultdict(list)
        for label, worker in queue_tasks.runs(directory):
            ran[label].append(worker)
        without_result = sum(app.AsyncResult(id).state != "SUCCESS" for id in sent.values())

    def repeated(kind):
        """Count the workflows of this kind whose last task ran twice.  Runs on a killed worker do not count."""
        return sum(sum(each not in killed for each in ran[label]) > 1 for label in sent if int(label) % 5 == kind)

    return {
        "accepted": len(sent),
        "unfinished": len(sent.keys() - ran.keys()),
        "without a result": without_result,
        "tasks repeated": repeated(0),
        "chord callbacks repeated": repeated(2),
    }


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workflows", "--tasks", type=int, default=2_000)
    parser.add_argument("--broker", choices=("raftplug", "redis"))
    parser.add_argument("--aof", action="store_true")
    options = parser.parse_args()
    os.environ["RAFTPLUG_MAX_STATE_BYTES"] = str(QUOTA)
    for broker in [options.broker] if options.broker else ["raftplug", "redis"]:
        print(broker, found := run(broker, options.workflows, options.aof), flush=True)
        assert broker == "redis" or not any(count for name, count in found.items() if name != "accepted")
