"""Tests for the kombu transport, used directly and by real Celery workers."""

import os
import signal
import threading
import time

import pytest
import queue_tasks
from celery import Celery, chord
from kombu import Connection, Consumer, Exchange, Queue
from kombu.common import Broadcast
from queue_cluster import kill
from raftplug_queue.celery.broker import _brokers
from raftplug_queue.celery.transport import _Bell

from raftplug import Client, Future
from raftplug.errors import InvalidArgument, OutcomeUnknown
from support.interruptions import KINDS, Alarm, TimeLimit, Timeout, attempts
from support.waiting import wait_until

pytestmark = pytest.mark.process


def connect(cluster, **options):
    return Connection(cluster.url, transport=queue_tasks.TRANSPORT, transport_options=options)


def test_transport_honors_priorities_prefetch_count_and_requeue(cluster, jobs):
    jobs.put("no message", priority=0)
    with connect(cluster) as connection, connection.SimpleQueue(jobs.tube) as queue:
        for priority in (5, 9, 0, 7):
            queue.put(bytes([priority, 10, 255]), priority=priority)
        queue.get_nowait().requeue()
        queue.consumer.qos(prefetch_count=2)
        first, second = queue.get(timeout=60), queue.get(timeout=60)
        assert (first.body, first.delivery_info["redelivered"], second.body[0]) == (b"\0\n\xff", True, 5)
        with pytest.raises(queue.Empty):
            queue.get(timeout=0.1)
        first.ack()
        assert queue.get(timeout=60).body[0] == 7
    stats = jobs.stats()
    assert (stats.ready, stats.reserved, stats.buried, stats.waiting) == (3, 0, 1, 0)


def test_consumer_is_counted_once_consume_returns_and_not_after_its_channel_closes(cluster, jobs):
    with connect(cluster) as connection:
        for _ in range(20):
            with connection.channel() as channel:
                Consumer(channel, [Queue(jobs.tube)]).consume()
                assert jobs.stats().consumers == 1
            assert jobs.stats().consumers == 0


@pytest.mark.parametrize(("arguments", "buried"), [({}, 0), ({"x-dead-letter-exchange": ""}, 1)])
def test_rejected_message_is_buried_if_its_queue_has_a_dead_letter_exchange(cluster, jobs, arguments, buried):
    with connect(cluster) as connection:
        queue = Queue(jobs.tube, queue_arguments=arguments)(connection)
        queue.declare()
        for body in range(3):
            connection.Producer().publish(body, jobs.tube)
        queue.get().ack()
        queue.get().reject(requeue=False)
    stats = jobs.stats()
    assert (stats.ready, stats.reserved, stats.buried) == (1, 0, buried)


def test_bindings_route_messages_published_on_other_connections(cluster):
    topic = Exchange("news", "topic")
    queues = Queue("all", topic, "a.#"), Queue("one", topic, "*.b"), Broadcast("cast")
    with connect(cluster) as consumer, connect(cluster) as producer:
        for queue in queues:
            queue(consumer).declare()
        for exchange, key in (("news", "a"), ("news", "a.b"), ("news", "c"), ("cast", "any")):
            producer.Producer().publish(1, key, exchange=exchange)
        with pytest.raises(InvalidArgument, match="no queue is bound"):
            producer.Producer().publish(1, "c", exchange=topic, headers={"task": "t"})
        assert [queue(consumer).purge() for queue in queues] == [2, 1, 1]


@pytest.mark.parametrize(
    "options",
    [
        {"exchange": Exchange("images"), "routing_key": "images", "durable": False, "auto_delete": True},
        {"exchange": Exchange("everyone", "fanout"), "auto_delete": True},
        {"exclusive": True},
    ],
    ids=["transient", "fanout", "exclusive"],
)
def test_task_in_a_transient_queue_outlives_its_sender(cluster, jobs, options):
    with Celery(broker=f"raftplug+{cluster.url}", set_as_current=False) as app:
        app.send_task("resize", queue=Queue(jobs.tube, **options))
    while _brokers:  # As at the exit of the process.
        _brokers.popitem()[1].close()
    with connect(cluster) as connection:
        assert Queue(jobs.tube)(connection).get(no_ack=True).headers["task"] == "resize"


def test_a_task_that_is_published_again_after_a_timeout_is_stored_once(cluster, jobs):
    with connect(cluster, timeout=3) as connection:
        producer = connection.Producer()
        producer.publish(0, jobs.tube)
        cluster.server.pause()
        try:
            with pytest.raises(OutcomeUnknown):
                producer.publish(1, jobs.tube, headers={"task": "t"})
        finally:
            cluster.server.resume()
        producer.publish(1, jobs.tube, headers={"task": "t"}, retry=True)
    assert jobs.stats().ready == 2


@pytest.mark.slow
def test_connect_under_eventlet_raises_an_error_that_names_eventlet(cluster, monkeypatch):
    monkeypatch.setattr("raftplug_queue.celery.broker.detect_environment", lambda: "eventlet")
    with pytest.raises(InvalidArgument, match="eventlet"):
        connect(cluster).connect()


@pytest.mark.slow
def test_misspelled_transport_option_is_rejected_and_as_uri_hides_passwords(cluster):
    with pytest.raises(InvalidArgument, match="did you mean 'group'"):
        connect(cluster, grup="x").connect()
    assert "secret" not in connect(cluster, url=[cluster.url.replace("//", "//:secret@")]).as_uri()


@pytest.mark.slow
@pytest.mark.parametrize(
    "pool", ["prefork", *(pytest.param(each, marks=pytest.mark.slow) for each in ("threads", "solo"))]
)
@pytest.mark.every_commit
def test_a_worker_runs_canvases_answers_control_and_sends_events(cluster, jobs, workers, tmp_path, pool):
    app = queue_tasks.make(tmp_path, cluster.url, task_default_queue=jobs.tube, result_backend=f"file://{tmp_path}")
    note, total = app.tasks["note"], app.tasks["total"]
    worker = workers.worker(app, pool, "-c2", "-E", "-P", pool, "--max-tasks-per-child=3")
    # The result comes from a linked task: Celery stores RETRY after publishing, which can overwrite a quick SUCCESS.
    assert (note.s("again", retries=2) | note.s()).delay().get(60) == "again"
    assert len(queue_tasks.runs(tmp_path)) == 4
    assert chord([total.s([1, 2]), total.s([3])], total.s(), app=app).delay().get(60) == 6
    for _ in range(2):
        assert app.control.ping([f"{pool}@test"], timeout=60) == [{f"{pool}@test": {"ok": "pong"}}]
    events = []
    with app.connection() as connection:
        app.events.Receiver(connection, {"*": events.append}, routing_key="worker.#").capture(limit=1, timeout=60)
    assert events[0]["hostname"] == f"{pool}@test"
    worker.terminate()
    assert worker.wait(60) == 0 and "Traceback" not in (tmp_path / f"{pool}.log").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_warm_shutdown_finishes_running_tasks_and_returns_the_rest(cluster, jobs, workers, tmp_path, pool):
    app = queue_tasks.make(
        tmp_path, cluster.url, task_default_queue=jobs.tube, task_acks_late=True, result_backend="rpc://"
    )
    worker = workers.worker(app, "warm", "-c1", "-P", pool, "--without-mingle")
    assert [app.tasks["total"].delay([number]).get(60) for number in (1, 2)] == [1, 2]
    app.tasks["note"].apply_async(["later"], countdown=3600)
    running = app.tasks["note"].delay("running", until="go")
    wait_until(lambda: queue_tasks.runs(tmp_path), "the task")
    # At a shutdown Celery forgets, and never acknowledges, a task whose start its main process has not noticed.
    inspect = app.control.inspect(["warm@test"], timeout=60)
    wait_until(lambda: running.id in [each["id"] for each in inspect.active()["warm@test"]], "the worker knows of it")
    worker.terminate()
    wait_until(lambda: not jobs.stats().waiting or "Warm" in (tmp_path / "warm.log").read_text(), "the shutdown")
    time.sleep(2)
    (tmp_path / "go").touch()
    assert worker.wait(60) == 0 and running.get(60) == "running"
    assert (jobs.stats().reserved, app.control.purge()) == (0, 1)


@pytest.mark.slow
def test_prefetched_task_stays_reserved_until_its_worker_is_paused_or_killed(cluster, jobs, workers, tmp_path):
    app = queue_tasks.make(tmp_path, cluster.url, task_default_queue=jobs.tube, broker_transport_options={"ttl": 4})
    app.tasks["note"].apply_async(["later"], countdown=3600)
    id, worker = jobs.peek().id, workers.worker(app, "lives", "-c1", "--without-mingle")
    wait_until(lambda: jobs.stats().reserved, "the prefetch")
    time.sleep(6)
    assert (jobs.peek(id).state, jobs.peek(id).reserves) == ("reserved", 1)
    os.kill(worker.pid, signal.SIGSTOP)
    wait_until(lambda: jobs.stats().ready, "the end of the lease")
    os.kill(worker.pid, signal.SIGCONT)
    wait_until(lambda: jobs.stats().reserved, "a new lease")
    assert app.control.ping(["lives@test"], timeout=60)
    kill(worker)
    wait_until(lambda: jobs.stats().ready, "the end of the second lease")


def test_timeout_error_of_a_signal_handler_reaches_a_caller_that_waits_for_the_broker(cluster):
    with connect(cluster) as connection:
        broker = connection.default_channel._broker
        broker._wait(Future(), 0)  # Warm up: loading and caching at first use are not under test.
        for attempt in attempts([Alarm]):
            with attempt:
                broker._wait(Future(), 0)
        assert attempt.number > 1


def test_timeout_error_of_a_signal_handler_reaches_a_consumer_that_waits_for_a_message():
    def handler(*_):
        raise Alarm

    def wait_for_the_alarm():
        alarm.start()
        bell.wait(60)

    bell = _Bell()
    alarm = threading.Timer(0.05, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1))
    before = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(Alarm):
            wait_for_the_alarm()
    finally:
        alarm.join()
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("kind", [Alarm, ValueError, *KINDS])
def test_message_is_delivered_again_if_a_signal_handler_raises_while_it_is_decoded(cluster, jobs, monkeypatch, kind):
    def handler(*_):
        raise kind

    before = signal.signal(signal.SIGUSR1, handler)
    try:
        with connect(cluster) as connection, connection.SimpleQueue(jobs.tube) as queue:
            queue.put("task")
            with monkeypatch.context() as patch:
                patch.setattr(queue.channel, "Message", lambda *_, **__: signal.raise_signal(signal.SIGUSR1))
                with pytest.raises(kind):
                    queue.get_nowait()
            message = queue.get(timeout=10)
            assert (message.payload, message.delivery_info["redelivered"]) == ("task", False)
    finally:
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("is_overtaken", [False, True])
def test_consumer_keeps_working_wherever_a_signal_interrupts_its_requests(cluster, jobs, monkeypatch, is_overtaken):
    """With `is_overtaken`, the response to the main thread's request arrives before that thread continues."""

    def propose_and_wait(client, *arguments, **options):
        future = propose(client, *arguments, **options)
        if threading.current_thread() is threading.main_thread():
            future.exception()
        return future

    propose = Client.propose_async
    if is_overtaken:
        monkeypatch.setattr(Client, "propose_async", propose_and_wait)
    with connect(cluster, timeout=10) as connection, connection.SimpleQueue(jobs.tube) as queue:
        queue.consumer.qos(prefetch_count=1)
        queue.put(0)
        message = queue.get(timeout=10)
        feed = queue.channel.feed
        for attempt in attempts([TimeLimit]):
            feed.flush(10)
            _, ticket, id = map(int, message.delivery_tag.split("."))
            feed.settle(ticket, id, "delete")
            with attempt:
                queue.channel.pump()
            queue.put(attempt.number)
            message = queue.get(timeout=10)
            assert message.payload == attempt.number, attempt
        message.ack()
    stats = jobs.stats()
    assert (stats.ready, stats.reserved, stats.buried) == (0, 0, 0)


def test_message_is_delivered_again_if_a_greenlets_timeout_ends_its_decoding(cluster, jobs, monkeypatch):
    def time_out(*_, **__):
        raise Timeout

    with connect(cluster) as connection, connection.SimpleQueue(jobs.tube) as queue:
        queue.put("task")
        with monkeypatch.context() as patch:
            patch.setattr(queue.channel, "Message", time_out)
            with pytest.raises(Timeout):
                queue.get_nowait()
        assert queue.get(timeout=10).payload == "task"


def test_message_can_be_recovered_wherever_a_signal_interrupts_its_requeue(cluster, jobs):
    with connect(cluster) as connection:
        queue = Queue(jobs.tube)(connection)
        queue.declare()
        connection.Producer().publish("task", jobs.tube)
        for attempt in attempts([TimeLimit]):
            _, ticket, id = map(int, queue.get().delivery_tag.split("."))
            with attempt:
                queue.channel.feed.settle(ticket, id, "release", unused=True)
            queue.channel.basic_recover(True)
            queue.channel.feed.flush(10)
            assert jobs.stats().ready == 1, attempt


@pytest.mark.parametrize("timeout", [0, 0.01])
def test_wait_for_a_message_ends_without_an_error_at_its_own_timeout(timeout):
    assert _Bell().wait(timeout) is None
