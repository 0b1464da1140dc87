"""Tests that an asyncio call that is cancelled at any point leaves no ticket behind and loses no queue item.

The event loop, the clients and the nodes are real.  Their simulated clock advances between event loop iterations.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from raftplug_primitives import (
    AsyncElection,
    AsyncLock,
    AsyncLockingQueue,
    AsyncQueue,
    AsyncReadLock,
    AsyncRLock,
    AsyncSemaphore,
    NotAcquired,
    Primitives,
)

from raftplug import Client

sys.path.append(str(Path(__file__).parent))


from support.faulty_world import FaultyWorld

pytestmark = pytest.mark.sim

TURNS = 3  # Event loop iterations per simulation step: enough for a future to wake its task.
SOON_US = 60_000  # Longer than it takes to get a ticket.
TTL_S = 10


async def use(client: Client) -> bool:
    async with AsyncLock(client, "a"):
        await asyncio.sleep(0)
    return True


CALLS: dict[str, tuple[type[AsyncLock], Callable[[Client], Coroutine[Any, Any, bool]]]] = {
    "lock": (AsyncLock, lambda client: AsyncLock(client, "a").acquire()),
    "lock with a timeout": (AsyncLock, lambda client: AsyncLock(client, "a").acquire(SOON_US / 2e6)),
    "lock that is not renewed": (AsyncLock, lambda client: AsyncLock(client, "a", renew=False).acquire()),
    "lock in a block": (AsyncLock, use),
    "re-entrant lock": (AsyncLock, lambda client: AsyncRLock(client, "a").acquire()),
    "read lock": (AsyncLock, lambda client: AsyncReadLock(client, "a").acquire()),
    "semaphore": (AsyncSemaphore, lambda client: AsyncSemaphore(client, "a", 1).acquire()),
    "election": (AsyncElection, lambda client: AsyncElection(client, "a").campaign()),
}


class Calls:
    """Makes and cancels calls while advancing the simulation."""

    def __init__(self) -> None:
        self.world = FaultyWorld(1, 2, Primitives)
        self.client, self.other = self.world.users
        self.client.rate = self.other.rate = 1.0
        self.turns = 0

    async def turn(self) -> None:
        """Run one event loop iteration, and one simulation step every `TURNS` iterations."""
        self.turns += 1
        if self.turns % TURNS == 0:
            self.world.step()
        await asyncio.sleep(0)

    async def finish(self, call: Coroutine[Any, Any, Any] | asyncio.Future[Any]) -> Any:
        task = asyncio.ensure_future(call)
        while not task.done():
            await self.turn()
        return task.result()

    async def soon(self, call: Callable[..., Coroutine[Any, Any, Any]], *arguments: Any) -> None:
        until = self.world.now + SOON_US
        while self.world.now < until:
            await asyncio.sleep(0)
        await call(*arguments)

    async def cancel(self, call: Coroutine[Any, Any, Any], turns: int) -> bool:
        """Start a call, and cancel it after `turns` iterations.  Return False if it had already finished."""
        task = asyncio.ensure_future(call)
        for _ in range(turns):
            await self.turn()
        task.cancel()
        with suppress(asyncio.CancelledError):
            await self.finish(task)
        return task.cancelled()

    async def no_ticket_is_left(self, kind: str) -> None:
        """Wait until no node has a ticket and no request is in flight.  Fail before a ticket could simply expire."""
        until = self.world.now + TTL_S * 1e6 / 2
        query = {"op": "queue", "kind": kind, "name": "a"}
        while self.client._loop.requester.pending() or any(
            any(machine.query(query).values()) for machine in self.world.machines.values()
        ):
            if self.world.now >= until:
                queues = {id: machine.query(query) for id, machine in self.world.machines.items()}
                raise self.world.timed_out(500 * TTL_S, self.no_ticket_is_left, f"empty queues, not {queues}")
            await self.turn()


@pytest.mark.parametrize("is_free", [True, False])
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.slow
def test_async_acquire_cancelled_at_any_point_leaves_no_holder_or_waiter_behind(name: str, is_free: bool) -> None:
    resource, call = CALLS[name]

    async def run() -> int:
        calls, turns, was_cancelled = Calls(), 0, True
        while was_cancelled:
            held = resource(calls.other, "a", *([1] if resource is AsyncSemaphore else []))
            await calls.finish(held.acquire())
            releasing = asyncio.ensure_future(held.release() if is_free else calls.soon(held.release))
            if is_free:
                await calls.finish(releasing)
            was_cancelled = await calls.cancel(call(calls.client), turns)
            await calls.finish(releasing)
            if was_cancelled:
                await calls.no_ticket_is_left(resource._kind)
            turns += 1
        return turns

    assert asyncio.run(run()) > 10


def test_async_with_lock_raises_not_acquired_if_cancel_is_called_while_it_waits() -> None:
    async def enter(lock: AsyncLock) -> None:
        async with lock:
            pytest.fail("another client holds it")

    async def run() -> None:
        calls = Calls()
        await calls.finish(AsyncLock(calls.other, "a").acquire())
        for turns in range(40):
            lock = AsyncLock(calls.client, "a")
            entering = asyncio.ensure_future(enter(lock))
            for _ in range(turns):
                await calls.turn()
            lock.cancel()
            with pytest.raises(NotAcquired, match="`cancel` ended the wait"):
                await calls.finish(entering)

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.parametrize("renew", [True, False])
@pytest.mark.parametrize("is_free", [True, False])
def test_lock_cancel_at_any_point_of_acquire_leaves_no_orphaned_holder_or_waiter(is_free: bool, renew: bool) -> None:
    async def run() -> int:
        calls, turns, is_held = Calls(), 0, False
        while not is_held:
            held, lock = AsyncLock(calls.other, "a"), AsyncLock(calls.client, "a", renew=renew)
            await calls.finish(held.acquire())
            releasing = asyncio.ensure_future(held.release() if is_free else calls.soon(held.release))
            if is_free:
                await calls.finish(releasing)
            acquiring = asyncio.ensure_future(lock.acquire())
            for _ in range(turns):
                await calls.turn()
            lock.cancel()
            is_held = await calls.finish(acquiring)
            assert lock.is_held() is is_held
            await calls.finish(releasing)
            assert await calls.finish(lock.release()) is is_held
            await calls.no_ticket_is_left("lock")
            turns += 1
        return turns

    assert asyncio.run(run()) > 10


@pytest.mark.slow
@pytest.mark.parametrize("is_there", [True, False])
@pytest.mark.parametrize("queue", [AsyncQueue, AsyncLockingQueue])
def test_async_queue_get_cancelled_at_any_point_leaves_the_item_in_the_queue(queue: Any, is_there: bool) -> None:
    """If `AsyncQueue.get` has already removed the item, it puts the item back."""

    async def run() -> list[int]:
        calls, left, was_cancelled = Calls(), list[int](), True
        while was_cancelled:
            jobs = AsyncQueue(calls.other, "a")
            putting = asyncio.ensure_future(jobs.put("item") if is_there else calls.soon(jobs.put, "item"))
            if is_there:
                await calls.finish(putting)
            was_cancelled = await calls.cancel(queue(calls.client, "a").get(), len(left))
            await calls.finish(putting)
            if was_cancelled:
                await calls.no_ticket_is_left("queue")
                left.append(await calls.finish(jobs.size()))
                assert await calls.finish(jobs.get(0)) == ("item" if left[-1] else None)
        return left

    left = asyncio.run(run())
    assert len(left) > 10 and set(left) == {1}


@pytest.mark.slow
def test_cancelled_acquire_leaves_no_holder_or_waiter_behind_despite_message_loss() -> None:
    async def run() -> None:
        calls = Calls()
        for turns in range(40):
            lock = AsyncLock(calls.client, "a")
            calls.world.loss = 0.3
            was_cancelled = await calls.cancel(lock.acquire(), turns)
            calls.world.loss = 0.0
            assert was_cancelled or await calls.finish(lock.release())
            await calls.no_ticket_is_left("lock")

    asyncio.run(run())
