"""A former holder never passes for the present one, and whatever has a name can be deleted."""

import asyncio
import inspect
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from raftplug_primitives import (
    AsyncLock,
    AsyncLockingQueue,
    AsyncRLock,
    AsyncSemaphore,
    Counter,
    Lease,
    Lock,
    LockingQueue,
    Primitives,
    Queue,
    Value,
    callers,
    machine,
)
from raftplug_primitives._compat import lacks_operation

from raftplug import ApplyContext


async def directly(lock):
    return await lock.acquire()


async def in_a_task(lock):
    return await asyncio.create_task(lock.acquire())


async def in_a_function_of_a_task(lock):
    return await asyncio.create_task(directly(lock))


@pytest.mark.parametrize("is_used_by_parent", [False, True])
@pytest.mark.parametrize("acquire", [directly, in_a_task, in_a_function_of_a_task])
@pytest.mark.parametrize("kind", [AsyncLock, AsyncRLock, partial(AsyncSemaphore, limit=1)])
def test_a_task_whose_lock_expired_cannot_use_that_of_the_next(virtual, kind, acquire, is_used_by_parent):
    lock = kind(virtual.client, "shared", ttl=1, renew=False)
    acquired, overtaken, finished = (asyncio.Event() for _ in range(3))

    async def first():
        await acquire(lock)
        token = lock.token
        virtual.sleep(2)
        acquired.set()
        await overtaken.wait()
        assert lock.token == token
        for _ in range(2):
            assert not lock.is_held() and not await lock.release()
        finished.set()

    async def second():
        await acquired.wait()
        await acquire(lock)
        await lock.extend(60)
        overtaken.set()
        await finished.wait()
        assert lock.is_held() and await lock.release()

    async def run():
        if is_used_by_parent:
            assert not lock.is_held()
        await asyncio.gather(first(), second())

    assert inspect.iscoroutinefunction(lock.acquire)
    virtual.run(run())


@pytest.mark.parametrize("acquire", [directly, in_a_task, in_a_function_of_a_task])
def test_a_task_acquires_a_lost_lock_again_without_releasing_it(virtual, acquire):
    async def run():
        lock = AsyncLock(virtual.client, "again", ttl=1, renew=False)
        for _ in range(4):
            virtual.sleep(2)
            assert await acquire(lock) and lock.is_held()
        assert await asyncio.create_task(lock.release()) and not await lock.locked()

    virtual.run(run())


def test_tasks_consume_the_items_that_they_got_through_other_tasks(virtual):
    jobs = AsyncLockingQueue(virtual.client, "jobs")
    both = asyncio.Barrier(2)

    async def work():
        item = await asyncio.create_task(jobs.get())
        await both.wait()
        assert await (jobs.consume() if item == "a" else jobs.release())

    async def run():
        await jobs.put_all("ab")
        await asyncio.gather(work(), work())
        assert await jobs.size() == 1 and await jobs.get() == "b"

    virtual.run(run())


def test_a_thread_that_fails_to_regain_a_lock_does_not_hold_it(client):
    lock = Lock(client, "regain", ttl=1, renew=False)
    assert lock.acquire()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: lock.acquire() and lock.extend(60)).result()
        assert not (lock.acquire(0) or lock.is_held() or lock.release() or lock.release())
        assert pool.submit(lock.release).result()


def test_a_lease_excludes_a_process_with_the_same_host_name_and_id(virtual, monkeypatch):
    assert Lease(virtual.client, "hourly").obtain() and Lease(virtual.client, "hourly").obtain()
    monkeypatch.setattr(callers, "_process", {})
    other = Lease(virtual.client, "hourly")
    assert not other.obtain() and not other.release()


def test_counters_and_queues_can_be_deleted(virtual, monkeypatch):
    monkeypatch.setattr(machine, "_CLEARED_ITEMS", 2)
    counter = Counter(virtual.client, "hits", 5)
    assert [counter.add(), counter.delete(), counter.delete(), counter.value()] == [6, True, False, 5]
    jobs = LockingQueue(virtual.client, "jobs")
    jobs.put_all("abcdef")
    assert jobs.get() == "a"
    Queue(virtual.client, "jobs").clear()
    assert len(jobs) == 1 and jobs.consume()


def test_deletion_leaves_nothing_behind_and_needs_version_4():
    state = Primitives()
    at = ApplyContext()
    state.apply_at({"op": "counter_add", "name": "a", "amount": 1, "default": 0}, at)
    state.apply_at({"op": "put", "name": "a", "values": [1, "two"], "priority": 0}, at)
    for op in ("counter_delete", "queue_clear"):
        at.version = 3
        with pytest.raises(ValueError, match="is wanted") as refusal:
            state.apply_at({"op": op, "name": "a"}, at)
        assert lacks_operation(str(refusal.value))
        at.version = 4
        state.apply_at({"op": op, "name": "a"}, at)
    assert state.size() == 0 and state.digest() == Primitives().digest()


def test_closing_an_observer_ends_its_wait_at_once(virtual):
    observer = Value(virtual.client, "quiet").observe()
    seen = virtual.spawn(list, observer)
    virtual.sleep(1)
    observer.close()
    assert seen.result(0.1) == [None]
