"""Tests for the outcomes that `Batcher` gives the requests of a failed batch, and for when it resends them."""

import asyncio

import pytest

from raftplug import Future, was_executed
from raftplug.errors import InvalidArgument, TooLarge, TransitionFailed
from raftplug.kit.batching import Batcher
from raftplug.outcomes import set_executed


def outcomes_of(answer, outcome=None):
    """Return the outcomes of two requests whose batch gets `answer`.  A request that is sent alone gets "alone"."""

    def send(request):
        future = Future()
        if not isinstance(request, list):
            future.set_result("alone")
        elif isinstance(answer, Exception):
            future.set_exception(answer)
        else:
            future.set_result(answer)
        return future

    async def main():
        batcher = Batcher(send, list, outcome)
        return await asyncio.gather(batcher.ask(1), batcher.ask(2), return_exceptions=True)

    return asyncio.run(main())


@pytest.mark.parametrize("executed", [False, None, True])
def test_a_batch_that_is_too_large_is_split_only_if_it_has_not_run(executed):
    error = set_executed(TooLarge("why"), executed)
    assert outcomes_of(error) == ["alone" if executed is False else error] * 2


def test_was_executed_is_unknown_for_every_request_if_the_batch_transition_fails():
    first, second = outcomes_of(TransitionFailed("KeyError", "why"))
    assert was_executed(first) is None and was_executed(second) is None


def test_was_executed_is_unknown_if_the_batch_response_cannot_be_decoded():
    def unreadable(item):
        raise InvalidArgument("why")

    first, second = outcomes_of([1, 2], unreadable)
    assert was_executed(first) is None and was_executed(second) is None
