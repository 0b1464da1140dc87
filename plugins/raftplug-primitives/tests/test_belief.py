"""Tests that a client never considers a lock held for longer than the group does, and that timeouts hold in outages.

They run in the simulator, where responses can be delayed or lost.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from raftplug_primitives import (
    Barrier,
    Counter,
    DoubleBarrier,
    Election,
    Lease,
    Lock,
    LockingQueue,
    Map,
    Primitives,
    Queue,
)
from raftplug_primitives.observer import AsyncObserver

from raftplug.core import Future
from raftplug.errors import ClusterError, Unavailable
from raftplug.facade import Steps

sys.path.append(str(Path(__file__).parent))


from support.faulty_world import FakeClient, FaultyWorld


class Keeper(FakeClient):
    """Acquires a lock once and keeps it."""

    group = "default"

    def __init__(self, world: FaultyWorld, id: str, ttl: float) -> None:
        super().__init__(world, id)
        self.lock = Lock(self, "a", ttl, holder=id)
        self.asked = Future()  # The future of the latest proposal.
        self.running[self.keep()] = None

    def propose_async(self, transition: Any, timeout: float | None = None) -> Future:
        self.asked = super().propose_async(transition, timeout)
        return self.asked

    def keep(self) -> Steps[None]:
        yield from self.lock._acquire()

    def extend(self, ttl: float) -> Steps[None]:
        with suppress(ClusterError):
            yield from self.lock._extend(ttl)


class Two:
    """Two simulated clients: `first` holds a lock, and `second` waits for it.

    Attributes:
        believers: the ids of the clients whose `is_held()` was true, recorded at each change.
    """

    def __init__(self, ttl: float) -> None:
        self.world = FaultyWorld(seed=1, clients=0, machine=Primitives)
        self.world.rates = dict.fromkeys(self.world.rates, 1.0)
        self.world.elect()
        self.believers: list[list[str]] = [[]]
        self.first = Keeper(self.world, "~1", ttl)
        self.world.users = [self.first]
        self.until(self.first.lock.is_held)
        self.second = Keeper(self.world, "~2", ttl)
        self.world.users.append(self.second)

    def until(self, condition: Callable[[], bool]) -> None:
        end = self.world.now + 15_000_000
        while not condition():
            if self.world.now >= end:
                raise self.world.timed_out(15_000, condition)
            self.world.step()
            present = [client.id for client in self.world.users if client.lock.is_held()]
            if present != self.believers[-1]:
                self.believers.append(present)


@pytest.mark.parametrize("late_ms", [500, 600])
def test_two_clients_never_both_believe_they_hold_a_lock_if_a_renewal_response_is_delayed(late_ms: int) -> None:
    two = Two(ttl=1)
    world, first = two.world, two.first
    two.until(lambda: not first.asked.done())  # A renewal is in flight.
    world.paused, sent = {first.id}, world.now
    two.until(lambda: world.now >= sent + 1000 * late_ms)
    world.cut = {first.id}  # The renewal's response has arrived; no later response will.
    world.paused = set()
    two.until(two.second.lock.is_held)
    assert two.believers == [[], ["~1"], [], ["~2"]]


def test_holder_assumes_the_shorter_ttl_if_the_response_to_extend_is_lost() -> None:
    two = Two(ttl=10)
    two.world.deaf = {two.first.id}
    two.first.running[two.first.extend(1)] = None
    two.until(two.second.lock.is_held)
    assert two.believers == [[], ["~1"], [], ["~2"]]


@pytest.mark.slow
def test_pending_acquire_and_observe_both_resume_after_an_outage():
    two, seen = Two(ttl=1), []
    world, late = two.world, two.second
    observer = AsyncObserver(late, {"op": "map", "name": "map/m"}, None, dict)

    def observe():
        while True:
            try:
                seen.extend((yield from observer._advance()))
            except Unavailable:
                seen.append("cut off")

    late.running[observe()] = None
    two.until(lambda: seen)
    world.cut, end = {late.id}, world.now + 20_000_000
    lock = Lock(late, "b", ttl=1)
    late.running[lock._acquire()] = None
    while world.now < end:
        world.step()
    assert seen[:2] == [{}, "cut off"]
    world.cut = set()
    two.first.running[Map(two.first, "m")._put("k", 1)] = None
    two.until(lambda: lock.is_held() and seen[-1] == {"k": 1})


def wait_at_barrier(client):
    barrier = Barrier(client, "b", timeout=1)
    yield from barrier._create()
    return (yield from barrier._wait(1))


def leave_barrier(client):
    barrier = DoubleBarrier(client, "b", 1)
    yield from barrier._enter()
    client.world.cut = {client.id}
    return (yield from barrier._leave(1))


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("call", "cut_after_s", "expected"),
    [
        (lambda client: Lock(client, "a")._acquire(1), 0, "error"),
        (lambda client: Lock(client, "a")._acquire(1), 0.5, False),
        (lambda client: Queue(client, "q")._get(1), 0.5, None),
        (lambda client: Barrier(client, "b")._wait(1), 0, "error"),
        (wait_at_barrier, 0.5, False),
        (leave_barrier, 0.5, "error"),
        (lambda client: AsyncObserver(client, {"op": "map", "name": "m"}, 1, dict)._advance(), 0, "error"),
        (lambda client: Map(client, "m", timeout=1)._put("k", 1), 0, "error"),
        (lambda client: Map(client, "m", timeout="1s")._popitem(), 0, "error"),
        (lambda client: Counter(client, "c", timeout=1)._value(), 0, "error"),
        (lambda client: Queue(client, "q", timeout=1)._put(1), 0, "error"),
        (lambda client: Lock(client, "a", timeout=1)._locked(), 0, "error"),
        (lambda client: Lock(client, "a", timeout=1)._contenders(), 0, "error"),
        (lambda client: Lock(client, "a", timeout=1)._break_lock(), 0, "error"),
        (lambda client: Election(client, "e", timeout=1)._leader(), 0, "error"),
        (lambda client: LockingQueue(client, "q", timeout=1)._put(1), 0, "error"),
        (lambda client: LockingQueue(client, "q", timeout=1)._size(), 0, "error"),
        (lambda client: Lease(client, "l", timeout=1)._obtain(), 0, "error"),
    ],
)
def test_primitive_calls_end_at_their_timeout_during_an_outage(call, cut_after_s, expected):
    two, outcomes = Two(ttl=10), []
    world, client, start = two.world, two.second, two.world.now

    def run():
        try:
            outcomes.append((yield from call(client)))
        except ClusterError:
            outcomes.append("error")

    client.running[run()] = None
    while not outcomes and world.now < start + 1_700_000:
        if world.now >= start + cut_after_s * 1e6:
            world.cut = {client.id}
        world.step()
    assert outcomes == [expected] and world.now >= start + 900_000


def test_dead_lock_holder_is_replaced_within_its_ttl_plus_one_second() -> None:
    two = Two(ttl=5)
    two.world.paused, died_at = {two.first.id}, two.world.now
    two.until(two.second.lock.is_held)
    assert two.world.now - died_at < 6_000_000
