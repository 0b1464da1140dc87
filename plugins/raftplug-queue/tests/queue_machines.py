"""Helpers that drive the `WorkQueue` state machine without nodes, on a clock that the test advances."""

import pytest
from raftplug_queue import WorkQueue

from raftplug import ApplyContext

S = 1_000_000


class Queue:
    """A machine with the leases 1 (100 s) and 2 (1,000 s), whose clocks do not start at zero."""

    def __init__(self):
        self.machine, self.at = WorkQueue(), ApplyContext()
        self.at.time_us, self.at.wall_us = 50 * S, 7000 * S
        self("grant", lease=1, ttl=100 * S)
        self("grant", lease=2, ttl=1000 * S)

    def __call__(self, op, **fields):
        return self.machine.apply_at({"op": op, **fields}, self.at)

    def ask(self, op, **fields):
        return self.machine.query({"op": op, **fields})

    def put(self, tube="a", **fields):
        return self("put", tube=tube, **{"body": b"x", **fields})

    def reserve(self, ticket, tubes="a", lease=1, **fields):
        jobs = self("reserve", lease=lease, ticket=ticket, tubes=list(tubes), **fields)
        return jobs and [job[0] for job in jobs]

    def bind(self, tube, pattern="", kind="fanout", **fields):
        return self("bind", tube=tube, exchange="x", kind=kind, pattern=pattern, **fields)

    def publish(self, key="", **fields):
        return self("publish", exchange="x", routing_key=key, body=b"", **fields)

    def elapse(self, seconds):
        self.at.time_us += int(seconds * S)
        self.at.wall_us += int(seconds * S)
        for _ in range(100):
            if (due := self.machine.due()) is None or due > self.at.time_us:
                return
            self.machine.tick(self.at)
        pytest.fail("the ticks do not end")

    def job(self, field="state", id=1):
        return self.ask("job", id=id)[field]

    def tube(self, field, tube="a"):
        return self.ask("tube", tube=tube)[field]

    def reload(self):
        before, self.machine = self.machine, WorkQueue()
        self.machine.load_snapshot(1, 1, before.stream_snapshot(1, 1))
        assert self.machine.digest() == before.digest()


class Driven:
    def __init__(self):
        self.machine, self.at = WorkQueue(), ApplyContext()
        self("grant", lease=1, ttl=10 * S)
        self("grant", lease=2, ttl=1000 * S)

    def __call__(self, op, **fields):
        return self.machine.apply_at({"op": op, **fields}, self.at)

    def ask(self, op, **fields):
        return self.machine.query({"op": op, **fields})

    def put(self, **fields):
        return self("put", **{"tube": "a", "body": b"x", **fields})

    def reserve(self, ticket, **fields):
        jobs = self("reserve", **{"lease": 1, "ticket": ticket, "tubes": ["a"], **fields})
        return jobs and [job[0] for job in jobs]

    def elapse(self, seconds):
        self.at.time_us += int(seconds * S)
        ticks = 0
        while self.machine.due() is not None and self.machine.due() <= self.at.time_us:
            self.machine.tick(self.at)
            ticks += 1
        return ticks

    def state_after(self, seconds):
        self.elapse(seconds)
        return self.ask("job", id=1)["state"]


@pytest.fixture
def queue():
    return Queue()


@pytest.fixture
def limit(monkeypatch):
    return lambda name, value: monkeypatch.setattr(f"raftplug_queue.machine.{name}", value)
