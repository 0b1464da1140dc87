"""Each request of a batch gets the outcome that it would have had alone."""

from __future__ import annotations

import asyncio
import gc
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftplug import Node, StateMachine
from raftplug.errors import QueryFailed, QuotaExceeded
from raftplug.kit.batching import apply_each, machines, reads, writes
from support.waiting import wait_until


class Machine(StateMachine):
    def __init__(self, pool):
        self.pool, self.asked = pool, []

    def apply_transition(self, transition):
        if type(transition) is list:
            return apply_each(self.apply_transition, transition)
        if not transition:
            raise QuotaExceeded("full")
        return transition

    def query(self, divisor):
        self.asked.append(divisor)
        return self.pool.submit(lambda: 6 // divisor)


@pytest.mark.parametrize("batch_s", [0, 60])
def test_batched_requests_get_individual_quota_errors_and_future_results(tmp_path, monkeypatch, batch_s):
    monkeypatch.setattr(machines, "_BATCH_S", batch_s)

    async def outcomes(batcher):
        found = await asyncio.gather(*map(batcher.ask, (2, 0, 3)), return_exceptions=True)
        return [each if type(each) is int else type(each) for each in found]

    async def run(node):
        assert await outcomes(writes(node, "default", list)) == [2, QuotaExceeded, 3]
        assert await outcomes(reads(node, "default")) == [3, QueryFailed, 2]

    with ThreadPoolExecutor(1) as pool:
        machine, url = Machine(pool), f"memory://{tmp_path.name}"
        with Node("n1", peers=["n1"], url=url, data_dir=tmp_path / "n1", state_machine=machine, bootstrap=True) as node:
            asyncio.run(run(node))
    assert sorted(machine.asked) == [0, 2, 3]


def test_node_read_result_is_freed_without_a_garbage_collection(tmp_path, request):
    request.addfinalizer(gc.enable)
    gc.disable()
    machine, url = Machine(None), f"memory://{tmp_path.name}"
    with Node("n1", peers=["n1"], url=url, data_dir=tmp_path / "n1", state_machine=machine, bootstrap=True) as node:
        answer = weakref.ref(node.read(lambda _: set()))
        wait_until(lambda: node.read(lambda _: True) and answer() is None, "the answer is freed")
