"""Tests for the warning about a message that is requeued again and again."""

import pytest
from raftplug_queue.celery import requeues
from test_celery_broker import connect

pytestmark = pytest.mark.process


def warnings(caplog):
    return [message for message in caplog.messages if "option attempts" in message]


def requeue(queue, times):
    for _ in range(times):
        queue.get_nowait().requeue()


def test_fifth_delivery_of_a_requeued_message_is_warned_of(cluster, jobs, caplog):
    with connect(cluster) as connection, connection.SimpleQueue(jobs.tube) as queue:
        queue.put(0, headers={"task": "resize"})
        id = jobs.peek().id
        requeue(queue, 4)
        assert not warnings(caplog)
        requeue(queue, 1)
    (warning,) = warnings(caplog)
    assert f"job {id} of {jobs.tube!r} (task 'resize') was delivered to this worker 5 times" in warning


def test_many_requeued_messages_cause_one_warning_per_interval(cluster, jobs, caplog, monkeypatch):
    with connect(cluster) as connection, connection.SimpleQueue(jobs.tube) as queue:
        for now, expected in ((0, 1), (599, 1), (600, 2)):
            monkeypatch.setattr(requeues, "monotonic", lambda now=now: now)
            queue.put(0)
            requeue(queue, 5)
            queue.get_nowait().ack()
            assert len(warnings(caplog)) == expected


def test_deliveries_that_a_shutdown_returned_do_not_count(cluster, jobs, caplog):
    with connect(cluster) as connection:
        connection.SimpleQueue(jobs.tube).put(0)
    for _ in range(5):
        with connect(cluster) as connection:
            connection.SimpleQueue(jobs.tube).get(timeout=60)
    with connect(cluster) as connection:
        requeue(connection.SimpleQueue(jobs.tube), 4)
    assert not warnings(caplog)


def test_message_with_limited_attempts_is_not_warned_of(cluster, jobs, caplog):
    with connect(cluster, attempts=9) as connection, connection.SimpleQueue(jobs.tube) as queue:
        queue.put(0)
        queue.get(timeout=60).requeue()
        for _ in range(5):
            queue.get(timeout=60).requeue()
    assert not warnings(caplog)


def test_requeue_counts_are_bounded(monkeypatch):
    monkeypatch.setattr(requeues, "_MAX_JOBS", 3)
    counter = requeues.Requeues()
    for id in range(10):
        counter.count(id)
        assert 0 < len(counter._counts) <= 3
