"""Tests for workflows, results and transport options with real Celery workers and a one-node group."""

import asyncio
import itertools
import json
import logging
import signal
import subprocess
import sys
import threading
import time
import types
from uuid import uuid4

import celery
import pytest
import queue_tasks
from celery import Celery, chord, group
from celery.exceptions import ChordError, TimeLimitExceeded, TimeoutError
from kombu import Connection, Exchange, Queue
from kombu.exceptions import EncodeError, OperationalError
from queue_cluster import Wire, kill
from raftplug_queue import Draining, NoJob
from raftplug_queue.celery import confirm, publishing, stalls
from raftplug_queue.celery.options import parse
from raftplug_queue.celery.outbox import Outbox
from test_celery_broker import connect

from support.interruptions import TimeLimit, attempts
from support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.slow]
STALL = """
import sys, time, types
from celery import signals
signals.task_prerun.send(None, task=types.SimpleNamespace(request=types.SimpleNamespace(is_eager=False)))
sys.modules["raftplug_queue.celery.stalls"].waiting(time.sleep)(0.3)
"""


@pytest.fixture
def make(cluster, jobs, tmp_path):
    def make(**settings):
        usual = {"task_default_queue": jobs.tube, "result_backend": "raftplug://", "broker_transport": None}
        return queue_tasks.make(tmp_path, f"raftplug+{cluster.url}", **usual | settings)

    return make


def labels(directory):
    return [label for label, _ in queue_tasks.runs(directory)]


def commits(cluster):
    return cluster.client.status()["nodes"][0]["commit"]


def test_running_chord_completes_despite_a_drain_and_a_redis_restart_without_data(
    cluster, jobs, workers, make, tmp_path
):
    app = make(task_acks_late=True, broker_transport_options={"ttl": 2, "timeout": 1})
    note = app.tasks["note"]
    workers.worker(app, "one", "-c2", "--without-mingle")
    header = [note.si("a", until="go") | note.si("b"), note.si("c", until="go", retries=1)]
    result = chord(header, app.tasks["length"].s(), app=app).delay()
    wait_until(lambda: len(labels(tmp_path)) == 2, "the first tasks")
    jobs.drain()
    cluster.server.kill()
    try:
        (tmp_path / "go").touch()
        time.sleep(4)  # Twice the TTL.
    finally:
        cluster.server.start()
    try:
        assert result.get(60) == 2 and sorted(labels(tmp_path)) == ["a", "b", "c", "c"]
        assert app.control.ping(["one@test"], timeout=60)
    finally:
        jobs.drain(False)


@pytest.mark.parametrize("late", [False, True])
def test_chord_callback_runs_once_although_the_process_that_publishes_it_is_killed(workers, make, tmp_path, late):
    app = make(task_acks_late=late, task_reject_on_worker_lost=late)
    (tmp_path / "die").touch()
    result = chord([app.tasks["note"].si(label) for label in "abc"], app.tasks["length"].s(), app=app).delay()
    workers.worker(app, "one", "-c1", "--without-mingle")
    is_repeated = late and celery.VERSION < (5, 7)
    assert result.get(60) == 3 and labels(tmp_path) == list("abc" + "c" * is_repeated)


@pytest.mark.parametrize(("pool", "late"), [("prefork", False), ("gevent", True)])
def test_task_time_limits_exclude_outage_time_but_still_stop_endless_tasks(
    cluster, workers, make, tmp_path, pool, late
):
    app = make(task_acks_late=late)
    note, hard = app.tasks["note"], {"time_limit": 3}
    results = [
        (note.si("a", until="go").set(**hard) | note.si("b")).delay(),
        note.si("c", until="go", retries=1).set(soft_time_limit=2.5, **hard).delay(),
        chord([note.si("d", until="go").set(soft_time_limit=3)], note.si("e"), app=app).delay(),
    ]
    endless = note.si("f", until="never").set(time_limit=4).delay()
    workers.worker(app, "one", "-c4", "-P", pool, "--without-mingle")
    wait_until(lambda: len(labels(tmp_path)) == 4, "the first tasks")
    cluster.server.kill()
    try:
        (tmp_path / "go").touch()
        time.sleep(5)
    finally:
        cluster.server.start()
    assert [each.get(60) for each in results] == list("bce") and sorted(labels(tmp_path)) == list("abccdef")
    for result in (endless, app.tasks["poll"].apply_async(time_limit=0.3)):
        with pytest.raises(TimeLimitExceeded):
            result.get(60)
    assert "changed internals" not in (tmp_path / "one.log").read_text()


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_cold_shutdown_requeues_a_running_task(jobs, workers, make, tmp_path, pool):
    app = make(task_acks_late=True, broker_transport_options={"ttl": 3})
    result = app.tasks["note"].delay("a", until="never")
    worker = workers.worker(app, "cold", "-c1", "-P", pool, "--without-mingle")
    wait_until(lambda: labels(tmp_path), "the task")
    wait_until(lambda: app.control.inspect(["cold@test"], timeout=60).active()["cold@test"], "the worker knows of it")
    worker.send_signal(signal.SIGQUIT)
    wait_until(lambda: not jobs.stats().reserved, "the shutdown")
    assert jobs.stats().ready == 1 and not result.ready()


def test_success_after_lease_expiry_deletes_the_job_that_another_worker_has_reserved(jobs, workers, make):
    app = make(task_acks_late=True, broker_transport_options={"ttl": 2})
    app.tasks["hog"].delay(4)
    workers.worker(app, "late", "-P", "solo", "--without-mingle")
    wait_until(lambda: jobs.stats().reserved, "the first run")
    held = jobs.reserve(60)
    wait_until(lambda: not jobs.stats().reserved, f"the end of job {held.id}")
    assert not jobs.stats().ready


def test_workflow_runs_once_per_submission_and_not_again_on_redelivery(jobs, workers, make, tmp_path):
    app = make(task_acks_late=True)
    note = app.tasks["note"]

    def pair():
        return group([note.si("x"), note.si("x")], app=app)

    flows = {
        "plain": lambda end: chord(pair(), end, app=app),
        "later": lambda end: note.si("x") | note.si("x", retries=1) | pair() | end,
        "chains": lambda end: chord([note.si("x") | note.si("x"), note.si("x", retries=1)], end, app=app),
        "nested": lambda end: chord([chord(pair(), note.si("x"), app=app), note.si("x")], end, app=app),
        "tail": lambda end: chord([note.si("x") | pair(), note.si("x")], end, app=app),
        "two": lambda end: pair() | note.si("x") | pair() | end,
        "replaced": lambda end: chord([app.tasks["spread"].si("x", 2), note.si("x")], end, app=app),
    }
    frozen = [flow(note.si(name)) for name, flow in flows.items()]
    for each in frozen:
        each.freeze()
    (app.tasks["twice"].si() | note.si("x") | pair() | note.si("once")).delay()
    workers.worker(app, "one", "-P", "solo", "--without-mingle")
    for times, total in ((2, 2), (1, 3)):
        for each in frozen * times:
            each.delay()
        wait_until(lambda: not ((stats := jobs.stats()).ready or stats.reserved), "all tasks")
        assert {name: labels(tmp_path).count(name) for name in flows} == dict.fromkeys(flows, total)
    assert labels(tmp_path).count("once") == 1


def test_publish_with_a_long_timeout_waits_out_a_redis_restart(cluster, jobs, make):
    app = make(broker_transport_options={"timeout": 60})
    app.send_task("note")
    cluster.server.kill()
    (restart := threading.Timer(2, cluster.server.start)).start()
    try:
        app.send_task("note", retry=False)
    finally:
        restart.join()
    assert jobs.stats().ready == 2


def test_backend_handles_large_results_groups_failed_chords_and_timeouts(cluster, jobs, workers, make, tmp_path):
    app = make(task_acks_late=True)
    text, length, total, note = map(app.tasks.get, ("text", "length", "total", "note"))
    workers.worker(app, "big", "-c2", "-P", "threads", "--without-mingle")
    assert len(text.delay(3_000_000).get(60)) == (text.s(3_000_000) | length.s()).delay().get(60) == 3_000_000
    with pytest.raises(EncodeError, match="a result may have"):
        text.delay(1 << 26).get(60)
    assert group([total.s([n]) for n in range(300)], app=app).delay().get(60) == list(range(300))
    assert app.tasks["spread"].delay("s", 3).get(60) == 3
    failed = chord([total.s([1]), total.s(["x"])], total.s(), app=app).delay()
    with pytest.raises(TypeError):
        failed.get(60)
    assert isinstance(failed.get(60, propagate=False), ChordError)
    with pytest.raises(TimeoutError):
        app.AsyncResult("unknown").get(0.05)
    lost = note.si("lost").set(exchange="nowhere", routing_key="x", exchange_type="topic")
    (note.si("parent") | lost).delay()
    wait_until(lambda: jobs.stats().buried, "the task whose successor has no route")


@pytest.mark.parametrize("pool", ["solo", "prefork"])
def test_with_early_acknowledgement_a_task_runs_at_most_once(jobs, workers, make, tmp_path, pool):
    app = make(broker_transport_options={"ttl": 1, "attempts": 1})
    app.tasks["note"].delay("running", until="never")
    waiting = app.tasks["note"].delay("prefetched")
    first = workers.worker(app, "first", "-c1", "-P", pool, "--without-mingle")
    wait_until(lambda: labels(tmp_path), "the task")
    kill(first)
    workers.worker(app, "second", "-P", "solo", "--without-mingle")
    assert waiting.get(60) == "prefetched" and labels(tmp_path) == ["running", "prefetched"]


def test_a_busy_gevent_worker_keeps_its_task(jobs, workers, make, tmp_path):
    app = make(task_acks_late=True, broker_transport_options={"ttl": 2})
    workers.worker(app, "green", "-P", "gevent", "--without-mingle")
    app.tasks["stall"].delay(4).get(60)
    wait_until(lambda: not jobs.stats().reserved, "the acknowledgement")
    assert (labels(tmp_path), jobs.stats().ready) == (["stall"], 0)


def test_workers_with_the_same_name_all_answer_a_broadcast_and_hide_the_password(cluster, jobs, workers, make):
    app = make(broker_transport_options={"url": cluster.url.replace("//", "//default:secret@")})
    for _ in range(2):
        workers.worker(app, "twin", "-P", "solo", "--without-mingle")
    wait_until(lambda: jobs.stats().consumers == 2, "both workers")
    for command, shown in (("stats", "default:******@"), ("conf", f"'url': '{cluster.url}'")):
        replies = app.control.broadcast(command, reply=True, limit=2, timeout=60)
        assert len(replies) == 2 and shown in str(replies) and "secret" not in str(replies)


def test_send_task_without_retries_raises_operational_error_while_redis_is_down(cluster, jobs, make):
    app = make()
    app.send_task("note")
    cluster.server.kill()
    try:
        for cause in ("may still run", "refused"):
            with pytest.raises(OperationalError, match=cause):
                app.send_task("note", retry_policy={"max_retries": 0})
    finally:
        cluster.server.start()
    wait_until(lambda: jobs.stats().ready == 2, "the task that was under way")


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_spawned_pool_process_reports_the_time_that_it_waits_for_the_queue(method):
    code = f"""if __name__ == "__main__":
        import billiard, types, raftplug_queue.celery
        from celery import signals
        from celery.concurrency.asynpool import AsynPool
        signals.worker_init.send(None)
        pool = AsynPool.__new__(AsynPool)
        pool.Process = billiard.get_context({method!r}).Process
        process = pool.WorkerProcess(types.SimpleNamespace(contribute_to_object=lambda each: each))
        process._target, process._args = exec, ({STALL!r}, {{}})
        process.start()
        process.join()
        assert process.exitcode == 0 and process.raftplug_stalls._cells[1] >= 0.3
    """
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_signal_during_a_publish_or_result_wait_does_not_affect_later_calls(cluster, jobs, make):
    app = make()
    app.backend.store_result("known", 1, "SUCCESS")
    app.backend.decode = json.loads  # kombu's decoder turns any exception into a DecodeError.
    with connect(cluster) as usual, connect(cluster, confirm="later") as later:
        broker = usual.default_channel._broker

        def send(connection):
            message = {"body": b"", "headers": {"task": "total"}, "properties": {"delivery_info": {}}}
            connection.default_channel.basic_publish(message, "", jobs.tube)

        calls = [
            lambda: publishing.together(lambda: (send(usual), send(usual))),
            lambda: send(later),
            lambda: app.backend.wait_for("known"),
        ]
        for call in calls:
            call()
            for attempt in attempts([TimeLimit]):
                stalls.Stalls(cells := [0.0, 0.0]).begin()
                with attempt:
                    call()
                assert not (cells[0] or publishing._here().is_together), attempt
                assert broker.outbox.submit({"op": "forget", "key": "key"}, True).exception(60) is None, attempt
                assert all(each.done() for each in broker.unconfirmed), attempt


def test_celery_groups_batches_and_confirm_later_publish_with_few_commits(cluster, jobs, make, monkeypatch):
    app, usual = make(broker_transport_options={"confirm": "later"}), make()
    submit, puts = Outbox.submit, itertools.count()

    def during_one_commit(outbox, request, insists):
        """Pause Redis from the second to the last of every 100 messages.  The first is confirmed separately."""
        number = next(puts) % 100 if request["op"] == "put" else None
        if number == 1:
            cluster.server.pause()
        future = submit(outbox, request, insists)
        if number == 99:
            cluster.server.resume()
        return future

    with connect(cluster) as connection:
        producer = connection.Producer()
        producer.publish(0, jobs.tube)  # Both connect.
        usual.send_task("total")
        jobs.purge()
        monkeypatch.setattr(Outbox, "submit", during_one_commit)
        before = commits(cluster)
        group([usual.signature("total") for _ in range(100)], app=usual).delay()
        assert jobs.stats().ready == 100
        with producer.batch():
            for number in range(100):
                producer.publish(number, jobs.tube)
    assert jobs.stats().ready == 200 and commits(cluster) - before < 50
    monkeypatch.undo()
    app.send_task("note")
    confirm(app)
    assert jobs.stats().ready == 201
    jobs.drain()
    try:
        app.send_task("note")
        for call in (confirm, lambda app: app.send_task("note")):
            with pytest.raises(Draining):
                call(app)
    finally:
        jobs.drain(False)


def test_redeclarations_unrouted_events_and_empty_polls_cause_no_commits(cluster, jobs):
    wire, app = Wire(cluster.ports["n1"]), Celery(broker=f"raftplug+{cluster.url}", set_as_current=False)
    with app.connection() as connection:
        queue = Queue(jobs.tube, Exchange(jobs.tube), auto_delete=True)(connection)
        events, before = app.events.Dispatcher(connection), commits(cluster)
        for _ in range(50):
            queue.declare()
            events.send("worker-heartbeat")
            assert queue.get() is None and wire("reserve-with-timeout 0") == "TIMED_OUT"
            with pytest.raises(NoJob):
                jobs.reserve(0)
    assert commits(cluster) - before < 50  # Renewals and ticks still commit entries.
    wire.close()


def test_message_and_consumer_counts_are_correct_for_kombu_and_flower(cluster, monkeypatch):
    class Broker:
        def __new__(cls, url):
            raise NotImplementedError

    monkeypatch.setitem(sys.modules, "flower.utils.broker", types.SimpleNamespace(Broker=Broker))
    options = {"global_keyprefix": f"{uuid4()}:"}
    with connect(cluster, **options) as connection, connection.SimpleQueue("q") as queue:
        for number in range(3):
            queue.put(number)
        queue.consumer.qos(prefetch_count=1)
        assert not queue.get(timeout=60).delivery_info["redelivered"]
        channel = connection.default_channel
        assert channel.queue_declare("q", passive=True)[1:] == (2, 1) and channel._size("q") == 2
        assert list(channel.list_bindings()) == [("q", "q", "q")] and channel.get_table("q") == [("q", None, "q")]
        lengths = Broker(connection.as_uri(include_password=True), broker_options=options)
        assert asyncio.run(lengths.queues(["q"]))[0]["messages"] == 2
    with connect(cluster, **options) as connection, connection.SimpleQueue("q") as queue:
        assert [queue.get_nowait().delivery_info["redelivered"] for _ in range(2)] == [True, False]


def test_redis_broker_options_are_translated_and_unknown_ones_are_warned_about_once(caplog):
    servers = ["raftplug+sentinel://:pw@a:1/2", "sentinel://:pw@b:1/2"]
    given = {"master_name": "m", "sentinel_kwargs": {"password": "s&"}, "socket_timeout": 3, str(uuid4()): 1}
    with caplog.at_level(logging.WARNING):
        place, _ = [parse(servers, given, {"ssl_cert_reqs": 2}).place for _ in range(2)]
    assert place.urls == ("redis+sentinel://:pw@a:1,b:1/m/2?sentinel_password=s%26&ssl=true&ssl_cert_reqs=required",)
    assert (place.timeout, len(caplog.records)) == (3, 1)
    several = Connection("raftplug+redis://:pw@a;raftplug+redis://b").clone()
    assert several.transport.options.place.urls == ("redis://:pw@a", "redis://b")
    assert several.as_uri() == "raftplug+redis://a"


@pytest.mark.process
@pytest.mark.slow
def test_greenlets_do_not_share_a_publish_batch_if_gevent_patches_after_the_import():
    program = """
from raftplug_queue.celery import publishing
from gevent import monkey
monkey.patch_thread()
import gevent
assert publishing.together(lambda: gevent.spawn(lambda: publishing._here().is_together).get()) is False
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
