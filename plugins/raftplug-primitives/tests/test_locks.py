"""Tests for locks, semaphores, elections, groups, double barriers and counters on three nodes."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from raftplug_primitives import (
    AsyncCounter,
    AsyncElection,
    AsyncLock,
    Counter,
    DoubleBarrier,
    Election,
    Group,
    Holder,
    Lock,
    LockLost,
    NotAcquired,
    NotHeld,
    ReadLock,
    RLock,
    Semaphore,
    WriteLock,
)

from raftplug import Client
from raftplug.errors import InvalidArgument
from raftplug.testing import ThreeNodes, VirtualCluster
from support.waiting import wait_until


@pytest.fixture
def other(cluster: ThreeNodes) -> Iterator[Client]:
    with Client(cluster.url) as client:
        yield client


class Resource:
    """A resource with fencing: it rejects a token that is lower than the highest token it has seen."""

    def __init__(self) -> None:
        self.highest = 0
        self.written: list[str] = []

    def write(self, text: str, fence: int) -> None:
        if fence < self.highest:
            raise PermissionError(f"token {fence} is stale: {self.highest} was seen")
        self.highest = fence
        self.written.append(text)


def test_lock_is_held_inside_its_with_block_and_tokens_increase(client: Client) -> None:
    lock = Lock(client, "block")
    tokens = []
    for _ in range(2):
        with lock:
            assert lock.is_held() and not lock.lost.done()
            assert lock.contenders() == [lock._holder]
            tokens.append(lock.token)
        assert not lock.is_held() and lock.contenders() == []
    assert tokens[0] < tokens[1]
    assert lock.release() is False
    with pytest.raises(NotHeld, match="'block' is not held"):
        _ = lock.token


@pytest.mark.slow
def test_failed_acquire_names_the_holder_and_does_not_stay_in_the_wait_queue(
    virtual: VirtualCluster, client: Client, other: Client
) -> None:
    with Lock(client, "try", holder="worker 1"):
        for timeout in (0, 0.2):
            late = Lock(other, "try", timeout=timeout)
            assert late.acquire(timeout) is False
            with pytest.raises(NotAcquired, match=r"'try' is held by worker 1 since 20\d\d-"), late:
                raise AssertionError("it is held")
            assert late.contenders() == ["worker 1"]
    with late:
        pass


def test_lock_is_granted_in_request_order(virtual: VirtualCluster, client: Client) -> None:
    order: list[int] = []

    def work(number: int) -> None:
        with Lock(client, "order"):
            order.append(number)

    with Lock(client, "order") as first:
        for number in range(5):
            virtual.spawn(work, number)
            virtual.wait_until(lambda number=number: len(first.contenders()) == number + 2)
        first.release()
        virtual.wait_until(lambda: len(order) == 5)
        first.acquire()
    assert order == sorted(order)


def test_renewed_lock_outlives_its_ttl_and_an_unrenewed_lock_is_lost(
    virtual: VirtualCluster, client: Client, other: Client
) -> None:
    renewed, left = Lock(client, "renewed", ttl=1), Lock(client, "left", ttl=1, renew=False)
    renewed.acquire()
    left.acquire()
    token, lost = left.token, list[object]()
    left.lost.add_done_callback(lost.append)
    virtual.wait_until(lambda: lost, 1)
    assert not left.is_held() and left.token == token
    with Lock(other, "left") as next_one:
        assert next_one.token > token
        with pytest.raises(LockLost, match=f"'left' was lost while it was held with token {token}"):
            left.extend()
        assert left.release() is False
    assert renewed.is_held()
    assert Lock(other, "renewed").acquire(0) is False
    assert renewed.release() is True


@pytest.mark.slow
def test_extend_sets_the_ttl(virtual: VirtualCluster, client: Client) -> None:
    with Lock(client, "extend", ttl=1, renew=False) as lock:
        lock.extend(60)
        virtual.sleep(50)
        assert lock.is_held()


def test_a_lock_may_be_released_within_its_block(client: Client) -> None:
    with Lock(client, "early") as lock:
        assert lock.release() is True


@pytest.mark.slow
def test_holder_learns_within_the_ttl_that_its_lock_was_broken(
    virtual: VirtualCluster, client: Client, other: Client
) -> None:
    lock = Lock(client, "broken", ttl=1)

    def use() -> None:
        with lock:
            assert Lock(other, "broken").break_lock() is True
            lock.lost.result(1)
            assert not lock.is_held()

    with pytest.raises(LockLost):
        use()
    assert Lock(other, "broken").break_lock() is False


def test_only_an_rlock_is_reentrant(client: Client) -> None:
    with Lock(client, "one") as lock:
        with pytest.raises(InvalidArgument, match="already holds 'one'"):
            lock.acquire()
        assert lock.is_held()
    with RLock(client, "one") as again:
        with again:
            assert Lock(client, "one").acquire(0) is False
        assert again.is_held()
    assert Lock(client, "one").contenders() == []


def test_read_locks_are_shared_but_exclude_writers_and_semaphores_enforce_their_limit(client: Client) -> None:
    with ReadLock(client, "shared"), ReadLock(client, "shared"):
        assert WriteLock(client, "shared").acquire(0) is False
    with WriteLock(client, "shared"):
        assert ReadLock(client, "shared").acquire(0) is False
    with Semaphore(client, "slots", 2) as one, Semaphore(client, "slots", 2) as two:
        assert one.token < two.token
        assert Semaphore(client, "slots", 2).acquire(0) is False
        with pytest.raises(InvalidArgument, match="has the limit 2, not 3"):
            Semaphore(client, "slots", 3).acquire()


def test_election_observe_yields_each_new_leader(client: Client, other: Client) -> None:
    seen: list[Holder | None] = []
    first, second = Election(client, "lead", "address 1"), Election(other, "lead", "address 2")
    leaders = second.observe()
    assert next(leaders) is None and second.leader() is None
    with first:
        assert first.is_leader() and not second.is_leader()
        assert next(leaders) == second.leader() == Holder(first._holder, "address 1", first.token)
        waiting = threading.Thread(target=second.campaign)
        waiting.start()
        wait_until(lambda: len(first.contenders()) == 2, "it waits")
    waiting.join()
    assert next(leaders) == Holder(second._holder, "address 2", second.token)

    async def observe() -> None:
        election = AsyncElection(client, "lead")
        async for leader in election.observe():
            seen.append(leader)
            if leader is None:
                break
            assert leader == await election.leader()
            await asyncio.to_thread(second.resign)

    asyncio.run(observe())
    assert [leader and leader.value for leader in seen] == ["address 2", None]


@pytest.mark.slow
def test_group_observe_yields_the_members_after_each_join_leave_and_expiry(
    virtual: VirtualCluster, client: Client, other: Client
) -> None:
    first, second = Group(client, "workers", 1), Group(other, "workers", 2, ttl=1, renew=False)
    changes = first.observe()
    assert next(changes) == []
    with first:
        assert [member.value for member in next(changes)] == [1]
        second.join()
        assert [member.value for member in next(changes)] == [1, 2] == [each.value for each in second.members()]
        assert [member.value for member in next(changes)] == [1]  # The lease has ended.
    assert next(changes) == []


def test_participants_enter_and_leave_a_double_barrier_together(client: Client) -> None:
    begun, ended = list[int](), list[int]()

    def work(number: int) -> None:
        barrier = DoubleBarrier(client, "barrier", 3)
        for rounds in range(1, 6):
            begun.append(number)
            assert barrier.enter(30)
            assert len(begun) >= 3 * rounds
            ended.append(number)
            assert barrier.leave(30)
            assert len(ended) >= 3 * rounds

    assert DoubleBarrier(client, "barrier", 3).enter(0.1) is False
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(work, range(3)))
    assert len(ended) == 15


@pytest.mark.slow
def test_double_barrier_leave_returns_once_a_dead_participants_lease_expires(
    virtual: VirtualCluster, client: Client
) -> None:
    dead, alive = DoubleBarrier(client, "dead", 2, ttl=1, renew=False), DoubleBarrier(client, "dead", 2)
    entered = virtual.spawn(dead.enter, 30)
    assert alive.enter(30) and entered.result()
    with pytest.raises(InvalidArgument, match="the barrier 'dead' has the limit 2, not 3"):
        DoubleBarrier(client, "dead", 3).enter()
    assert alive.leave(30) is True


def test_counter_counts_each_concurrent_add_once_and_supports_compare_and_set(client: Client, other: Client) -> None:
    with ThreadPoolExecutor(4) as pool:
        sums = list(pool.map(lambda number: Counter((client, other)[number % 2], "hits").add(), range(40)))
    assert sorted(sums) == list(range(1, 41))
    hits = Counter(client, "hits")
    assert hits.value() == 40
    assert hits.compare_and_set(39, 0) is False and hits.compare_and_set(40, 7) is True
    with pytest.raises(InvalidArgument, match=r"the counter 'hits' is int, and 0\.5 is float"):
        hits.add(0.5)
    assert Counter(client, "misses", 0.5).value() == 0.5
    assert asyncio.run(AsyncCounter(client, "hits").add(-8)) == -1


@pytest.mark.slow
def test_lock_stays_held_when_the_raft_leader_is_killed(virtual: VirtualCluster, client: Client) -> None:
    with Lock(client, "leader", ttl=5) as lock:
        leader = client.status()["leader"]
        virtual.kill(leader)
        assert Lock(client, "leader").acquire(0) is False
        assert lock.is_held()
        virtual.restart(leader)


@pytest.mark.slow
def test_a_paused_holder_is_replaced_and_its_late_write_is_refused(
    virtual: VirtualCluster, client: Client, other: Client
) -> None:
    """The test stops the lock's renewal, as if the holder's process were paused."""
    resource = Resource()
    paused = Lock(client, "paused", ttl=1)
    paused.acquire()
    resource.write("first", paused.token)
    paused._keepalive.remove(paused._hold)  # type: ignore[arg-type]
    with Lock(other, "paused") as lock:
        resource.write("second", lock.token)
        with pytest.raises(PermissionError, match="is stale"):
            resource.write("third", paused.token)
        assert not paused.is_held()
    assert resource.written == ["first", "second"]


@pytest.mark.slow
def test_closing_a_client_marks_its_locks_as_lost(virtual: VirtualCluster) -> None:
    with Client(virtual.url) as client:
        lock = Lock(client, "closed", ttl=1)
        lock.acquire()
        assert lock.is_held()
    lock.lost.result(0)
    assert not lock.is_held()


@pytest.mark.slow
def test_forked_child_neither_holds_nor_releases_its_parents_lock(client: Client, other: Client) -> None:
    with Lock(client, "fork") as lock:
        child = os.fork()
        if child == 0:
            os._exit(lock.is_held() or lock.release())
        assert os.waitpid(child, 0)[1] == 0
        assert lock.is_held() and Lock(other, "fork").acquire(0) is False


@pytest.mark.slow
def test_async_lock_excludes_tasks_and_survives_a_cancelled_task(virtual: VirtualCluster, client: Client) -> None:
    inside: list[int] = []

    async def work(number: int) -> None:
        async with AsyncLock(client, "async") as lock:
            inside.append(number)
            await asyncio.sleep(0.01)
            assert inside[-1] == number and lock.is_held()

    async def run() -> None:
        tasks = [asyncio.create_task(work(number)) for number in range(6)]
        await asyncio.sleep(0.02)
        tasks[1].cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        assert all(task.cancelled() or task.exception() is None for task in tasks)
        assert await AsyncLock(client, "async").acquire(5)

    virtual.run(run())
    assert len(inside) >= 5


@pytest.mark.slow
def test_all_locks_of_a_client_are_renewed_by_one_transition(
    virtual: VirtualCluster, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    renewals: list[int] = []
    propose = Client.propose_async

    def count(self: Client, transition: Any, *arguments: Any, **options: Any) -> Any:
        if transition["op"] == "renew":
            renewals.append(len(transition["tickets"]))
        return propose(self, transition, *arguments, **options)

    monkeypatch.setattr(Client, "propose_async", count)
    locks = [Lock(other, f"many {number}", ttl=3) for number in range(100)]
    for lock in locks:
        assert lock.acquire()
    virtual.wait_until(lambda: renewals[-2:] == [100, 100])
    assert all(lock.is_held() for lock in locks)
    for lock in locks:
        assert lock.release()
    assert locks[0]._keepalive._holds == {}
