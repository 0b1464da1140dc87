"""Tests for how 0.9.0 guesses which acquisition a caller means after a shared lock object was lost and reacquired.

The guesses are frozen, because programs rely on them.  They are not all right: see `_compat/guesses.py`, which also
defines *replaced*, *abandoned* and *overtaken*.  A *standing* thread or task is a long-lived worker that was not
started for one acquisition.  `shared_locks.py` is the seeded search for these guesses.
"""

import asyncio
import contextvars
import gc
import queue
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.pool import ThreadPool
from unittest import mock

import pytest
from lock_threads import Gate, Inbox, lose_unseen, started, token_of, wait_until_idle
from raftplug_primitives import (
    AsyncLock,
    Lock,
    LockingQueue,
    LockLost,
    RLock,
    Semaphore,
)
from raftplug_primitives._compat.latecomers import Latecomers
from raftplug_primitives._compat.stacks import consumers_among, executor_calls, idle_pool_threads
from shared_locks import Actor, result_of, run_seed

from support.waiting import wait_until


@pytest.mark.parametrize("first", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in (10, 20, 30))])
def test_job_that_lost_a_shared_lock_never_acts_as_the_next_holder_in_random_runs(virtual, first):
    for seed in range(first, first + 10):
        run_seed(virtual, seed)


@pytest.mark.parametrize("seed", [50, 102, 212, 250, 1053])
def test_job_that_lost_a_shared_lock_never_acts_as_a_later_holder_for_regression_seeds(virtual, seed):
    run_seed(virtual, seed)


@pytest.mark.parametrize("notice", ["is_held", "lost", "release", "extend", None])
def test_helper_thread_holds_a_reacquired_lock_only_if_the_acquirer_saw_the_loss(virtual, caplog, notice):
    lock = Lock(virtual.client, "leader", ttl=1)

    async def is_held():
        return lock.is_held()

    async def run():
        lock.acquire()
        helper = Actor(virtual, is_task=False)
        assert await helper.do(is_held)
        lost = lock.lost if notice == "lost" else None
        lock.break_lock()
        if notice == "extend":
            with pytest.raises(LockLost):
                lock.extend()
        await (lost or asyncio.sleep(1))
        if notice in ("is_held", "release"):
            assert not getattr(lock, notice)()
        lock.acquire()
        assert [await helper.do(is_held) for _ in range(3)] == [bool(notice)] * 3
        await helper.end()

    virtual.run(run())
    assert caplog.text.count("its own Lock object") == (not notice)


def test_is_held_is_true_in_a_pool_thread_that_was_idle_while_the_lock_was_lost_and_reacquired(client):
    lock = Lock(client, "pool")
    with ThreadPoolExecutor(1) as pool:
        thread = pool.submit(threading.current_thread).result()
        for _ in range(2):
            lock.break_lock()
            wait_until(lambda: thread in idle_pool_threads(), "the pool is idle")
            assert lock.acquire(0)
            assert pool.submit(lock.is_held).result()
        assert pool.submit(lock.release).result()


@pytest.mark.parametrize("kind", [queue.Queue, queue.SimpleQueue, Inbox])
@pytest.mark.parametrize("sees_loss", [True, False])
def test_is_held_is_true_in_workers_after_reacquisition_if_they_were_idle_or_one_saw_the_loss(client, kind, sees_loss):
    lock, inboxes, results = Lock(client, f"standing {kind} {sees_loss}", ttl=1), [kind(), kind()], queue.Queue()

    def work(inbox):
        while True:
            if not (job := inbox.get()):
                return
            results.put(job())

    workers = [started(partial(work, each)) for each in inboxes]
    lock.acquire()
    lose_unseen(lock)
    inboxes[0].put(lock.is_held if sees_loss else bool)
    assert not results.get()
    if kind is not Inbox:
        wait_until_idle(*workers)
    lock.acquire()
    for inbox, job in zip([*inboxes, inboxes[1]], [lock.is_held, lock.is_held, lock.release], strict=True):
        inbox.put(job)
        assert results.get() == (sees_loss or kind is not Inbox)
    for inbox in inboxes:
        inbox.put(None)


@pytest.mark.parametrize("case", ["standing", "started for it", "within its job"])
def test_is_held_is_true_after_reacquisition_only_in_a_long_lived_worker_that_was_between_jobs(client, case):
    lock, signal, results = Lock(client, f"signal {case}", ttl=1), threading.Semaphore(0), queue.Queue()

    def work():
        for _ in range(1 if case == "within its job" else 2):
            signal.acquire()
            results.put(lock.is_held())
        if case == "within its job":
            signal.acquire()
            results.put(lock.is_held())

    worker = None if case == "started for it" else started(work)
    lock.acquire()
    worker = worker or started(work)
    lose_unseen(lock)
    signal.release()
    assert not results.get()
    lock.acquire()
    signal.release()
    assert results.get() == (case == "standing")


def test_is_held_turns_true_again_in_a_queue_consumer_task_when_a_lost_lock_is_reacquired(virtual):
    lock, jobs, held = AsyncLock(virtual.client, "standing", ttl=1), asyncio.Queue(), []

    async def work():
        while await jobs.get():
            held.append(lock.is_held())

    async def run():
        worker = asyncio.create_task(work())
        for change in (lock.acquire, lock.break_lock, lock.acquire):
            await change()
            await asyncio.sleep(1)
            jobs.put_nowait(True)
            await asyncio.sleep(1)
        worker.cancel()

    virtual.run(run())
    assert held == [True, False, True]


@pytest.mark.parametrize("through", [asyncio.shield, partial(asyncio.wait_for, timeout=5), asyncio.create_task])
def test_stale_task_cannot_release_a_reacquired_lock_by_calling_release_in_a_subtask(virtual, through):
    lock = AsyncLock(virtual.client, "shielded")

    async def request():
        await lock.break_lock()
        await lock.acquire()

    async def run():
        worker = Actor(virtual, is_task=True)
        for _ in range(2):
            await asyncio.create_task(request())
        assert not await worker.do(lambda: through(lock.release()))
        assert await lock.locked()
        await worker.end()

    virtual.run(run())


@pytest.mark.parametrize("kind", [ThreadPoolExecutor, ThreadPool])
def test_is_held_stays_false_in_a_running_pool_job_after_its_lost_lock_is_reacquired(client, kind):
    lock, gate, results = Lock(client, f"polled {kind}"), Gate(), queue.Queue()
    with kind(1) as pool:
        submit = pool.apply_async if kind is ThreadPool else pool.submit
        submit(gate)
        gate()
        lock.acquire()
        submit(lambda: (gate(), results.put([lock.is_held() for _ in range(3)])))
        gate.reached()
        lock.break_lock()
        lock.acquire(0)
        gate.open()
        assert results.get() == [False] * 3


def test_worker_thread_sees_the_new_token_when_it_starts_its_next_job_after_a_loss(client):
    lock, gate, seen = Lock(client, "rounds", ttl=1), Gate(), []

    def work():
        for _ in range(2):
            gate()
            seen.append(lock.token)
            gate()
            seen.append(lock.is_held())

    worker = started(work)
    lock.acquire()
    first = lock.token
    gate()
    gate.reached()
    lose_unseen(lock)
    lock.acquire()
    gate.open()
    gate()
    gate()
    worker.join()
    assert seen == [first, False, lock.token, True]


@pytest.mark.parametrize("is_queued", [True, False])
def test_pool_call_can_release_a_reacquired_lock_only_if_submitted_after_the_reacquisition(client, is_queued):
    lock, gate = Lock(client, f"busy {is_queued}"), Gate()
    with ThreadPoolExecutor(1) as pool:
        lock.acquire()
        pool.submit(gate)
        gate.reached()
        call = is_queued and pool.submit(lock.release)
        lock.break_lock()
        lock.acquire(0)
        call = call or pool.submit(lock.release)
        gate.open()
        assert call.result() != is_queued


@pytest.mark.parametrize("case", ["job", "bystander", "item", "released"])
def test_first_release_or_consume_by_a_stale_job_returns_false_after_another_thread_reacquires(client, caplog, case):
    gate = Gate()
    if case == "item":
        shared = LockingQueue(client, "scheduled", ttl=1, renew=False)
        shared.put("a")
        take, end = shared.get, shared.consume
    else:
        shared = Lock(client, f"scheduled {case}", ttl=1, renew=False)
        take, end = shared.acquire, shared.release

    def job():
        assert case in ("bystander", "item") or shared.token
        gate()
        return end(), end()

    with ThreadPoolExecutor(1) as pool:
        take()
        running = pool.submit(job)
        gate.reached()
        shared.lost.result(60)
        if case == "released":
            end()
        take()
        shared.extend(60)
        gate.open()
        is_refused = case in ("job", "item")
        assert running.result() == (not is_refused, is_refused)
    assert caplog.text.count("may still work") == is_refused


def test_new_thread_sees_the_current_rlock_token_after_an_ended_thread_lost_the_lock(virtual):
    lock = RLock(virtual.client, "reentered")
    virtual.spawn(lambda: [lock.acquire() for _ in range(3)]).result()
    lock.break_lock()
    with lock:
        assert virtual.spawn(lambda: lock.token).result() == lock.token


def test_task_releasing_its_lost_lock_through_shield_logs_no_warning(virtual, caplog):
    lock = AsyncLock(virtual.client, "own")

    async def run():
        other = Actor(virtual, is_task=True)
        await lock.acquire()
        await lock.break_lock()
        await other.do(lock.acquire)
        assert not await asyncio.shield(lock.release())
        assert not lock.is_held()
        await other.end()

    virtual.run(run())
    assert "may still work" not in caplog.text


def test_lock_remembers_a_lost_acquisition_only_while_a_job_started_under_it_still_runs(virtual):
    lock = Lock(virtual.client, "aged", ttl=1)

    def job():
        assert lock.token
        virtual.sleep(10)
        return lock.release()

    lock.acquire()
    running = virtual.spawn(job)
    for _ in range(5):
        lock.break_lock()
        lock.lost.result()
        lock.acquire()
    assert len(lock._stragglers) == 2
    assert not running.result()
    assert lock.is_held()


@pytest.mark.parametrize("is_task", [True, False])
@pytest.mark.parametrize("case", ["job", "late job", "checks once", "polls", "standing", "started later", "bystander"])
def test_release_of_a_reacquired_lock_returns_false_only_in_a_job_begun_under_the_lost_one(virtual, is_task, case):
    lock = (AsyncLock if is_task else Lock)(virtual.client, "replaced", ttl=1)

    async def token():
        return lock.token

    async def is_held():
        return lock.is_held()

    async def run():
        worker = Actor(virtual, is_task) if case == "standing" else None
        await result_of(lock.acquire())
        if case != "started later":
            worker = worker or Actor(virtual, is_task)
        if case in ("job", "checks once", "polls", "standing"):
            await worker.do(token)
        await result_of(lock.break_lock())
        await lock.lost
        await result_of(lock.acquire())
        worker = worker or Actor(virtual, is_task)
        for look in {"checks once": [is_held], "bystander": [is_held], "polls": [is_held] * 2}.get(case, [token] * 2):
            assert await worker.do(look)
        has_released = await worker.do(lambda: result_of(lock.release()))
        await worker.end()
        return has_released

    assert virtual.run(run()) == (case not in ("job", "late job", "checks once"))


@pytest.mark.parametrize("through", [lambda call: call, asyncio.shield], ids=["directly", "shielded"])
def test_unreleased_lost_lock_does_not_keep_finished_tasks_alive(virtual, through):
    lock, results = AsyncLock(virtual.client, "unreleased"), weakref.WeakSet()

    async def request():
        await through(lock.acquire())
        await lock.break_lock()
        results.add(result := Gate())
        return result

    async def run():
        for _ in range(3):
            await asyncio.create_task(request())
        await lock.acquire()

    virtual.run(run())
    gc.collect()
    assert not results


def test_held_lock_inspects_a_helper_threads_stack_only_once(virtual):
    with (
        Lock(virtual.client, "cheap") as lock,
        mock.patch("raftplug_primitives._compat.workers.own_place") as own_place,
    ):
        assert all(virtual.spawn(lambda: [lock.is_held() and lock.token for _ in range(5)]).result())
    assert own_place.call_count == 1


def test_expiry_of_a_lock_with_renew_false_logs_no_warning(virtual, caplog):
    lock = Lock(virtual.client, "throttle", ttl=1, renew=False)
    for _ in range(2):
        lock.acquire()
        assert virtual.spawn(token_of, lock).result() == lock.token
        virtual.sleep(2)
        lock.release()
    assert "throttle" not in caplog.text


def test_semaphore_acquire_reads_stacks_no_more_often_for_ten_lost_slots_than_for_one(virtual):
    def readings(count):
        slots = Semaphore(virtual.client, f"{count} slots", count, ttl=1)
        for _ in range(count):
            slots.acquire()
        slots.break_lock()
        virtual.sleep(1)
        with mock.patch("sys._current_frames", wraps=sys._current_frames) as frames:
            slots.acquire()
        return frames.call_count

    assert readings(10) == readings(1)


@pytest.mark.parametrize("is_block", [True, False])
def test_holder_keeps_its_lost_token_after_a_nested_acquire_and_release(virtual, is_block):
    lock = Lock(virtual.client, "nested")

    def work():
        token = lock.token
        lock.break_lock()
        with pytest.raises(LockLost):
            lock.extend()
        for _ in range(2):
            assert lock.acquire(0) and lock.release()
        virtual.spawn(lock.acquire).result()
        assert lock.token == token

    if is_block:
        with pytest.raises(LockLost), lock:
            work()
    else:
        lock.acquire()
        work()
        assert not lock.release()
    assert lock.locked()


def test_running_job_keeps_the_old_token_after_reacquisition_despite_a_callback_on_lock_lost(virtual):
    lock = Lock(virtual.client, "callback")
    lock.acquire()
    token = lock.token
    lock.lost.when_done(bool)
    job = virtual.spawn(lambda: virtual.sleep(5) or (lock.token, lock.release()))
    lock.break_lock()
    assert lock.acquire(0)
    assert job.result() == (token, False)


@pytest.mark.parametrize("job_is", ["started for it", "seen at work", "unknown"])
def test_is_held_is_true_in_a_helper_after_reacquisition_once_the_stale_job_has_called_release(virtual, job_is):
    lock = Lock(virtual.client, "late")

    async def is_held():
        return lock.is_held()

    async def run():
        helper = Actor(virtual, is_task=False)
        job = None if job_is == "started for it" else Actor(virtual, is_task=False)
        lock.acquire()
        job = job or Actor(virtual, is_task=False)
        if job_is == "seen at work":
            await job.do(is_held)
        lock.break_lock()
        lock.acquire(0)
        assert not await job.do(lambda: result_of(lock.release()))
        assert await helper.do(is_held) == (job_is == "started for it")  # Otherwise the helper may be the real job.
        await job.end()
        await helper.end()

    virtual.run(run())


@pytest.mark.parametrize("is_queued", [True, False])
def test_is_held_is_true_in_a_pool_helper_after_a_stale_release_only_if_that_job_was_running(client, is_queued):
    lock, gate, later = Lock(client, f"late call {is_queued}"), Gate(), Gate()
    with ThreadPoolExecutor(2) as pool:
        lock.acquire()
        helper = pool.submit(lambda: later() or lock.is_held())
        job = pool.submit(lambda: gate() or is_queued or lock.release())
        job = pool.submit(lock.release) if is_queued else job
        later.reached()
        gate.reached()
        lock.break_lock()
        lock.acquire(0)
        gate.open()
        assert not job.result()
        later.open()
        assert helper.result() != is_queued


@pytest.mark.parametrize("runs_in", ["thread", "executor"])
@pytest.mark.parametrize("kind", [queue.Queue, Inbox])
def test_worker_blocked_on_a_standard_queue_during_reacquisition_can_release_the_new_lock(client, runs_in, kind):
    lock, inbox, results = Lock(client, f"follower {runs_in} {kind}", ttl=1), kind(), queue.Queue()

    def work():
        results.put(lock.token and inbox.get() and lock.release())

    with ThreadPoolExecutor(1) as pool:
        lock.acquire()
        (started if runs_in == "thread" else pool.submit)(work)
        wait_until(lambda: inbox.not_empty._waiters, "the worker waits")
        lock.break_lock()
        lock.lost.result(60)
        lock.acquire()
        inbox.put(True)
        assert results.get() == (kind is queue.Queue)


@pytest.mark.parametrize("case", ["released", "regained", "regained at once", "regained and released"])
def test_with_block_does_not_raise_if_its_lost_lock_was_released_or_reacquired(virtual, case):
    with Lock(virtual.client, "mended", ttl=1) as lock:
        lock.break_lock()
        if case != "regained at once":
            virtual.sleep(1)
        if "regained" in case:
            lock.acquire(0)
        if "released" in case:
            lock.release()
    assert not lock.locked()


def test_stale_tasks_release_returns_false_even_after_two_reacquisitions(virtual):
    lock = AsyncLock(virtual.client, "slow task", ttl=1)

    async def job():
        assert lock.token
        await asyncio.sleep(10)
        return await lock.release()

    async def run():
        await lock.acquire()
        running = asyncio.create_task(job())
        for _ in range(2):
            await lock.break_lock()
            await lock.lost
            await lock.acquire()
        return await running

    assert not virtual.run(run())


def test_lock_remembers_a_bounded_number_of_lost_acquisitions_whose_jobs_still_run(virtual, monkeypatch):
    monkeypatch.setattr("raftplug_primitives._compat.guesses._MAX_LOST", 2)
    lock, jobs = Lock(virtual.client, "bounded", ttl=1), []
    for _ in range(5):
        lock.acquire()
        jobs.append(virtual.spawn(virtual.sleep, 10))
        lock.break_lock()
        lock.lost.result()
    assert len(lock._stragglers) == 2
    jobs[-1].result()


def test_is_held_stays_false_in_a_stale_job_after_reacquisition_even_if_another_thread_saw_the_loss(virtual):
    lock = Lock(virtual.client, "elsewhere", ttl=1)
    job = virtual.spawn(lambda: virtual.sleep(5) or lock.is_held())
    monitor = virtual.spawn(lambda: virtual.sleep(2) or lock.is_held() or virtual.sleep(5))
    lock.acquire()
    lock.break_lock()
    virtual.sleep(3)
    lock.acquire()
    assert not job.result()
    assert not monitor.result()


def test_async_with_raises_lock_lost_despite_nested_acquire_and_release(virtual):
    lock = AsyncLock(virtual.client, "nested task")

    async def run():
        async with lock:
            await lock.break_lock()
            for _ in range(2):
                assert await lock.acquire(0) and await lock.release()

    with pytest.raises(LockLost):
        virtual.run(run())


@pytest.mark.parametrize("has_looked", [True, False])
@pytest.mark.parametrize("acquirer_ends", [True, False])
def test_is_held_stays_false_in_a_worker_that_used_a_lock_whose_loss_went_unseen_until_reacquired(
    client, has_looked, acquirer_ends
):
    lock, inbox, results = Lock(client, f"surprise {has_looked} {acquirer_ends}", ttl=600), queue.Queue(), queue.Queue()

    def work():
        while inbox.get():
            results.put(lock.is_held())

    def look():
        inbox.put(True)
        return results.get()

    def acquire():
        started(lock.acquire).join() if acquirer_ends else lock.acquire(0)

    worker = started(work)
    acquire()
    assert not has_looked or look()
    wait_until_idle(worker)
    lock.break_lock()
    acquire()
    assert look() != has_looked
    assert lock.is_held() != acquirer_ends  # The main thread may be a job too.
    inbox.put(False)


def overtake(lock, acquirer_ends):
    """Acquire twice, so that the second grant reveals the loss of the first.  Return what ends the grace period."""
    for _ in range(2):
        lock.break_lock()
        started(lock.acquire).join() if acquirer_ends else lock.acquire(0)
    return lock._abandoned[0].workers.latecomers._end_grace  # As its timer would, but when the test is ready.


@pytest.mark.parametrize("runs_in", ["thread", "executor", "pool", "consumer"])
@pytest.mark.parametrize("begins", ["at once", "late", "late, after other work"])
@pytest.mark.parametrize("acquirer_ends", [True, False])
def test_is_held_is_false_in_work_started_long_after_an_unreleased_lost_lock_was_reacquired(
    client, caplog, runs_in, begins, acquirer_ends
):
    lock, gate = Lock(client, f"{runs_in} {begins} {acquirer_ends}", ttl=3600), Gate()
    jobs, results = queue.Queue(), queue.Queue()

    def consume():
        while job := jobs.get():
            job()

    def work():
        gate()
        results.put({lock.is_held(), lock.token == lock.holders()[0].token, lock.release()})

    with ThreadPoolExecutor(1) as executor, ThreadPool(1) as pool:
        threads = {executor.submit(threading.current_thread).result(), pool.apply(threading.current_thread)}
        wait_until(lambda: threads <= set(idle_pool_threads()), "the pools are idle")
        wait_until_idle(started(consume))
        submit = {"thread": started, "executor": executor.submit, "pool": pool.apply_async}.get(runs_in, jobs.put)
        end_grace = overtake(lock, acquirer_ends)
        if begins == "late":
            end_grace()
        else:
            submit(work) if begins == "at once" else executor.submit(gate)
            gate.reached()
            end_grace()
            gate.open()
        if begins != "at once":
            submit(work)
            gate()
        assert results.get() == {begins == "at once"}
    jobs.put(None)
    assert ("may still work" in caplog.text) == (begins != "at once")


@pytest.mark.parametrize("case", ["at once", "late", "new task", "task of the holder", "loop has closed"])
def test_is_held_is_true_in_a_task_started_long_after_reacquisition_only_in_the_acquirers_context(virtual, case):
    lock, jobs = AsyncLock(virtual.client, "late task", ttl=3), asyncio.Queue()

    async def is_held():
        await asyncio.sleep(2)
        return lock.is_held()

    async def consume():
        await jobs.get()
        return await is_held()

    async def request():
        await lock.break_lock()
        await lock.acquire()
        return contextvars.copy_context()

    async def run():
        worker = asyncio.create_task(consume())
        contexts = [await asyncio.create_task(request()) for _ in range(2)]
        await asyncio.sleep(2 * (case != "at once"))
        if "task" in case:
            return await asyncio.create_task(is_held(), context=contexts[1] if "holder" in case else None)
        jobs.put_nowait(None)
        return await worker

    if case == "loop has closed":
        for _ in range(2):
            virtual.run(request())
        virtual.sleep(2)
    assert virtual.run(is_held() if "closed" in case else run()) == (case in ("at once", "task of the holder"))


@pytest.mark.parametrize("acquirer_ends", [True, False])
def test_unreleased_lost_lock_makes_is_held_false_in_new_threads_only_until_a_later_acquire(virtual, acquirer_ends):
    lock = Lock(virtual.client, "set aside", ttl=1)

    def acquire():
        return virtual.spawn(lock.acquire, 0).result() if acquirer_ends else lock.acquire(0)

    for _ in range(2):
        lock.break_lock()
        assert acquire()
    virtual.sleep(1)
    assert not virtual.spawn(lock.is_held).result()
    assert not acquire()
    assert virtual.spawn(lock.is_held).result() == acquirer_ends
    lock.break_lock()
    virtual.sleep(1)
    assert acquire()
    assert virtual.spawn(lock.release).result()


@pytest.mark.parametrize("releases", [2, 3])
def test_new_thread_can_release_a_lock_once_every_earlier_acquisition_was_released(virtual, releases):
    lock = Lock(virtual.client, "balanced", ttl=30)
    for _ in range(3):
        lock.break_lock()
        lock.acquire(0)
    for _ in range(releases):
        virtual.spawn(lock.release).result()
    lock.acquire()
    virtual.sleep(30)
    assert virtual.spawn(lock.release).result() == (releases == 3)


@pytest.mark.parametrize(("renew", "grace"), [(True, 10), (False, 7)])
def test_new_threads_see_a_reacquired_lock_as_held_until_the_lost_one_was_due_to_renew_or_expire(virtual, renew, grace):
    lock = Lock(virtual.client, "grace", ttl=30, renew=renew)
    lock.acquire()
    virtual.sleep(20.5)
    lock.break_lock()
    lock.acquire(0)
    virtual.sleep(grace - 1)
    assert virtual.spawn(lock.is_held).result()
    virtual.sleep(2)
    assert not virtual.spawn(lock.is_held).result()


def test_timer_that_inspects_stacks_after_a_reacquisition_does_not_need_a_running_event_loop(client):
    lock = AsyncLock(client, "paused loop", ttl=3600)
    with asyncio.Runner() as runner, mock.patch.object(Latecomers, "_take_census") as take_census:
        for _ in range(2):
            runner.run(lock.break_lock())
            runner.run(lock.acquire(0))
        lock._abandoned[0].workers.latecomers._end_grace()
        assert take_census.called


@pytest.mark.parametrize("case", ["abandoned", "released", "closed", "in use"])
def test_stacks_are_inspected_after_reacquisition_only_if_the_acquirer_never_released_the_lost_lock(
    virtual, caplog, case
):
    lock = Lock(virtual.client, "census", ttl=3)
    lock.acquire()
    lock.break_lock()
    virtual.spawn(lock.acquire).result() if case == "in use" else lock.acquire(0)
    with mock.patch("raftplug_primitives._compat.latecomers.Census") as census:
        if case == "released":
            assert lock.release() and not lock.release()
        elif case == "closed":
            virtual.client.close()
        virtual.sleep(3)
    assert census.call_count == (case == "abandoned")
    assert "Traceback" not in caplog.text


@pytest.mark.parametrize("is_overtaken", [True, False])
def test_thread_that_saw_a_lock_lost_can_release_later_acquisitions_after_acquiring_it_once(virtual, is_overtaken):
    lock = Lock(virtual.client, "takes over", ttl=3)

    def watch():
        lock.is_held()
        lock.break_lock()
        virtual.sleep(2 * (not is_overtaken))
        assert lock.acquire(0) and lock.release()
        virtual.spawn(lock.acquire).result()
        return lock.release()

    virtual.spawn(lock.acquire).result()
    assert virtual.spawn(watch).result()


@pytest.mark.parametrize("reads_token", [True, False])
def test_repeated_is_held_stays_false_after_reacquisition_only_if_the_thread_read_the_old_token(virtual, reads_token):
    lock = Lock(virtual.client, "claimed", ttl=1)

    def poll():
        virtual.sleep(1)
        assert not reads_token or lock.token
        lock.break_lock()
        virtual.sleep(3)
        return [lock.is_held() for _ in range(2)]

    poller = virtual.spawn(poll)
    for _ in range(2):
        virtual.spawn(lock.acquire).result()
        virtual.sleep(3)
    assert poller.result() == [False, not reads_token]


def test_job_that_polled_its_lost_lock_before_reacquisition_cannot_release_the_new_one(virtual):
    lock = Lock(virtual.client, "early polls", ttl=1)

    def job():
        for _ in range(4):
            virtual.sleep(1)
            lock.is_held()
        virtual.sleep(2)
        return lock.release()

    running = virtual.spawn(job)
    virtual.spawn(lock.acquire).result()
    lock.break_lock()
    with Lock(virtual.client, "early polls"):
        virtual.sleep(0.5)
        assert not lock.acquire(0)
        virtual.sleep(4.5)
    lock.acquire()
    assert not running.result()


@pytest.mark.parametrize("backlog", [0, 30])
def test_pending_client_callbacks_do_not_make_is_held_true_in_work_begun_long_after_reacquisition(virtual, backlog):
    lock, held = Lock(virtual.client, "callbacks", ttl=3), []
    for _ in range(2):
        lock.break_lock()
        lock.acquire(0)
    for _ in range(backlog):
        virtual.client.sleep_async(0.5).add_done_callback(lambda _: virtual.sleep(0.1))
    if backlog:
        virtual.sleep(2)
        held.append(virtual.spawn(lock.is_held).result())
    else:
        virtual.client.sleep_async(1.5).add_done_callback(lambda _: held.append(lock.is_held()))
    virtual.sleep(3)
    assert held == [False]


@pytest.mark.parametrize("is_within_job", [True, False])
def test_task_idle_in_wait_for_on_its_queue_can_release_a_reacquired_lock_but_not_mid_job(virtual, is_within_job):
    lock, jobs = AsyncLock(virtual.client, "timed wait", ttl=1), asyncio.Queue()

    async def job():
        await jobs.get()

    async def work():
        await asyncio.wait_for(job() if is_within_job else jobs.get(), 30)
        return await lock.release()

    async def run():
        worker = asyncio.create_task(work())
        for change in (lock.acquire, lock.break_lock, lock.acquire):
            await change()
            await asyncio.sleep(1)
        jobs.put_nowait(None)
        return await worker

    assert virtual.run(run()) != is_within_job


@pytest.mark.parametrize("is_released", [True, False])
def test_already_running_pool_call_can_consume_a_locking_queue_item_that_was_lost_and_refetched(client, is_released):
    items, gate = LockingQueue(client, f"older {is_released}", ttl=1, renew=False), Gate()
    items.put("a")
    with ThreadPoolExecutor(1) as pool:
        loop = pool.submit(lambda: gate() or (items.token and items.consume()))
        gate.reached()
        items.get()
        items.lost.result(60)
        if is_released:
            items.release()
        started(items.get).join() if is_released else items.get()
        gate.open()
        assert loop.result()


@pytest.mark.parametrize("is_released", [True, False])
def test_lock_lost_future_is_pending_again_for_a_polling_thread_after_reacquisition(virtual, is_released):
    lock = Lock(virtual.client, "watched")

    async def is_lost():
        return lock.lost.done()

    async def run():
        watcher = None if is_released else Actor(virtual, is_task=False)
        lock.acquire()
        watcher = watcher or Actor(virtual, is_task=False)
        assert not await watcher.do(is_lost)
        lock.break_lock()
        await asyncio.sleep(5)
        if is_released:
            lock.release()
        await virtual.spawn(lock.acquire) if is_released else lock.acquire()
        assert [await watcher.do(is_lost) for _ in range(2)] == [not is_released, False]
        await watcher.end()

    virtual.run(run())


@pytest.mark.parametrize("is_task", [True, False])
def test_worker_that_only_reads_the_token_keeps_the_lost_token_after_reacquisition(virtual, is_task):
    lock = AsyncLock(virtual.client, "writes")

    async def token():
        return lock.token

    async def run():
        worker = Actor(virtual, is_task)
        await lock.acquire()
        first = lock.token
        await lock.break_lock()
        await lock.acquire(0)
        assert [await worker.do(token) for _ in range(3)] == [first] * 3
        await worker.end()

    virtual.run(run())


@pytest.mark.parametrize("is_consumer", [True, False])
def test_task_started_before_a_lock_loss_can_release_the_reacquired_lock_only_if_a_queue_consumer(virtual, is_consumer):
    lock, jobs, held = AsyncLock(virtual.client, "dedicated", ttl=1), asyncio.Queue(), []

    async def work():
        for _ in range(2):
            await (jobs.get() if is_consumer else asyncio.sleep(3))
            held.append(lock.is_held())
        return await lock.release(), await lock.release()

    async def run():
        await lock.acquire()
        worker = asyncio.create_task(work())
        for change in (lock.break_lock, lock.acquire):
            await change()
            await asyncio.sleep(2)
            jobs.put_nowait(None)
            await asyncio.sleep(2)
        return await worker

    assert virtual.run(run()) == (is_consumer, False)
    assert held == [False, is_consumer]


def test_after_a_failed_acquire_only_already_running_threads_see_the_lost_token(virtual):
    lock = Lock(virtual.client, "cleared", ttl=1)
    job = virtual.spawn(lambda: (virtual.sleep(5), token_of(lock))[1])
    token = virtual.spawn(lambda: lock.acquire() and lock.token).result()
    lock.break_lock()
    with Lock(virtual.client, "cleared"):
        virtual.sleep(2)
        assert not lock.acquire(0)
        assert virtual.spawn(token_of, lock).result() is None
        assert job.result() == token


@pytest.mark.parametrize("kind", [queue.Queue, queue.SimpleQueue])
def test_queue_worker_can_release_a_reacquired_lock_if_the_lost_one_was_released_first(client, kind):
    lock, jobs = Lock(client, f"lazy {kind}"), kind()
    lock.acquire()
    worker = started(lambda: lock.token and jobs.get()())
    wait_until_idle(worker)
    lock.break_lock()
    assert not lock.release()
    started(lock.acquire).join()
    jobs.put(lock.release)
    worker.join()
    assert not lock.locked()


@pytest.mark.parametrize("case", ["semaphore", "released by another"])
def test_helper_thread_can_release_a_reacquired_semaphore_if_it_is_not_tied_to_the_lost_slot(client, case):
    lock, gate = Semaphore(client, case, 2 if case == "semaphore" else 1), Gate()
    lock.acquire()
    helper = started(lambda: (lock.token, gate(), lock.release()))
    gate.reached()
    lock.break_lock()
    lock.release() if case == "semaphore" else started(lock.release).join()
    started(lock.acquire).join()
    gate.open()
    helper.join()
    assert not lock.holders()


def test_is_held_is_true_after_reacquisition_only_in_the_worker_that_itself_saw_the_loss(client):
    lock, inboxes, held = Lock(client, "siblings", ttl=1), [queue.Queue(), queue.Queue()], queue.Queue()

    def consume(inbox):
        while inbox.get():
            held.put(lock.is_held())

    lock.acquire()
    workers = [started(partial(consume, each)) for each in inboxes]
    lose_unseen(lock)
    inboxes[0].put(True)
    assert not held.get()
    wait_until_idle(*workers)
    lock.acquire()
    for inbox, has_seen_loss in zip(inboxes, [True, False], strict=True):
        inbox.put(True)
        inbox.put(False)
        assert held.get() == has_seen_loss


@pytest.mark.parametrize("losses", [0, 3])
def test_executor_call_that_raises_under_a_lock_frees_its_arguments_without_gc(client, request, losses):
    other, gate = Lock(client, f"beside {losses}", ttl=3600), Gate()

    def job(_):
        with Lock(client, "arguments"):
            gate()
            raise ValueError

    request.addfinalizer(gc.enable if gc.isenabled() else gc.disable)
    gc.disable()
    argument = Gate()
    reference = weakref.ref(argument)
    with ThreadPoolExecutor(1) as pool:
        callbacks = pool.submit(job, argument)._done_callbacks
        gate.reached()
        for _ in range(losses):
            other.acquire(0)
            other.break_lock()
        gate.open()
    assert len(callbacks) <= 1
    del argument
    assert reference() is None


@pytest.mark.parametrize("is_idle", [True, False])
def test_looping_task_that_saw_the_loss_holds_the_reacquired_lock_in_its_next_round(virtual, is_idle):
    lock, signal, held = AsyncLock(virtual.client, "standing", ttl=1), asyncio.Event(), []

    async def work():
        for _ in range(2):
            await (signal.wait() if is_idle else asyncio.sleep(3))
            signal.clear()
            held.append(lock.is_held())

    async def run():
        worker = asyncio.create_task(work())
        await lock.acquire()
        for change in (lock.break_lock, lock.acquire):
            await change()
            await asyncio.sleep(2)
            signal.set()
            await asyncio.sleep(2)
        await worker

    virtual.run(run())
    assert held == [False, True]


@pytest.mark.parametrize("is_lost", [True, False])
def test_token_read_by_an_unrelated_thread_warns_once_after_a_lost_lock_was_released(client, caplog, is_lost):
    lock = Lock(client, f"unknown {is_lost}")
    lock.acquire()
    if is_lost:
        lock.break_lock()
    lock.release()
    with lock, ThreadPoolExecutor(1) as pool:
        assert lock.token == pool.submit(contextvars.copy_context().run, lambda: lock.token).result()
        assert "a new Lock" not in caplog.text
        assert list(pool.map(lambda _: lock.token, range(2))) == [lock.token] * 2
    assert caplog.text.count("a new Lock") == is_lost


def test_idle_worker_detection_ignores_a_thread_blocked_on_a_queue_inside_a_job():
    connections = queue.Queue()

    def job():
        connections.get()

    workers = [started(job), started(lambda: [job()])]
    wait_until(lambda: len(connections.not_empty._waiters) == 2, "both wait")
    assert consumers_among(workers) == workers[:1]
    for each in workers:
        connections.put(each)


@pytest.mark.parametrize("is_enabled", [True, False])
def test_stack_inspection_temporarily_disables_gc_on_interpreters_older_than_3_12(monkeypatch, request, is_enabled):
    states = []
    monkeypatch.setattr(sys, "_current_frames", lambda: states.append(gc.isenabled()) or {})
    request.addfinalizer(gc.enable if gc.isenabled() else gc.disable)
    gc.enable() if is_enabled else gc.disable()
    executor_calls([])
    consumers_among([])
    idle_pool_threads()
    assert states == [is_enabled and sys.version_info >= (3, 12)] * 3
    assert gc.isenabled() == is_enabled


@pytest.mark.parametrize("looks", [True, False])
def test_main_thread_can_release_a_lock_that_a_periodic_job_reacquired(virtual, looks):
    lock = Lock(virtual.client, "reports", ttl=1)
    for _ in range(2):
        lock.break_lock()
        virtual.sleep(1)
        assert virtual.spawn(lambda: (looks and lock.is_held()) or lock.acquire(0)).result()
    assert lock.release()


@pytest.mark.slow
def test_number_of_remembered_unreleased_acquisitions_is_bounded(virtual):
    lock = AsyncLock(virtual.client, "throttle", ttl=1, renew=False)
    for _ in range(70):
        assert virtual.run(lock.acquire())
    assert (len(lock._granted), len(lock._abandoned)) == (1, 64)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Lock, AsyncLock])
def test_periodic_job_that_shares_a_lock_between_ticks_reacquires_it_after_a_loss(virtual, kind):
    lock = kind(virtual.client, "reports", ttl=1)

    async def async_tick():
        return lock.is_held() or await lock.acquire(0)

    def tick():
        if kind is AsyncLock:
            return virtual.run(async_tick())
        return virtual.spawn(lambda: lock.is_held() or lock.acquire(0)).result()

    assert tick() and Lock(virtual.client, "reports").break_lock()
    virtual.sleep(1)
    assert tick() and tick() and tick()
