"""Producers and workers on a simulated clock, while nodes, clients and messages fail.

No two workers believe at one instant that they hold a job; every acknowledged job is finished or still there; a deleted
job never returns; and in the end nothing is reserved or waiting, although the leases are alive.
"""

import argparse
import logging
import sys
from asyncio import CancelledError
from contextlib import suppress
from pathlib import Path

from raftplug_queue import JobLost, Jobs, NoJob, WorkQueue

from raftplug.errors import ClusterError

sys.path.append(str(Path(__file__).parents[3] / "tests"))

from support.faulty_world import STEP_US, FaultyWorld


class History:
    def __init__(self, seed):
        self.world = FaultyWorld(seed, 3, WorkQueue)
        self.pick = self.world.chance.choice
        self.is_ending = False
        self.put, self.finished, self.deleted, self.working = set(), set(), set(), {}
        for client in self.world.users:
            jobs = Jobs(client, ttl=self.pick((1, 10)), timeout=self.pick((0.5, 5)))
            for action in (self.produce, self.work, self.work):
                client.running[self.repeat(action, client, jobs)] = None

    def repeat(self, action, client, jobs):
        while not self.is_ending:
            with suppress(ClusterError, CancelledError, JobLost, NoJob):
                yield client.sleep_async(self.pick((0.01, 0.3)))
                yield from action(client, jobs)

    def produce(self, client, jobs):
        body = self.world.chance.randbytes(8)
        id = yield from jobs._put(body, ttr=self.pick((1, 3600)), delay=self.pick((0, 1)))
        self.put.add((id, body))
        yield client.sleep_async(self.pick((0, 1.5)))

    def work(self, client, jobs):
        gone = set(self.deleted)
        job = yield from jobs._reserve(self.pick((0, 0.2, 3)), None)
        assert job.id not in gone
        self.working[job.__enter__()], failure = client, RuntimeError
        try:
            yield client.sleep_async(self.pick((0.01, 0.01, 0.3, 2)))
            if self.pick((True, True, False)):
                self.finished.add((job.id, job.body))
                failure = None
                if self.pick((True, False)):
                    yield from job._delete()
                    self.deleted.add(job.id)
        finally:
            del self.working[job]
            yield from job._exit(failure, None, None)

    def advance(self, seconds, faults=0.0):
        for _ in range(int(seconds * 1e6 / STEP_US)):
            self.world.step()
            held = []
            for job in self.working:
                held += [job.id] * job.is_held()
            assert len(held) == len(set(held)), "two workers hold one job"
            if self.world.chance.random() < faults:
                self.world.disturb()

    def check_rest(self, jobs):
        stats = yield from jobs._stats()
        assert (stats.reserved, stats.waiting, stats.delayed) == (0, 0, 0), stats
        for id, body in self.put - self.finished:
            assert (yield from jobs._peek(id)).body == body


def run(seed, seconds=30):
    """Returns the number of finished jobs."""
    history = History(seed)
    history.advance(seconds, 0.01)
    history.world.heal()
    history.is_ending = True
    history.advance(15)
    client = history.world.users[0]
    client.running[history.check_rest(Jobs(client))] = None
    history.advance(5)
    assert not any(client.running for client in history.world.users)
    return len(history.finished)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--start", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=100)
    logging.disable(logging.WARNING)
    given = parser.parse_args()
    for seed in range(given.start, given.start + given.seeds):
        print(f"seed {seed}:", end=" ", flush=True)
        print(run(seed), "jobs finished")
