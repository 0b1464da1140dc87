"""primitives: counters, maps and locks whose names come and go, beside a queue."""

from __future__ import annotations

import contextlib
from typing import ClassVar

from raftplug_primitives import Barrier, Counter, Lease, Lock, Map, Queue, Set

from year.workload import Workload
from year.world import DAY, HOUR, TIMEOUT_S

PAGE_ROWS = 8


class Primitives(Workload):
    machine = "primitives"
    bounds: ClassVar = {
        "raftplug_primitives.machine.pages._PAGE_ROWS": PAGE_ROWS,
        "raftplug_primitives.parts._PART_ITEMS": PAGE_ROWS,
    }

    def connect(self):
        self.batches = Map(self.world.client, "batches", timeout=TIMEOUT_S)

    def set_up(self):
        self.total = 0

    def store(self, client, token, padding=""):
        Queue(client, "tokens", timeout=TIMEOUT_S).put(token + padding)

    def collect(self):
        queue = Queue(self.world.client, "tokens")
        tokens = [queue.get(0).strip() for _ in range(len(queue))]
        if written := [token for _, token in self.batches.items()]:
            assert all(written.count(each) == 3 * PAGE_ROWS for each in written), (
                "a write in parts must be atomic, but the counts are "
                f"{ {each: written.count(each) for each in written} }, not {3 * PAGE_ROWS} each"
            )
            self.world.reach("primitives: page of a listing, and part of a write")
            self.batches.clear()
        return [*tokens, *set(written)]

    def long_name(self):
        """Return a name so long that a few leaked ones fill the quota."""
        return f"{self.world.new_name():_<240}"

    def do_counters(self):
        for _ in range(5):
            counter = Counter(self.world.client, self.long_name())
            assert counter.add(1) == 1, f"a new counter must start at 0, but {counter.name} did not"
            counter.delete()
        self.total += 1
        assert Counter(self.world.client, "total").add(1) == self.total, (
            f"the counter `total` must count every addition, {self.total} so far"
        )

    def do_names(self):
        client = self.world.client
        for _ in range(2):
            with Lock(client, self.long_name(), timeout=TIMEOUT_S):
                members = Set(client, self.long_name())
                members.add(1)
                members.discard(1)
                barrier = Barrier(client, self.long_name())
                barrier.create()
                barrier.remove()

    def do_update_in_parts(self):
        self.write_through_outage(
            lambda token: self.batches.update({f"{token}/{n}": token for n in range(3 * PAGE_ROWS)})
        )

    def set_deadline(self):
        name = self.world.new_name()
        ttl = self.random.choice((60, 3 * HOUR, DAY))
        assert Lease(self.world.client, name, ttl, "first").obtain(), f"a new lease must be free, but {name} is not"
        assert not Lease(self.world.client, name, ttl, "second").obtain(), (
            f"a lease has at most one holder, but {name} has two"
        )
        self.world.expect("the end of a Lease", ttl, lambda: not Lock(self.world.client, name).locked())

    def do_lock_outage(self):
        """Wherever an outage interrupts a lock's holder, the next one gets the lock after a TTL."""
        lock = Lock(self.world.client, "report", ttl=5, timeout=TIMEOUT_S)
        with self.world.outage(), contextlib.suppress(*self.outage_errors):
            if lock.acquire(timeout=TIMEOUT_S):
                lock.release()
        with Lock(self.world.client, "report", timeout=10):
            assert not lock.is_held(), "a lock has at most one holder, but `report` has two"
