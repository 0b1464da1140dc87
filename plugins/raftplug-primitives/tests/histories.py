"""Simulates clients that use the primitives while nodes, clients, messages and clocks fail, and checks the results.

    python plugins/raftplug-primitives/tests/histories.py --seeds 1000

Every run must satisfy these invariants:

- No two clients believe at the same instant that they hold a lock or lead an election, and no writer overlaps a reader.
  At most `limit` believe that they hold a semaphore.  Tokens only rise, so fencing never rejects such a client.
- Each queue item is consumed once, and none is lost.  The remaining items are in order, after those that a cancelled
  `get` has put back.
- Each acknowledged counter increment returns a distinct sum, in real-time order.  Increments with an unknown outcome
  account for the rest of the total.
- No ticket is left at the end.
"""

from __future__ import annotations

import argparse
import sys
import traceback
from asyncio import CancelledError
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from raftplug_primitives import (
    Counter,
    Election,
    Lock,
    LockingQueue,
    LockLost,
    Primitives,
    Queue,
    ReadLock,
    Semaphore,
)
from raftplug_primitives.contender import Contender

from raftplug.errors import ClusterError, Overloaded, Unavailable
from raftplug.facade import Steps

sys.path.append(str(Path(__file__).parents[3] / "tests"))


from support.faulty_world import STEP_US, FakeClient, FaultyWorld

CLIENTS = 5
LONGEST_TTL_S = 10
FAILURES = (ClusterError, LockLost, CancelledError)
NOT_EXECUTED = (Unavailable, Overloaded)


class Sum(NamedTuple):
    """An acknowledged counter increment: when it began and ended, and the value that it returned."""

    began: int
    ended: int
    value: int


class Item(NamedTuple):
    """A queue item.  The items of one producer must leave the queue in the sort order of these fields."""

    priority: int
    producer: str
    number: int


class NotingQueue(Queue):
    """A queue that notes the items that a cancelled `get` puts back, since those get priority 0."""

    def __init__(self, client: FakeClient, name: str, put_back: set[Item]) -> None:
        super().__init__(client, name)
        self.put_back = put_back

    def _put_back(self, item: Any, returned: Any) -> None:
        self.put_back.add(Item(*item))
        super()._put_back(item, returned)


class History:
    """One simulated run, and the results that its clients observed.

    Attributes:
        contenders: the clients and their lock objects, by resource name.
        tokens: the highest token that each resource has seen.
        grants: how often a resource saw a new highest token.
        produced: how many items clients have tried to put.
        put, consumed: the items whose put or removal was acknowledged.
        maybe_put, maybe_consumed: the items whose put, and the number of removals, with an unknown outcome.
        put_back: the items that a cancelled `get` has removed and put back.
    """

    def __init__(self, seed: int) -> None:
        self.world = FaultyWorld(seed, CLIENTS, Primitives)
        self.random = self.world.chance
        self.is_ending = False
        self.contenders: dict[str, list[tuple[FakeClient, Contender]]] = {}
        self.tokens: dict[str, int] = {}
        self.grants = 0
        self.produced = 0
        self.put: set[Item] = set()
        self.maybe_put: set[Item] = set()
        self.put_back: set[Item] = set()
        self.consumed: list[Item] = []
        self.maybe_consumed = 0
        self.sums: list[Sum] = []
        self.maybe_summed = 0
        for client in self.world.users:
            options = {"ttl": 1, "renew": self.random.random() < 0.8, "holder": client.id}
            lock = ReadLock if self.random.random() < 0.3 else Lock
            for contender in (
                lock(client, "lock", **options),
                Semaphore(client, "semaphore", 2, **options),
                Election(client, "election", client.id, **options),
            ):
                self.contenders.setdefault(contender.name, []).append((client, contender))
                self.repeat(client, partial(self.hold, client, contender))
            queue, jobs = NotingQueue(client, "jobs", self.put_back), LockingQueue(client, "jobs", **options)
            self.repeat(client, partial(self.produce, client, queue))
            self.repeat(client, partial(self.consume, client, jobs))
            self.repeat(client, lambda queue=queue: self.remove(queue._get(self.random.choice((0, 1, 3)))))
            self.repeat(client, partial(self.count, Counter(client, "counter")))

    # -- what clients do, until the end ----------------------------------------------------------------------------

    def repeat(self, client: FakeClient, once: Callable[[], Steps[None]]) -> None:
        """Make a client repeat an action until the run ends, even after the action fails or is cancelled."""

        def steps() -> Steps[None]:
            while not self.is_ending:
                with suppress(*FAILURES):
                    yield from once()
                    yield self.pause(client)

        client.running[steps()] = None

    def pause(self, client: FakeClient) -> Any:
        return client.sleep_async(self.random.choice((0.01, 0.3, 2)))

    def hold(self, client: FakeClient, contender: Contender) -> Steps[None]:
        """Hold a resource for a time."""
        try:
            if (yield from contender._acquire(self.random.choice((None, 0, 3)))):
                yield self.pause(client)
                while self.random.random() < 0.3:
                    yield from contender._extend(self.random.choice((1, 2, LONGEST_TTL_S)))
                    yield self.pause(client)
        finally:
            yield from contender._release()

    def produce(self, client: FakeClient, queue: Queue) -> Steps[None]:
        """Put an item into the queue."""
        self.produced += 1
        item = Item(self.random.choice((1, 2)), client.id, self.produced)
        try:
            yield from queue._put(list(item), item.priority)
            self.put.add(item)
        except FAILURES as error:
            if not isinstance(error, NOT_EXECUTED):
                self.maybe_put.add(item)

    def consume(self, client: FakeClient, queue: LockingQueue) -> Steps[None]:
        """Hold a queue item for a while, and then consume it or, less often, release it."""
        item = yield from queue._get(self.random.choice((0, 1, 3)))
        if item is None:
            return
        yield self.pause(client)
        if self.random.random() < 0.3:
            yield from queue._release()
        else:
            yield from self.remove(self.if_consumed(queue, item))

    def if_consumed(self, queue: LockingQueue, item: Any) -> Steps[Any]:
        return item if (yield from queue._consume()) else None

    def remove(self, removing: Steps[Any]) -> Steps[None]:
        """Run `removing`, which takes an item from the queue, and record the outcome."""
        try:
            item = yield from removing
            if item is not None:
                self.consumed.append(Item(*item))
        except FAILURES as error:
            self.maybe_consumed += not isinstance(error, NOT_EXECUTED)

    def count(self, counter: Counter) -> Steps[None]:
        """Add one to the counter."""
        began = self.world.now
        try:
            value = yield from counter._add()
            self.sums.append(Sum(began, self.world.now, int(value)))
        except FAILURES as error:
            self.maybe_summed += not isinstance(error, NOT_EXECUTED)

    # -- checks ----------------------------------------------------------------------------------------------------

    def run(self, seconds: float) -> None:
        """Run the clients under faults; then end all faults, and check the remaining state."""
        for _ in range(int(seconds * 1e6 / STEP_US)):
            self.step()
            if self.random.random() < 0.01:
                self.world.disturb()
        self.world.heal()
        self.is_ending = True
        self.until_all_ended(60)
        for _ in range(int(1.2 * LONGEST_TTL_S * 1e6 / STEP_US)):  # Let unreleased tickets expire.
            self.step()
        client = self.world.users[0]
        client.running[self.check_rest(client)] = None
        self.until_all_ended(60)

    def until_all_ended(self, seconds: float) -> None:
        for _ in range(int(seconds * 1e6 / STEP_US)):
            if not any(client.running for client in self.world.users):
                return
            self.step()
        running = [f"{steps.__name__} of {client.id}" for client in self.world.users for steps in client.running]
        raise self.world.timed_out(1000 * seconds, self.until_all_ended, f"the end of {running}")

    def step(self) -> None:
        self.world.step()
        for name, contenders in self.contenders.items():
            believers = []
            for _, contender in contenders:
                if contender.is_held():
                    believers.append(contender)
            if believers:
                self.check_belief(name, believers)

    def check_belief(self, name: str, believers: list[Contender]) -> None:
        tokens = [each.token for each in believers]
        limits = {each._limit for each in believers}
        assert len(limits) == 1, f"a reader and a writer hold {name!r}: {tokens}"
        limit = limits.pop()
        assert not limit or len(tokens) <= limit, f"{len(tokens)} hold {name!r}: {tokens}"
        highest = self.tokens.get(name, 0)
        if limit == 1:
            assert tokens[0] >= highest, f"{name!r}: the token {tokens[0]} came after {highest}"
        self.grants += max(tokens) > highest
        self.tokens[name] = max(highest, *tokens)

    def check_rest(self, client: FakeClient) -> Steps[None]:
        for kind, name in (*((name, name) for name in self.contenders), ("queue", "jobs")):
            queue = yield client.read_async({"op": "queue", "kind": kind, "name": name})
            assert queue == {"holders": [], "waiting": []}
        left, jobs = [], Queue(client, "jobs")
        while (item := (yield from jobs._get(0))) is not None:
            left.append(Item(*item))
        self.check_items(left)
        self.check_sums((yield from Counter(client, "counter")._value()))

    def check_items(self, left: list[Item]) -> None:
        seen = [*self.consumed, *left]
        assert len(seen) == len(set(seen)), "an item was consumed twice"
        assert set(seen) <= self.put | self.maybe_put
        missing = self.put - set(seen)
        assert len(missing) <= self.maybe_consumed, f"lost: {sorted(missing)}"
        priorities = [0 if item in self.put_back else item.priority for item in left]
        assert priorities == sorted(priorities), f"out of order: {left}"
        for producer in {item.producer for item in left}:
            own = [item for item in left if item.producer == producer and item in self.put - self.put_back]
            assert own == sorted(own), f"out of order: {own}"

    def check_sums(self, total: int | float) -> None:
        latest = 0
        self.sums.sort(key=lambda each: each.value)
        assert len({each.value for each in self.sums}) == len(self.sums)
        for each in self.sums:
            assert each.ended >= latest, f"{each} ended before a lower sum was asked for"
            latest = max(latest, each.began)
        assert 0 <= total - len(self.sums) <= self.maybe_summed, f"{len(self.sums)} changes give {total}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--start", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=30, help="of the fake clock, with faults")
    arguments = parser.parse_args()
    failed, grants, items = [], 0, 0
    for seed in range(arguments.start, arguments.start + arguments.seeds):
        history = History(seed)
        try:
            history.run(arguments.seconds)
        except Exception:
            failed.append(seed)
            print(f"seed {seed}:\n{traceback.format_exc()}", flush=True)
        grants += history.grants
        items += len(history.consumed)
    print(f"{arguments.seeds} seeds, {grants} grants, {items} items consumed, failed: {failed or 'none'}")
    return int(bool(failed))


if __name__ == "__main__":
    raise SystemExit(main())
