"""Tests for `was_executed`, which returns True, False or None (unknown) for the error of a call, of any class."""

import copy
import enum
import pickle
from types import SimpleNamespace

import pytest

from raftplug import Future, Settings, TypedClient, Types, errors, was_executed
from raftplug.core.bulk import gather
from raftplug.facade import sync
from raftplug.outcomes import may_take_effect, set_executed


class Declined(Exception):
    pass


def ended(outcome):
    future = Future()
    (future.set_exception if isinstance(outcome, Exception) else future.set_result)(outcome)
    return future


def answers(error):
    return {was_executed(each) for each in (error, copy.copy(error), pickle.loads(pickle.dumps(error)))}  # noqa: S301


def client_that_gets(outcome):
    def start(*_, **__):
        return ended(outcome)

    return TypedClient(Types(Declined), SimpleNamespace(propose_async=start, read_async=start))


@pytest.mark.parametrize(
    ("error", "executed"),
    [
        (errors.NotLeader(), False),
        (errors.SessionExpired(), False),
        (errors.ResultEvicted(), True),
        (errors.Unconfirmed(), None),
        (errors.TooLarge(), False),
        (errors.TooLarge("", executed=True), True),
        (errors.TransitionFailed("KeyError", "a"), True),
        (errors.TransitionFailed("QuotaExceeded", "a"), False),
        (errors.TransitionFailed("UpgradePending", "a"), False),
        (errors.TransitionFailed("EntrySkipped", "a"), False),
        (errors.QueryFailed("KeyError", "a"), False),
        (TimeoutError(), None),
        (set_executed(KeyError("a"), False), False),
    ],
)
def test_was_executed_is_preserved_by_copying_pickling_and_explicit_chaining(error, executed):
    assert answers(error) == {executed}
    wrapper = RuntimeError()
    wrapper.__context__ = error
    assert was_executed(wrapper) is None
    wrapper.__cause__ = error
    assert was_executed(wrapper) is executed


def test_was_executed_returns_none_for_a_cyclic_cause_chain():
    error = RuntimeError()
    error.__cause__ = error
    assert was_executed(error) is None


@pytest.mark.parametrize(("method", "executed"), [("propose", True), ("read", False)])
def test_a_write_whose_result_cannot_be_decoded_was_executed(method, executed):
    newer = enum.Enum("Status", "PAID")
    with pytest.raises(errors.InvalidTransition) as raised:
        getattr(client_that_gets(Types(newer).encode(newer.PAID)), method)(1)
    assert raised.value.executed is executed
    assert answers(raised.value) == {executed}


def test_was_executed_is_preserved_on_an_application_exception_from_a_typed_client():
    with pytest.raises(Declined) as raised:
        client_that_gets(errors.TransitionFailed("Declined", "a")).propose(1)
    assert answers(raised.value) == {True}
    assert answers(set_executed(raised.value, None)) == {None}


@pytest.mark.parametrize("kind", [errors.QuotaExceeded, errors.Overloaded, errors.TooLarge, ValueError])
def test_error_inside_may_take_effect_keeps_its_class_but_was_executed_becomes_none(kind):
    with pytest.raises(kind) as raised, may_take_effect("a part was stored"):
        raise set_executed(kind("a"), False)
    assert answers(raised.value) == {None}


@pytest.mark.parametrize(
    ("outcomes", "executed"),
    [
        ([errors.QuotaExceeded("a"), 1], None),
        ([errors.InvalidTransition("a"), 1], None),
        ([errors.QuotaExceeded("a"), errors.Unavailable()], False),
        ([errors.TransitionFailed("KeyError", "a"), 1], True),
        ([errors.TransitionFailed("KeyError", "a"), errors.Unavailable()], None),
    ],
)
def test_was_executed_of_a_bulk_error_describes_the_whole_batch_not_only_the_failed_write(outcomes, executed):
    own = was_executed(outcomes[0])
    with pytest.raises(type(outcomes[0])) as raised:
        sync(gather)([(b"", ended(each)) for each in outcomes], lambda batch: None, Settings(), False)
    assert answers(raised.value) == {executed}
    assert was_executed(outcomes[0]) is own


@pytest.mark.parametrize(("count", "executed"), [(1, False), (10_000, None)])
def test_was_executed_is_none_if_the_bulk_input_iterator_raises_after_a_batch_was_sent(count, executed):
    def requests():
        yield from [(b"", ended(1))] * count
        raise errors.InvalidTransition("a")

    with pytest.raises(errors.InvalidTransition) as raised:
        sync(gather)(requests(), lambda batch: None, Settings(), False)
    assert was_executed(raised.value) is executed


def test_was_executed_is_none_for_the_error_from_passing_an_invalid_timeout_to_future_result():
    with pytest.raises(errors.InvalidArgument) as raised:
        Future().result("soon")
    assert was_executed(raised.value) is None
