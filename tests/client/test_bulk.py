"""Tests for `propose_many`, pipelines and `gather`: result order, exactly-once execution, errors and limits."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import raftplug
from raftplug import Client, Node, StateMachine, codec
from raftplug.base.settings import Settings
from raftplug.client.loop import ClientLoop
from raftplug.core import Future
from raftplug.core.bulk import Request, gather, proposals
from raftplug.errors import (
    InvalidArgument,
    InvalidTransition,
    OutcomeUnknown,
    Overloaded,
    QueryFailed,
    RaftplugError,
    TooLarge,
    TransitionFailed,
    Unavailable,
)
from raftplug.facade import Steps
from raftplug.testing.clock import VirtualClock
from support.fake_node import FakeNode, connect, hub, node
from support.world import World

__all__ = ["hub", "node"]


def drive(world: World, steps: Steps[Any]) -> Any:
    """Run the `steps` generator, advancing virtual time whenever it waits, and return its result."""
    try:
        future = next(steps)
        while True:
            world.until(future.done, 60_000)
            error = future.exception(0)
            future = steps.send(future.result(0)) if error is None else steps.throw(error)
    except StopIteration as end:
        return end.value


def sender(world: World, client: ClientLoop) -> Any:
    return lambda requests: client.call(client.request_all, requests, world.now + 60_000_000)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_bulk_proposals_execute_exactly_once_despite_leader_crashes(core: Any, seed: int) -> None:
    world = World(core, seed)
    world.elect()
    client, count = world.client(), 4_000

    def transitions() -> Iterator[Any]:
        for number in range(count):
            if number in (1_500, 3_000):  # Two batches are in flight.
                world.run(world.random.randrange(6))
                leader = world.elect()
                del world.nodes[leader]
                world.elect()
                world.restart(leader)
            yield {"add": 1, "tag": number}

    results = drive(
        world, gather(proposals(transitions(), client.propose), sender(world, client), world.settings, False)
    )
    executed = world.machines[world.elect()].executed
    assert sorted(executed) == list(range(count))
    assert [executed[result - 1] for result in results] == list(range(count))


@pytest.mark.slow_cases
def test_bulk_proposals_execute_in_order_without_faults(core: Any) -> None:
    world = World(core)
    world.elect()
    client = world.client()
    requests = proposals(({"add": 1} for _ in range(3_000)), client.propose)
    steps = gather(requests, sender(world, client), world.settings, False)
    assert drive(world, steps) == list(range(1, 3_001))


@pytest.mark.slow
@given(
    sizes=st.lists(st.integers(0, 400), max_size=60),
    most=st.integers(4, 40),
    most_bytes=st.integers(1_600, 4_000),
)
def test_bulk_sending_keeps_requests_in_flight_within_half_of_the_count_and_byte_limits(
    sizes: list[int], most: int, most_bytes: int
) -> None:
    """As a result, `gather` never raises Overloaded, and consumes a generator only as fast as it sends."""
    under_way: dict[Future, int] = {}
    taken = 0

    def transitions() -> Iterator[bytes]:
        nonlocal taken
        for size in sizes:
            taken += 1
            yield bytes(size)

    def send(requests: list[Request]) -> None:
        under_way.update({future: len(encoded) for encoded, future, *_ in requests})
        assert len(under_way) <= max(2, most // 2)
        assert sum(under_way.values()) <= most_bytes // 2 + 10

    results: list[Any] = []
    steps = gather(proposals(transitions()), send, Settings(max_pending=most, max_uncommitted_bytes=most_bytes), False)
    try:
        next(steps)
        while True:
            for future in list(under_way)[: max(1, most // 4)]:
                future.set_result(under_way.pop(future))
            steps.send(None)
    except StopIteration as end:
        results = end.value
    assert results == [len(codec.encode(bytes(size))) for size in sizes]


def test_propose_many_accepts_any_iterable_and_returns_results_in_order(hub: Any, node: FakeNode) -> None:
    with connect(hub) as client:
        assert client.propose_many([]) == []
        assert client.propose_many(range(3_000), 60) == list(range(3_000))
        assert client.propose_many((str(number) for number in range(10)), 60) == [str(number) for number in range(10)]
        assert asyncio.run(client.propose_many_async([1, 2], 60)) == [1, 2]
    assert node.executed == [*range(3_000), *(str(number) for number in range(10)), 1, 2]


def test_propose_many_raises_the_first_error_but_executes_the_other_transitions(hub: Any, node: FakeNode) -> None:
    many = [1, "bad", 2, {1.5: 2}, bytes(2 << 20), 3]
    with connect(hub) as client:
        with pytest.raises(TransitionFailed, match="ValueError: no"):
            client.propose_many(many, 60)
        results = client.propose_many(many, 60, return_exceptions=True)
        assert results[::5] + results[2:3] == [1, 3, 2]
        assert [type(results[at]) for at in (1, 3, 4)] == [TransitionFailed, InvalidTransition, TooLarge]
        with pytest.raises(InvalidArgument, match="timeout"):
            client.propose_many([], -1)
    assert node.executed == [1, 2, 3] * 2
    with pytest.raises(Unavailable, match="closed"):
        client.propose_many([1])
    with pytest.raises(Unavailable, match="closed"), client.pipeline() as pipe:
        pipe.read(None)


@pytest.mark.slow
def test_propose_many_and_pipeline_stop_sending_batches_after_a_timeout(hub: Any, node: FakeNode) -> None:
    with connect(hub) as client:
        client.propose(0, 60)
        node.mute = True
        results = client.propose_many(range(5_000), 0.3, return_exceptions=True)
        pipe = client.pipeline(0.3)
        futures = [pipe.propose(number) for number in range(5_000)]
        with pytest.raises(OutcomeUnknown):
            pipe.execute()
    for outcomes in (results, [future.exception() for future in futures]):
        assert len(outcomes) == 5_000
        assert isinstance(outcomes[0], OutcomeUnknown)
        assert isinstance(outcomes[-1], Unavailable) and "not sent" in str(outcomes[-1])


def test_repeating_propose_many_in_a_named_session_executes_nothing_twice(hub: Any, node: FakeNode) -> None:
    with connect(hub, session="load") as client:
        assert client.propose_many([*"abc"], 60, sequence=1) == ["a", "b", "c"]
        client.propose_many([*"abcd"], 60, sequence=1)
        with pytest.raises(InvalidArgument, match="sequence"):
            client.propose_many([*"abc"], 60)
    assert node.executed == ["a", "b", "c", "d"]


def test_pipeline_sends_its_operations_in_one_frame(hub: Any, node: FakeNode) -> None:
    with connect(hub, settings=Settings(election_timeout_ms=60_000)) as client:  # No retries for 60 s.
        client.propose(0, 60)
        before = node.frames
        with client.pipeline(60) as pipe:
            futures = [pipe.propose(1), pipe.propose("two"), pipe.read(None), pipe.read(None, at="n1")]
            assert len(pipe) == 4 and node.frames == before
        assert [future.result() for future in futures[:2]] == [1, "two"]
        assert all(1 <= future.result() <= 3 for future in futures[2:])  # Reads may miss their pipeline's writes.
        assert node.frames == before + 1
        pipe.propose(3)
        assert pipe.execute() == [3]
        assert pipe.execute() == []

        async def main() -> Any:
            async with client.pipeline(60) as pipe:
                future = pipe.propose(4)
            return await future

        assert asyncio.run(main()) == 4
    assert node.executed == [0, 1, "two", 3, 4]


def test_failed_pipeline_operation_does_not_fail_the_other_operations(hub: Any, node: FakeNode) -> None:
    with connect(hub) as client:
        with pytest.raises(TransitionFailed), client.pipeline(60) as pipe:
            futures = [pipe.propose("bad"), pipe.read("bad"), pipe.propose(1)]
        assert [type(future.exception()) for future in futures] == [TransitionFailed, QueryFailed, type(None)]
        pipe.propose("bad")
        assert [type(each) for each in pipe.execute(return_exceptions=True)] == [TransitionFailed]
    assert node.executed == [1]


@pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork here")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_inherited_pipeline_and_its_futures_raise_in_a_forked_child(hub: Any, node: FakeNode) -> None:
    with connect(hub) as client:
        client.propose(0, 60)
        pipe = client.pipeline()
        future = pipe.propose(1)
        child = os.fork()
        if child == 0:
            refused = 0
            for wait in (pipe.execute, future.result, lambda: client.propose_many([1])):
                try:
                    wait()
                except InvalidArgument:
                    refused += 1
            os._exit(refused)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 3
    assert node.executed == [0]


def test_waiting_for_a_future_of_an_unsent_pipeline_raises(hub: Any, node: FakeNode) -> None:
    async def wait(future: Future) -> Any:
        return await future

    with connect(hub) as client:
        with pytest.raises(ZeroDivisionError), client.pipeline() as pipe:  # noqa: PT012
            future = pipe.propose(1)
            for ask in (future.result, future.exception, lambda: asyncio.run(wait(future))):
                with pytest.raises(InvalidArgument, match="not sent"):
                    ask()
            raise ZeroDivisionError
        assert pipe.execute() == [] and not future.done()
        with pytest.raises(InvalidTransition), client.pipeline() as pipe:  # noqa: PT012
            pipe.propose(2)
            pipe.propose({1.5: 2})
    assert node.executed == []


class Counter(StateMachine):
    value = 0

    def apply_transition(self, transition: Any) -> int:
        self.value += transition
        return self.value


def test_node_propose_many_accepts_more_transitions_than_max_pending(tmp_path: Any) -> None:
    settings = Settings(max_pending=100, max_transition_bytes=1_000)
    options: dict[str, Any] = {"url": "memory://bulk", "data_dir": tmp_path, "settings": settings}
    with Node("n1", peers=["n1"], state_machine=Counter(), bootstrap=True, **options) as node:
        assert node.propose(1).result(60) == 1
        assert node.propose_many((1 for _ in range(2_000)), timeout=60) == list(range(2, 2_002))
        assert asyncio.run(node.propose_many_async([1, 1], timeout=60)) == [2_002, 2_003]
        large, good = node.propose_many([bytes(2_000), 0], return_exceptions=True)
        assert isinstance(large, TooLarge) and type(good) is int
        with pytest.raises(InvalidArgument, match="does not host group 'other'"):
            node.propose_many([1], group="other")
        with pytest.raises(Overloaded):
            [node.propose(1) for _ in range(20_000)][-1].result(60)
    with pytest.raises(RaftplugError, match="not running"):
        node.propose_many([1])


def test_propose_many_example_in_the_reference_works(hub: Any, node: FakeNode) -> None:
    page = (Path(__file__).parents[2] / "docs/details/client/embedding.inc").read_text()
    (example,) = (each for each in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if "propose_many" in each)
    names: dict[str, Any] = {"raftplug": raftplug, "Iterable": Iterable}
    exec(example, names)  # noqa: S102
    with connect(hub) as client:
        assert names["load"](client, [("alice", 1), ("bob", 2)]) == 2
        assert names["look"](client) == (2, 2)  # This node answers each query with the number of transitions.
    assert node.executed == [{"op": "put", "key": "alice", "value": 1}, {"op": "put", "key": "bob", "value": 2}]


def test_propose_many_on_the_client_thread_raises_without_proposing(hub: Any, node: FakeNode) -> None:
    seen: list[type] = []
    with connect(hub) as client:

        def wait(client: Client) -> None:
            try:
                client.propose_many([2])
            except InvalidArgument as error:
                seen.append(type(error))

        client._loop.call(wait, client)
        assert client.propose_many([1], 60) == [1]
    assert seen == [InvalidArgument] and node.executed == [1]


@pytest.mark.parametrize(
    ("size", "seconds", "counts"),
    [(100_000, 0, [10, 10, 4]), (1_500_000, 0.2, [1, 1] + [2] * 11), (1_500_000, 0.3, [1] * 24)],
)
def test_a_batch_has_at_most_one_mebibyte_or_two_requests_while_batches_finish_quickly(
    size: int, seconds: float, counts: list[int]
) -> None:
    batches = []

    def send(requests: list[Request]) -> None:
        batches.append(len(requests))
        for _, future, *_ in requests:
            future.set_result(None)

    with VirtualClock() as clock:
        for _ in gather(proposals([bytes(size)] * 24), send, Settings(), False):
            clock.sleep(seconds)
    assert batches == counts
