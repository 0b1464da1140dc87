"""Celery workers run tasks while workers, the leader and the Redis are killed; then the same with the Redis broker.

Tasks have acks_late.  The Redis comes back empty, or with --aof from its append-only file.  The Redis broker's
visibility timeout equals the TTL of the lease; every 500th task has an ETA beyond it.
"""

import argparse
import itertools
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import queue_tasks
from kombu.exceptions import OperationalError
from queue_cluster import Processes, kill

from raftplug.transport.embedded_server import EmbeddedServer

TTL_S = 10
FAULTS = ("worker", "leader", "redis", "worker", "leader", "worker", "long outage")


def produce(app, count, sent):
    for number in range(count):
        try:
            app.send_task("note", (number, 0.02), countdown=None if number % 500 else 2 * TTL_S)
            sent.add(str(number))
        except OperationalError:
            time.sleep(1)
        time.sleep(0.001)


def run(broker, count, aof):
    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        arguments = ("--appendonly", "yes", "--dir", directory) if aof else ()
        server = processes.enter_context(EmbeddedServer(arguments=arguments, real=True))
        client = processes.cluster(server.url) if broker == "raftplug" else None
        settings = {"broker_transport": "redis", "broker_transport_options": {"visibility_timeout": TTL_S}}
        app = queue_tasks.make(directory, server.url, task_acks_late=True, **({} if client else settings))
        numbers, workers, killed, sent = itertools.count(), {}, set(), set()

        def start_worker():
            number = next(numbers)
            workers[f"w{number}"] = processes.worker(app, f"w{number}", "-c2", "-P", ("prefork", "threads")[number % 2])

        def wait_for(tasks, patience_s):
            done, since = set(), time.monotonic()
            while (
                time.monotonic() - since < patience_s and len(done) < tasks and not (producing.done() and done >= sent)
            ):
                time.sleep(0.3)
                if (now := {label for label, _ in queue_tasks.runs(directory)}) != done:
                    done, since = now, time.monotonic()

        for _ in range(3):
            start_worker()
        producing = processes.enter_context(ThreadPoolExecutor()).submit(produce, app, count, sent)
        for step, fault in enumerate(FAULTS, 1):
            wait_for(step * count // 10, 2 * TTL_S)
            if fault == "worker":
                killed.add(name := next(iter(workers)))
                kill(workers.pop(name))
                start_worker()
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
    return {
        "published": len(sent),
        "lost": len(sent - ran.keys()),
        "repeated": sum(len(each) > 1 for each in ran.values()),
        "repeated though the worker lived": sum(not killed.issuperset(each[:-1]) for each in ran.values()),
    }


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=10_000)
    parser.add_argument("--broker", choices=("raftplug", "redis"))
    parser.add_argument("--aof", action="store_true")
    options = parser.parse_args()
    for broker in [options.broker] if options.broker else ["raftplug", "redis"]:
        print(broker, found := run(broker, options.tasks, options.aof), flush=True)
        assert broker == "redis" or not (found["lost"] or found["repeated though the worker lived"])
