"""Tests that a call interrupted by a signal handler's exception leaves nothing behind and does not harm later calls.

`attempts` raises the exception at each function entry in turn.
"""

import pytest
from raftplug_primitives import (
    Barrier,
    Counter,
    DoubleBarrier,
    Election,
    Group,
    Lease,
    Lock,
    LockingQueue,
    Map,
    Primitives,
    Queue,
    ReadLock,
    RLock,
    Semaphore,
    Set,
    Value,
)
from raftplug_primitives.ownership.callers import process_identity

from raftplug.testing import VirtualCluster
from support.interruptions import Alarm, TimeLimit, attempts

TTL = 3

# For each primitive: its constructor, and the names of its methods to acquire and to release.
RESOURCES = {
    "Lock": (Lock, "acquire", "release"),
    "RLock": (RLock, "acquire", "release"),
    "ReadLock": (ReadLock, "acquire", "release"),
    "Semaphore": (lambda *place, **options: Semaphore(*place, 1, **options), "acquire", "release"),
    "Election": (Election, "campaign", "resign"),
    "Group": (Group, "join", "leave"),
    "DoubleBarrier": (lambda *place, **options: DoubleBarrier(*place, 1, **options), "enter", "leave"),
    "LockingQueue": (LockingQueue, "get", "release"),
}
EVERY = [pytest.param(name, marks=() if name == "Lock" else pytest.mark.slow) for name in RESOURCES]


@pytest.fixture
def cluster():
    with VirtualCluster(Primitives) as cluster:
        cluster.leader()
        yield cluster


def tickets(resource):
    queue = resource._client.read({"op": "queue", "kind": resource._kind, "name": resource.name})
    return len(queue["holders"]) + len(queue["waiting"])


def has_begun(attempt):
    """Whether the call had started.  A signal at the very entry of the outermost function precedes the call."""
    return not (attempt.place or "").startswith("guarded.")


def settles(cluster, resource, count):
    """Wait for `count` tickets, well before any could expire.  Return whether the client tracks no others."""
    cluster.wait_until(lambda: tickets(resource) == count, TTL / 3)
    return len(resource._keepalive._holds) == count and not resource._blocks and not resource._waiting


def made(cluster, name):
    make, take, give = RESOURCES[name]
    resource = make(cluster.client, "a", ttl=TTL)
    if name == "LockingQueue":
        resource.put("item")
    return resource, getattr(resource, take), getattr(resource, give)


@pytest.mark.slow
@pytest.mark.parametrize("name", EVERY)
def test_interrupted_acquire_is_rolled_back_and_interrupted_release_is_completed(cluster, name):
    resource, take, give = made(cluster, name)
    for attempt in attempts([TimeLimit]):
        with attempt:
            assert take()
            assert give()
        if resource.is_held():
            assert not has_begun(attempt) and give(), attempt
        assert settles(cluster, resource, 0), attempt


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Lock, Election])
def test_interrupted_with_block_releases_the_lock(cluster, kind):
    lock = kind(cluster.client, "a", ttl=TTL)
    for attempt in attempts():
        with attempt, lock:
            pass
        if lock.is_held():
            assert not has_begun(attempt), attempt
            lock.__exit__(None, None, None)
        assert settles(cluster, lock, 0), attempt


@pytest.mark.slow
def test_interrupted_inner_with_block_preserves_the_rlock_depth(cluster):
    lock = RLock(cluster.client, "a", ttl=TTL)
    for attempt in attempts([TimeLimit]):
        with lock:
            has_entered = False
            with attempt, lock:
                has_entered = True
            if has_entered and not has_begun(attempt):
                lock.__exit__(None, None, None)
            assert lock.is_held() and tickets(lock) == 1, attempt
        assert settles(cluster, lock, 0), attempt


@pytest.mark.slow
@pytest.mark.parametrize("is_granted", [True, False])
def test_interrupted_campaign_leaves_no_candidate_in_the_election(cluster, is_granted):
    holder, waiter = (Election(cluster.client, "a", ttl=TTL) for _ in range(2))
    for attempt in attempts([TimeLimit]):
        assert holder.campaign()
        resigned = cluster.spawn(lambda: cluster.sleep(0.05 if is_granted else 0.2) or holder.resign())
        with attempt:
            assert waiter.campaign(0.1) is is_granted
        assert resigned.result() and waiter.resign() is (is_granted and attempt.place is None), attempt
        assert settles(cluster, waiter, 0), attempt


@pytest.mark.slow
@pytest.mark.parametrize("kind", [TimeLimit, KeyboardInterrupt])
def test_interrupted_queue_get_neither_loses_nor_duplicates_an_item(cluster, kind):
    queue, held = Queue(cluster.client, "a"), LockingQueue(cluster.client, "a")
    queue.put_all(["first", "second"])
    for attempt in attempts([kind]):
        with attempt:
            assert queue.get() == "first"
        cluster.sleep(0.1)
        assert settles(cluster, held, 0) and len(queue) == 1 + bool(attempt.place), attempt


@pytest.mark.slow
def test_interrupted_locking_queue_consume_is_completed(cluster):
    queue = LockingQueue(cluster.client, "a", ttl=TTL)
    for attempt in attempts([TimeLimit]):
        queue.put(attempt.number)
        assert queue.get() == attempt.number
        with attempt:
            assert queue.consume()
        assert has_begun(attempt) or queue.consume()
        assert settles(cluster, queue, 0) and queue.empty(), attempt


def test_an_interrupted_observer_skips_no_state(cluster):
    value = Value(cluster.client, "a")
    states = value.observe(1)
    assert next(states) is None
    for attempt in attempts([TimeLimit]):
        value.set(attempt.number)
        with attempt:
            assert next(states) == attempt.number
        assert attempt.place is None or next(states) == attempt.number, attempt


# Repeatable calls: the class, the call, and its expected result.
REPEATABLE = {
    "Lease": (Lease, lambda it: it.obtain() and it.release(), True),
    "Counter": (Counter, lambda it: it.add(2) - it.add(-2), 2),
    "Map": (Map, lambda it: (it.update({"k": 1}), it.pop("k"))[1], 1),
    "Set": (Set, lambda it: (it.add(1), it.pop())[1], 1),
    "Barrier": (Barrier, lambda it: (it.create(), it.remove(), it.wait())[2], True),
    "extend": (RLock, lambda it: (it.is_held() or it.acquire(), it.extend(), it.locked())[2], True),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", REPEATABLE)
def test_interrupted_primitive_call_does_not_affect_the_next_call(cluster, name):
    kind, call, expected = REPEATABLE[name]
    it = kind(cluster.client, "a")
    call(it)
    for attempt in attempts([TimeLimit]):
        with attempt:
            call(it)
        cluster.sleep(0.01)
        assert call(it) == expected, attempt


@pytest.mark.slow
def test_interrupted_with_block_releases_a_tooz_lock(cluster):
    coordination = pytest.importorskip("tooz.coordination")
    coordinator = coordination.get_coordinator("raftplug+redis://unused", b"member")
    coordinator._client, coordinator._process = cluster.client, process_identity()
    lock, seen = coordinator.get_lock(b"a"), Lock(cluster.client, "a")
    for attempt in attempts([TimeLimit]):
        with attempt, lock:
            pass
        if lock.is_still_owner():
            assert not has_begun(attempt) and lock.release(), attempt
        assert settles(cluster, seen, 0) and not coordinator._locks, attempt


def test_timeout_error_of_a_signal_handler_reaches_a_job_that_waits_for_its_stop(cluster):
    election, finished = Election(cluster.client, "leader", ttl=3600), []

    def job(stop):
        try:
            stop.wait(0.01)  # Warm up: loading and caching at first use are not under test.
            for attempt in attempts([Alarm]):
                with attempt:
                    stop.wait(0.01)
            finished.append(attempt.number > 1)
        finally:
            election.cancel()

    election.keep_running(job)
    assert finished == [True]
