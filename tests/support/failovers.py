"""Runs three nodes, and clients that increment a counter, while their Redis fails, fails over or is replaced."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

from raftplug import Client, Node
from support.servers import Sum
from support.waiting import PATIENCE_S, wait_until

IDS = ["n1", "n2", "n3"]


def node_on(redis, directory, id, peers=IDS, **options):
    place = directory / id
    options |= {"bootstrap": not place.exists(), "state_machine": Sum()}
    return Node(id, peers=peers, redis=redis, data_dir=place, **options)


@contextlib.contextmanager
def counting(redis, clients=4, **options):
    """Run the clients; yield a function that waits until each has made progress.  No call may fail or run twice."""
    results = [[] for _ in range(clients)]
    done = threading.Event()

    def count(own):
        with Client(redis=redis, **options) as client:
            while not done.wait(0.02):
                own.append(client.propose(1, timeout=PATIENCE_S))

    def progress():
        for own, job, before in zip(results, jobs, list(map(len, results)), strict=True):
            wait_until(lambda: job.result() if job.done() else len(own) > before + 5, "6 more writes")  # noqa: B023

    with ThreadPoolExecutor(clients) as pool:
        jobs = [pool.submit(count, own) for own in results]
        try:
            progress()
            yield progress
            progress()
        finally:
            done.set()
    assert [job.result() for job in jobs] == [None] * clients
    every = sorted(each for own in results for each in own)
    assert every == list(range(1, len(every) + 1))
    assert all(own == sorted(own) for own in results)


def fail_over_under_load(kind, directory, *arguments):
    with kind(directory, *arguments) as shape, contextlib.ExitStack() as nodes:
        for id in IDS:
            nodes.enter_context(node_on(shape.url, directory, id))
        with counting(shape.url):
            shape.failover()
