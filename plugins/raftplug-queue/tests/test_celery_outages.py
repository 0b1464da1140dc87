"""Tests for the kombu transport when responses are late or lost, and when queues expire or are deleted."""

import copy
import queue
from concurrent.futures import ThreadPoolExecutor

import pytest
import queue_tasks
from kombu import Connection, Exchange, Queue
from raftplug_queue import Draining, JobLost, NoJob
from raftplug_queue.celery import publishing
from raftplug_queue.celery.broker import broker_of
from raftplug_queue.celery.outbox import Outbox

from raftplug import Future, was_executed
from raftplug.errors import InvalidArgument, InvalidTransition, OutcomeUnknown, Unavailable
from support.waiting import wait_until

pytestmark = pytest.mark.process


@pytest.fixture
def connection(cluster):
    with Connection(cluster.url, transport=queue_tasks.TRANSPORT, transport_options={"timeout": 60}) as connection:
        connection.connect()
        yield connection


@pytest.fixture
def broker(connection):
    return broker_of(connection.transport.options.place)


def hold_next_write(monkeypatch, client):
    """Intercept the next "send" transition.  Return a queue that receives it, unsent, with its sender's future."""
    held = queue.SimpleQueue()
    propose = client.propose_async

    def hold(request, timeout):
        if request["op"] != "send":
            return propose(request, timeout)
        monkeypatch.setattr(client, "propose_async", propose)
        held.put((request, future := Future()))
        return future

    monkeypatch.setattr(client, "propose_async", hold)
    return held


def put(tube):
    return {"op": "put", "tube": tube, "body": b""}


@pytest.mark.slow_cases
@pytest.mark.parametrize("insists", [False, True])
@pytest.mark.parametrize("has_arrived", [False, True])
def test_outbox_write_is_stored_once_if_its_session_expires_in_flight(broker, jobs, monkeypatch, insists, has_arrived):
    held = hold_next_write(monkeypatch, broker.client)
    written = broker.outbox.submit(put(jobs.tube), insists)
    request, answer = held.get(timeout=60)
    if has_arrived:
        broker.client.propose(request, 60)
    answer.set_exception(OutcomeUnknown("the group forgot the session"))
    assert written.result(60) == jobs.peek().id and jobs.stats().ready == 1


def test_invalid_outbox_write_does_not_fail_the_rest_of_its_batch(broker, jobs, monkeypatch):
    outbox = Outbox(broker.client)
    held = hold_next_write(monkeypatch, broker.client)
    outbox.submit(put(jobs.tube), False)
    _, answer = held.get(timeout=60)
    first, invalid, last = (outbox.submit(put(tube), False) for tube in (jobs.tube, "\ud800", jobs.tube))
    answer.set_result([[0]])
    assert first.result(60) < last.result(60) and isinstance(invalid.exception(), InvalidTransition)


def test_retried_publish_does_not_store_a_large_task_again_after_it_left_the_queue(
    connection, broker, jobs, monkeypatch
):
    channel = connection.default_channel
    message = channel.prepare_message(bytes(broker.client.settings.max_transition_bytes), headers={"task": "t"})
    with monkeypatch.context() as outage:
        outage.setattr(broker, "_wait", lambda future, *_: "no answer" if future.result(60) else "")
        with pytest.raises(OutcomeUnknown):
            channel.basic_publish(message, "", jobs.tube)
        with pytest.raises(Unavailable) as reconnecting:
            broker.connect()
    assert was_executed(reconnecting.value) is None and jobs.purge() == 1
    channel.basic_publish(message, "", jobs.tube)
    assert jobs.stats().ready == 0


@pytest.mark.parametrize("position", [1, -1])
def test_expired_parts_of_a_large_message_are_sent_again(connection, broker, jobs, monkeypatch, position):
    write = broker.write

    def write_late(request):
        if request.get("number", -1) == position:
            monkeypatch.setattr(broker, "write", write)
            write({"op": "forget", "key": request.get("staged") or request["key"]})
        return write(request)

    monkeypatch.setattr(broker, "write", write_late)
    body = bytes(broker.client.settings.max_transition_bytes)
    connection.Producer().publish(body, jobs.tube)
    assert broker.write == write and jobs.stats().ready == 1
    assert connection.default_channel.basic_get(jobs.tube, no_ack=True).body == body


@pytest.mark.parametrize(("stored", "executed"), [(0, False), (1, None)])
def test_was_executed_of_a_failed_batch_publish_shows_whether_a_message_was_stored(connection, jobs, stored, executed):
    with pytest.raises(InvalidArgument) as raised:
        publishing.together(lambda: [connection.Producer().publish(1, key) for key in [jobs.tube] * stored + ["\n"]])
    assert was_executed(raised.value) is executed and jobs.stats().ready == stored


@pytest.mark.parametrize("kind", [Draining, JobLost, NoJob])
def test_draining_job_lost_and_no_job_errors_are_marked_as_not_executed(kind):
    error = copy.copy(kind("why"))
    assert was_executed(error) is False and str(error) == "why"


@pytest.mark.slow
def test_queue_bindings_are_removed_by_x_expires_or_delete_tube(connection, jobs):
    for name, expires in ((jobs.tube, None), ("brief", None), ("brief", 0.05), ("name.dq2", None)):
        Queue(name, Exchange("orders"), name, expires=expires)(connection).declare()
    wait_until(lambda: "brief" not in [row[0] for row in jobs.bindings()], "the expiry")
    assert (jobs.tube, "orders", "direct", jobs.tube) in jobs.bindings()
    jobs.put("a job")
    assert jobs.delete_tube() == 1 and jobs.tube not in [row[0] for row in jobs.bindings()]


def test_delete_if_unused_keeps_a_queue_whose_consumer_has_not_yet_polled(connection, jobs):
    target = Queue(jobs.tube, expires=600)
    with connection.Consumer([target]):
        jobs.put("a job")
        target(connection).delete(if_unused=True)
        stats = jobs.stats()
        assert (stats.consumers, stats.ready, stats.reserved) == (1, 1, 0)


@pytest.mark.parametrize("is_batched", [False, True])
@pytest.mark.parametrize("headers", [{}, {"task": "t"}])
def test_publish_recreates_a_deleted_queue_only_if_it_declares_the_queue(connection, jobs, headers, is_batched):
    target = Queue(jobs.tube, Exchange("restored", "topic"), jobs.tube)
    producer = connection.Producer(exchange=target.exchange, routing_key=jobs.tube)
    producer.publish(0, declare=[target])
    assert jobs.delete_tube() == 1

    def send():
        producer.publish(1)
        for body in (2, 3):
            producer.publish(body, declare=[target], headers=headers)

    publishing.together(send) if is_batched else send()
    assert jobs.stats().ready == 2
    assert [target(connection).get(no_ack=True).payload for _ in range(2)] == [2, 3]


def test_publish_redeclares_an_expired_queue_even_if_the_message_reaches_another(connection, jobs):
    exchange = Exchange("expiring", "topic")
    producer = connection.Producer(exchange=exchange, routing_key="key")
    producer.publish(0, declare=[Queue("lasting", exchange, "#"), Queue(jobs.tube, exchange, "#", expires=0.05)])
    wait_until(lambda: jobs.tube not in [row[0] for row in jobs.bindings()], "the expiry")
    producer.publish(1, declare=[Queue(jobs.tube, exchange, "#", expires=600)])
    assert jobs.stats().ready == 1


def test_deleting_an_exclusive_queue_removes_its_tube(cluster, connection, jobs):
    private = Queue(jobs.tube, exclusive=True)(connection)
    private.declare()
    private.delete()
    assert cluster.client.read({"op": "tube", "tube": jobs.tube}) is None


@pytest.mark.parametrize("what", ["connection", "channel"])
def test_closing_the_connection_or_channel_makes_a_blocked_get_raise_unavailable(connection, jobs, what):
    consumer = connection.SimpleQueue(jobs.tube)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(consumer.get)
        wait_until(lambda: jobs.stats().waiting, "the consumer")
        {"connection": connection, "channel": consumer.channel}[what].close()
        assert isinstance(waiting.exception(60), Unavailable)


def test_blocked_get_receives_a_message_after_its_consumer_is_cancelled_and_restarted(connection, jobs):
    queue = connection.SimpleQueue(jobs.tube)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(queue.get)
        wait_until(lambda: jobs.stats().waiting, "the consumer")
        queue.consumer.cancel()
        wait_until(lambda: not jobs.stats().waiting, "its cancellation")
        queue.consumer.consume()
        queue.put("later")
        connection.transport.bell().ring()
        assert waiting.result(60).payload == "later"
