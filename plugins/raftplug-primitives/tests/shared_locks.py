"""A seeded search: threads, pools and tasks share one lock object, and an oracle knows who works under which token.

    python plugins/raftplug-primitives/tests/shared_locks.py --seeds 500

*Requests* acquire the lock and hand the work to a *job*, which checks the lock and releases it.  Meanwhile the lock is
lost.  No job may see a later token than its own, or end an acquisition that another job still works under.  A job with
a dedicated thread or task must also find the lock that it holds.  Afterwards a periodic job must survive losses, and a
*monitor* that polls the lock must find it again.

Each seed begins with *orderly terms*, each released before the next: there any caller acts for the holder, as with
`threading.Lock`.  It ends with *late steps*, which the job of an overtaken lock runs in new threads or tasks.
"""

import argparse
import asyncio
import contextvars
import inspect
import logging
import random
import sys
from collections import deque
from dataclasses import dataclass

from raftplug_primitives import AsyncLock, AsyncSemaphore, Lock, NotHeld, Semaphore

from raftplug import Future
from raftplug.testing import VirtualCluster

TTL = 3


class Actor:
    """A thread or a task that runs the coroutine functions that it is given.  Its creator starts it."""

    def __init__(self, cluster, is_task):
        self._order = Future()
        self._ended = asyncio.create_task(self._as_task(self._order)) if is_task else None
        self._ended = self._ended or cluster.spawn(self._as_thread, self._order)

    async def _as_task(self, order):
        while order:
            order = await self._obey(*await order)

    def _as_thread(self, order):
        while order:
            try:
                self._obey(*order.result()).send(None)  # With a plain lock, it never suspends.
            except StopIteration as end:
                order = end.value

    async def _obey(self, function, outcome, next_order):
        try:
            outcome.set_result(function and await function())
        except Exception as error:
            outcome.set_exception(error)
        return function and next_order

    async def do(self, function):
        order, self._order, outcome = self._order, Future(), Future()
        order.set_result((function, outcome, self._order))
        return await outcome

    async def end(self):
        await self.do(None)
        await self._ended
        await asyncio.sleep(0.001)


@dataclass(eq=False)
class Job:
    token: int
    actor: Actor | None  # None while it waits for the pool.
    is_known: bool  # Whether the lock object can tell which acquisition this job belongs to.
    is_lost: bool = False
    losses_seen: int = 0
    supervisor: Actor | None = None  # The job's request, if that keeps running to release the lock.


async def result_of(call):
    return await call if inspect.isawaitable(call) else call


class Search:
    def __init__(self, cluster, seed):
        self.cluster = cluster
        self.random = random.Random(seed)
        self.is_async = seed % 2 == 1
        kind, other, *limit = self.random.choice([(Lock, AsyncLock), (Semaphore, AsyncSemaphore, 1)])
        self.lock = (other if self.is_async else kind)(cluster.client, f"lock {seed}", *limit, ttl=TTL)
        self.oracle = other(cluster.client, f"lock {seed}", *limit)
        self.actors = []
        self.jobs = []
        self.trace = []
        self.has_shielded_acquire = False
        self.dispatcher = self.actor() if self.random.random() < 0.4 else None  # It makes all requests.
        self.pool = [self.actor() for _ in range(self.random.choice([0, 0, 1, 3]))]
        self.idle = deque(self.pool)
        self.monitor = self.actor()
        self.has_heir = self.is_async and self.random.random() < 0.3  # The parent of all tasks uses the lock too.
        self.supervised = 0 if self.pool else self.random.choice([0, 0.5, 1])  # The share of jobs with a supervisor.

    def actor(self):
        self.actors.append(Actor(self.cluster, self.is_async))
        return self.actors[-1]

    async def end(self, actor):
        self.actors.remove(actor)
        await actor.end()

    async def call(self, method, *arguments):
        """Call a method of the lock; with asyncio, sometimes through the short-lived task of `asyncio.shield`."""
        made = method(*arguments)
        is_shielded = self.is_async and self.random.random() < 0.3
        self.has_shielded_acquire |= is_shielded and method == self.lock.acquire
        return await (asyncio.shield(made) if is_shielded else result_of(made))

    async def holders(self):
        return [each.token for each in await self.oracle.holders()]

    async def request(self):
        actor = self.dispatcher or self.actor()
        way = self.random.choice(["start", *["pool"] * 2 * bool(self.pool), *["keep"] * (not self.dispatcher)])

        async def acquire_and_hand_on():
            if await self.call(self.lock.acquire, 0):
                worker = self.actor() if way == "start" else actor if way == "keep" else None
                is_known = way == "keep" or (way == "start" and (self.is_async or not self.pool))
                return Job(self.lock.token, worker, is_known)
            return None

        if job := await actor.do(acquire_and_hand_on):
            self.trace.append(f"{job.token}: {way}")
            assert [job.token] == await self.holders()
            self.jobs.append(job)
        if actor is self.dispatcher or (job and way == "keep"):
            return
        if job and way == "start" and self.random.random() < self.supervised:
            job.supervisor = actor
            job.is_known = self.is_async or self.jobs == [job]  # A former holder could have started this thread too.
        else:
            await self.end(actor)

    async def lose(self):
        await self.oracle.break_lock()
        for job in self.jobs:
            job.is_lost = True
        await asyncio.sleep(self.random.choice([0, TTL / 2]))  # The next renewal reports the loss.

    async def seen(self):
        try:
            return self.lock.is_held(), self.lock.token
        except NotHeld:
            return False, 0

    async def look(self, job):
        async def seen_by_a_subtask():
            return await asyncio.create_task(self.seen())

        async def seen_in_its_clean_up():
            return await self.seen()

        has_subtask = self.is_async and job.is_known and self.random.random() < 0.3
        # If such a job kept polling after the loss, it would make exactly the calls of a monitor.
        has_stopped = job.losses_seen and job.actor in self.pool
        if has_stopped and job.losses_seen > 1:
            return
        way = seen_by_a_subtask if has_subtask else seen_in_its_clean_up if has_stopped else self.seen
        is_held, token = await job.actor.do(way)
        if not has_subtask:
            job.losses_seen += not is_held
        assert token <= job.token, f"job {job.token} has got the token {token}"
        assert token == job.token or not is_held
        if job.is_known and not job.is_lost:
            assert is_held, f"job {job.token} does not find its lock"

    async def finish(self, job):
        await (job.supervisor or job.actor).do(lambda: self.call(self.lock.release))
        self.jobs.remove(job)
        holders = await self.holders()
        for other in self.jobs:
            assert other.is_lost or other.token in holders, f"job {job.token} has released the lock of {other.token}"
        assert not (job.is_known and job.token in holders), f"job {job.token} could not release its lock"
        if job.supervisor:
            await self.end(job.supervisor)
        if job.actor in self.pool:
            self.idle.append(job.actor)
        else:
            await self.end(job.actor)

    async def step(self, acts):
        for job in self.jobs:
            if job.actor is None and self.idle:
                job.actor = self.idle.popleft()
        running = [job for job in self.jobs if job.actor]
        act = self.random.choice(acts) if running else self.request
        job = [self.random.choice(running)] if act in (self.look, self.finish) else []
        self.trace.append(" ".join([act.__name__, *(str(each.token) for each in job)]))
        await act(*job)

    async def poll(self):
        return self.lock.is_held()

    async def by_a_new_actor(self, function):
        actor = self.actor()
        result = await actor.do(function)
        await self.end(actor)
        return result

    async def orderly_terms(self):
        helpers = [self.actor()]
        state = self.random.getstate()

        async def begin():
            assert await self.call(self.lock.acquire, 0)
            helpers.append(self.actor())
            return self.lock.token

        for _ in range(4):
            acquirer = self.random.choice([None, *helpers])
            token = await (acquirer.do(begin) if acquirer else self.by_a_new_actor(begin))
            for helper in self.random.choices(helpers, k=3):
                assert await helper.do(self.seen) == (True, token), "a helper does not find the lock"
            if is_lost := self.random.random() < 0.6:
                await self.lose()
            releaser = self.random.choice([acquirer, None]) or self.random.choice(helpers)
            assert await releaser.do(lambda: self.call(self.lock.release)) != is_lost, "a helper cannot release"
        for helper in helpers:
            await self.end(helper)
        self.random.setstate(state)  # The seeds that tests name keep their steps, whatever this phase draws.
        self.has_shielded_acquire = False

    async def periodic_job(self):
        async def tick():
            return self.lock.is_held() or await self.call(self.lock.acquire, 0)

        for _ in range(2):
            await self.oracle.break_lock()
            await asyncio.sleep(TTL / 2)
            for number in range(3):
                assert await self.by_a_new_actor(tick), f"tick {number} after a loss does not run"
            for _ in range(1 + self.trace.count("lose") + bool(self.pool)):  # Each unreleased loss is reported once.
                await self.monitor.do(self.poll)
            # While a running heir has not released a lost lock, that is the one which other callers get.
            assert await self.monitor.do(self.poll) or self.has_heir, "a monitor does not find the lock again"

    async def late_steps(self):
        async def begin():
            await self.call(self.lock.break_lock)
            assert await self.call(self.lock.acquire, 0)
            return self.actor(), self.lock.token

        async def start_step():
            return self.actor()

        request = self.dispatcher.do if self.dispatcher else self.by_a_new_actor
        (stale, old), (job, token) = [await request(begin) for _ in range(2)]
        for _ in range(2):
            await asyncio.sleep(self.random.uniform(TTL / 2, TTL))
            step = await stale.do(start_step)
            is_held, seen = await step.do(self.seen)
            assert not is_held and seen <= old, f"a step of job {old} has got the token {seen}"
            assert await job.do(self.seen) == (True, token), f"job {token} does not find its lock"

    async def run(self):
        try:
            if self.has_heir:
                assert not self.lock.is_held()
            await self.orderly_terms()
            for _ in range(30):
                await self.step([self.request, self.request, self.lose, self.look, self.look, self.finish])
            while self.jobs:
                await self.step([self.finish])
            # If the task that ran `acquire` has ended, the job that reads the token counts as the holder.  A worker of
            # the pool may release that job's lost lock, but the job may not release the worker's in turn.
            if not self.pool or (self.dispatcher and not self.has_shielded_acquire):
                assert not await self.holders(), "the lock stays held after its last job"
            await self.periodic_job()
            await self.late_steps()
        except AssertionError as error:
            error.add_note(f"{self.lock}, pool of {len(self.pool)}, dispatcher {bool(self.dispatcher)}: {self.trace}")
            raise
        finally:
            await self.oracle.break_lock()
            for actor in self.actors.copy():
                await self.end(actor)


def run_seed(cluster, seed):
    async def search():
        await Search(cluster, seed).run()

    contextvars.Context().run(cluster.run, search())


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--start", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=100)
    arguments = parser.parse_args()
    logging.disable()
    failed = 0
    with VirtualCluster("primitives") as cluster:
        cluster.leader()
        for seed in range(arguments.start, arguments.start + arguments.seeds):
            try:
                run_seed(cluster, seed)
            except AssertionError as error:
                failed += 1
                print(f"seed {seed}: {error}", *error.__notes__)
    print(f"{failed} of {arguments.seeds} seeds failed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
