"""Tests the example lock of docs/plugins/time-and-leases.md, whose code blocks are loaded into `page`."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace
from typing import Any

import pytest

import raftplug
from raftplug import codec
from raftplug.core import Future
from raftplug.machine.apply_context import ApplyContext, Tick
from raftplug.testing import VirtualCluster
from support.pages import DOCS
from support.world import World

SECOND = 1_000_000
SECTION = (DOCS / "plugins" / "time-and-leases.md").read_text()
BLOCKS = [text.split("```")[0] for text in SECTION.split("```python\n")[1:]]


def loaded() -> Any:
    module = SimpleNamespace()
    for block in BLOCKS:
        exec(block, module.__dict__)  # noqa: S102
    return module


page = loaded()


def wait(world: World, client: Any, ticket: int) -> Future:
    future = Future()
    client.wait(codec.encode(ticket), future, world.now + 60 * SECOND)
    return future


@pytest.mark.slow_cases
def test_lock_survives_a_leader_change_and_passes_to_a_waiter_when_its_lease_expires(core: Any) -> None:
    world = World(core, machine=page.Locks)
    client = world.client()
    first = world.result(world.ask(client, {"op": "acquire", "name": "a", "ttl": 5}))
    second = world.result(world.ask(client, {"op": "acquire", "name": "a", "ttl": 60}))
    assert world.result(wait(world, client, first)) == first
    given = wait(world, client, second)
    world.run(4_000)
    renewed_at = world.now
    world.result(world.ask(client, {"op": "renew", "ticket": first}))
    world.cut.add(world.elect())
    world.run(4_900)
    assert not given.done()
    token = world.result(given)
    assert token > second > first
    assert 5 * SECOND <= world.now - renewed_at < 7 * SECOND
    world.cut.clear()
    world.run(1_000)
    assert [machine.tokens for machine in world.machines.values()] == 3 * [{"a": token}]


def test_lock_is_granted_in_fifo_order_with_increasing_fencing_tokens() -> None:
    generator = random.Random(1)
    machine, at, time_us = page.Locks(), ApplyContext(), 0
    queue: list[int] = []  # The expected queue of tickets.
    last = 0
    for index in range(1, 5_000):
        at.index = index
        time_us += generator.choice([0, 0, SECOND])
        at.set_tick(Tick(time_us, 0, bytes(8)))
        before = queue[:1]
        if generator.random() < 0.5:
            machine.tick(at)
            queue = [ticket for ticket in queue if ticket in machine.leases]
        elif queue and generator.random() < 0.5:
            ticket = generator.choice(queue)
            machine.apply_at({"op": "release", "ticket": ticket}, at)
            queue.remove(ticket)
        else:
            queue.append(machine.apply_at({"op": "acquire", "name": "a", "ttl": generator.randint(1, 5)}, at))
        answers = [machine.query(ticket) for ticket in queue]
        assert [type(answer) for answer in answers[1:]] == [raftplug.Wait] * len(answers[1:])
        if queue[:1] != before and queue:
            assert answers[0] > last
            last = answers[0]
        if generator.random() < 0.1:
            snapshot = machine.create_snapshot(index, 1)
            machine = page.Locks()
            machine.set_snapshot(snapshot)
    assert last > 1_000


@pytest.mark.slow
def test_example_tests_in_the_time_and_leases_guide_pass() -> None:
    page.test_the_lock_survives_its_leader()
    page.test_a_lock_passes_on_when_its_lease_of_an_hour_ends()


@pytest.mark.slow
def test_a_cancelled_acquire_leaves_the_queue_and_a_dead_holder_loses_the_lock() -> None:
    async def use(url: str) -> None:
        async with raftplug.Client(url) as client:
            locks = page.AsyncLockClient(client)
            began = cluster.now()
            dead, token = await locks.acquire("a", ttl=6)
            task = asyncio.create_task(locks.acquire("a", ttl=3_600))
            while len(await client.read_async(None)) < 2:
                await asyncio.sleep(0.01)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            _, other = await locks.acquire("a", ttl=3)  # Renewed while it waits.
            assert other > token
            assert cluster.now() - began >= 6
            with pytest.raises(page.LockLost, match=f"there is no lease {dead}"):
                await locks.renew(dead)

    class Locks(page.Locks):  # type: ignore[misc]
        def query(self, ticket: Any) -> Any:
            return list(self.leases) if ticket is None else super().query(ticket)

    with VirtualCluster(Locks) as cluster:
        cluster.run(use(cluster.url))
