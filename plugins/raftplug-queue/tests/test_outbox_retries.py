"""Tests for `Outbox` retries: a repeated batch is stored once, and errors admit that a batch may have been stored."""

import os

import pytest
import queue_tasks
from kombu import Connection
from raftplug_queue import calls
from raftplug_queue.celery.broker import _brokers, broker_of
from raftplug_queue.celery.outbox import Outbox

from raftplug import Future, was_executed
from raftplug.errors import (
    NotLeader,
    OutcomeUnknown,
    QuotaExceeded,
    SessionExpired,
    TooLarge,
    TransitionFailed,
    Unavailable,
)
from raftplug.testing import VirtualCluster

PUT = {"op": "put", "tube": "a", "body": b""}


@pytest.fixture
def virtual():
    with VirtualCluster("queue") as cluster:
        yield cluster


def fail_next(monkeypatch, client, *errors):
    """Fail the next proposals with `errors`.  The group executes each one first, unless its error says otherwise."""
    propose = client.propose_async
    pending = list(errors)

    def failing(request, timeout):
        if not pending:
            return propose(request, timeout)
        error = pending.pop(0)
        future = Future()
        if was_executed(error) is False:
            future.set_exception(error)
        else:
            propose(request, timeout).when_done(lambda _: future.set_exception(error))
        return future

    monkeypatch.setattr(client, "propose_async", failing)


def new_outbox(cluster):
    return Outbox(cluster.client)


@pytest.mark.parametrize("insists", [False, True])
def test_outbox_stores_a_batch_once_even_if_some_retries_are_rejected(virtual, monkeypatch, insists):
    outbox = new_outbox(virtual)
    fail_next(monkeypatch, virtual.client, OutcomeUnknown("lost"), NotLeader("refused"), SessionExpired("refused"))
    ids = [each.submit(PUT, insists).result(60) for each in (outbox, outbox, new_outbox(virtual))]
    assert ids == [1, 2, 3]


def test_rejection_after_an_attempt_with_unknown_outcome_keeps_the_outcome_unknown(virtual, monkeypatch):
    fail_next(monkeypatch, virtual.client, OutcomeUnknown("lost"), QuotaExceeded("full"))
    error = new_outbox(virtual).submit(PUT, False).exception(60)
    assert isinstance(error, QuotaExceeded) and was_executed(error) is None


def test_stored_batch_with_a_too_large_response_is_not_resent_write_by_write(virtual, monkeypatch):
    outbox = new_outbox(virtual)
    fail_next(monkeypatch, virtual.client, TooLarge("the answer", executed=True))
    writes = [outbox.submit(PUT, False) for _ in range(2)]
    assert all(isinstance(each.exception(60), TooLarge) for each in writes)
    assert outbox.submit(PUT, False).result(60) == 3


def test_outbox_retries_a_rejected_write_only_if_insists_is_set(virtual, monkeypatch):
    outbox = new_outbox(virtual)
    fail_next(monkeypatch, virtual.client, NotLeader("refused"))
    given_up, repeated = (outbox.submit(PUT, insists) for insists in (False, True))
    assert repeated.result(60) == 1
    assert was_executed(given_up.exception(60)) is False


@pytest.mark.parametrize(("kind", "executed"), [("ValueError", False), ("Draining", False), ("KeyError", True)])
def test_state_machine_error_is_marked_as_not_executed_only_if_it_is_a_rejection(kind, executed):
    assert was_executed(calls.translated(TransitionFailed(kind, "why"))) is executed


@pytest.fixture
def broker(virtual):
    options = {"group": virtual.client.group}
    connection = Connection(virtual.url, transport=queue_tasks.TRANSPORT, transport_options=options)
    broker = broker_of(connection.transport.options.place)
    yield broker
    _brokers.pop((os.getpid(), broker.place)).close()


def test_broker_write_is_stored_once_after_a_lost_response(broker, monkeypatch):
    fail_next(monkeypatch, broker.client, OutcomeUnknown("lost"))
    assert broker.outbox.submit(PUT, False).result(60) == 1


def test_broker_write_that_times_out_has_an_unknown_outcome(broker, monkeypatch):
    monkeypatch.setattr(broker, "_wait", lambda *_: "no answer")
    with pytest.raises(Unavailable) as proposed:
        broker.propose(PUT)
    with pytest.raises(Unavailable) as submitted:
        broker.outcome(broker.outbox.submit(PUT, False))
    assert was_executed(proposed.value) is None and was_executed(submitted.value) is None
