"""Tests for `Batcher` and `SerialBatcher`: batches are bounded, and each request gets its own outcome."""

import asyncio
import random

import pytest

from raftplug import Future, Node, StateMachine, Wait
from raftplug.errors import InvalidTransition, OutcomeUnknown, QueryFailed, TooLarge, TransitionFailed
from raftplug.kit import batching


def run(requests, answer, **limits):
    """Return the outcomes of concurrent requests, and the batches that were sent."""
    sent = []

    def send(request):
        sent.append(request)
        future, found = Future(), answer(request)
        (future.set_exception if isinstance(found, Exception) else future.set_result)(found)
        return future

    async def main():
        batcher = batching.Batcher(send, list, **limits)
        return await asyncio.gather(*[batcher.ask(each, len(each)) for each in requests], return_exceptions=True)

    return asyncio.run(main()), sent


@pytest.mark.parametrize("seed", range(5))
def test_batcher_preserves_order_and_respects_max_requests_and_max_bytes(seed):
    chance = random.Random(seed)
    requests = [chance.randbytes(chance.choice([1, 2, 3, 5, 40, 60, 150])) for _ in range(300)]
    outcomes, sent = run(requests, lambda request: request, max_requests=4, max_bytes=100)
    assert outcomes == requests == [each for one in sent for each in (one if type(one) is list else [one])]
    joined = [each for each in sent if type(each) is list]
    assert max(map(len, joined)) == 4 and max(sum(map(len, each)) for each in joined) <= 100


def test_only_a_batch_that_was_certainly_not_executed_is_sent_again():
    def refuse(request):
        if "b" in request:
            raise invalid
        return request

    invalid, unknown = InvalidTransition(), OutcomeUnknown()
    assert run("ab", refuse)[0] == ["a", invalid]
    assert run("ab", lambda each: TooLarge() if type(each) is list else each) == (["a", "b"], [["a", "b"], "a", "b"])
    assert run("ab", lambda each: unknown) == ([unknown] * 2, [["a", "b"]])


def test_a_request_that_never_ends_does_not_hold_up_the_next():
    async def main():
        sent = asyncio.Queue()
        batcher = batching.Batcher(lambda request: sent.put_nowait(request) or Future(), list)
        for request in "ab":
            batcher.ask(request)
            assert await asyncio.wait_for(sent.get(), 60) == request

    asyncio.run(main())


def test_serial_batcher_starts_one_sender_and_preserves_order_and_limits():
    starts = []
    batcher = batching.SerialBatcher(lambda: starts.append(len(batcher)), len, 2, 4)
    for request in ("a", "b", "c", "large", "d", "unwanted", "eee", "f"):
        batcher.put(request)
    assert batcher.take() == ["a", "b"]
    assert batcher.withdraw(lambda each: each in ("a", "unwanted")) == 1
    batcher.put_back(["a", "b"])
    assert list(iter(batcher.take, [])) == [["a", "b"], ["c"], ["large"], ["d", "eee"], ["f"]]
    assert starts == [1]
    batcher.put("g")
    assert starts == [1, 1]


class Numbers(StateMachine):
    def apply_transition(self, transition):
        return batching.apply_each(int, transition) if type(transition) is list else int(transition)

    def query(self, request):
        return Wait("topic", answer=int(request))


@pytest.mark.parametrize(
    ("make", "failed"),
    [
        (batching.reads, QueryFailed),
        (batching.writes, TransitionFailed),
        (lambda *where: batching.writes(*where, list), TransitionFailed),
    ],
)
def test_a_request_has_the_same_outcome_alone_and_in_a_batch(tmp_path, make, failed):
    async def main():
        batcher = make(node, "default")
        one, error, two = await asyncio.gather(*map(batcher.ask, "1x2"), return_exceptions=True)
        assert (one, two, await batcher.ask("3")) == (1, 2, 3)
        with pytest.raises(failed) as alone:
            await batcher.ask("x")
        assert (type(error), error.kind, error.message) == (failed, alone.value.kind, alone.value.message)

    where = {"url": f"memory://{tmp_path.name}", "data_dir": tmp_path / "n1"}
    with Node("n1", peers=["n1"], state_machine=Numbers(), bootstrap=True, **where) as node:
        asyncio.run(main())
