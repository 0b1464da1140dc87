"""Tests for clients of a group that was stored at an earlier machine version, while its last member is not upgraded."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import queue_tasks
from celery import Celery
from kombu import Connection
from kombu.exceptions import OperationalError
from raftplug_queue import Jobs, NoJob, WorkQueue, calls
from raftplug_queue.celery import broker
from raftplug_queue.celery.outbox import Outbox

from raftplug import was_executed
from raftplug.errors import Unavailable
from raftplug.testing import ThreeNodes
from support.waiting import wait_until

pytestmark = pytest.mark.slow
OLD = "still runs an earlier version"


@contextmanager
def stored_at(version, monkeypatch):
    """Yield a group with one job, in which n1 and n2 are upgraded.  n3 is stopped, and is upgraded when it restarts."""
    monkeypatch.setattr(broker, "_brokers", brokers := {})
    installed = version

    def make():
        machine = WorkQueue()
        machine.version = installed
        return machine

    with ThreeNodes(make, group="queue") as three:
        Jobs(three.client, "stored", timeout=60).put("old")
        wait_until(lambda: len(three.client.read({"op": "names"}, 60, at="n3")) == 2, "the job on n3")
        three.kill("n3")
        installed = WorkQueue.version
        for id in ("n1", "n2"):
            three.restart(id)
        assert three.client.read({"op": "version"}, 60) == version
        try:
            yield three
        finally:
            for each in brokers.values():
                each.close()


@pytest.mark.parametrize("version", [1, 2, 3])
def test_celery_waits_for_the_upgrade_of_the_group_and_then_runs_a_task_at_most_once(version, monkeypatch):
    with stored_at(version, monkeypatch) as three, ThreadPoolExecutor(1) as pool:
        app = Celery(broker=f"raftplug+{three.url}", backend="raftplug://", set_as_current=False)
        app.conf.update(broker_transport_options={"timeout": 1}, broker_connection_timeout=1)
        with pytest.raises(OperationalError, match=OLD):
            app.send_task("note", queue="q", retry=False, ignore_result=True)
        with pytest.raises(Unavailable, match=OLD):
            app.backend.store_result("id", 1, "SUCCESS")
        # A write that does not go through `connect`, as after a restore, is not sent without its receipt either.
        error = Outbox(three.client).submit({"op": "put", "tube": "q", "body": b""}, False).exception(60)
        assert OLD in str(calls.translated(error))
        jobs = Jobs(three.client, "q", timeout=60)
        assert jobs.stats().ready == 0

        with Connection(three.url, transport=queue_tasks.TRANSPORT, connect_timeout=60) as connection:
            connecting = pool.submit(connection.connect)
            three.restart("n3")
            connecting.result(60)
            with connection.SimpleQueue("q") as queue:
                queue.put("task")
                start = queue.channel.start_of(queue.get(timeout=60), once=True)
                start.send(at_once=True).result(60)
                assert start.may_run()
        # The consumer is gone without an acknowledgement, so its task is buried instead of being delivered again.
        assert (jobs.stats().ready, jobs.stats().buried) == (0, 1)


def test_reserve_waits_for_the_upgrade_of_a_group_that_would_count_attempts_before_they_start(monkeypatch):
    with stored_at(1, monkeypatch) as three, ThreadPoolExecutor(1) as pool:
        jobs = Jobs(three.client, "stored", timeout=60)
        reserving = pool.submit(jobs.reserve, 60)
        # Which error ends the wait depends on whether the timeout passes during a request or between two.
        with pytest.raises((NoJob, Unavailable)) as caught:
            Jobs(three.client, "other").reserve(1)
        assert was_executed(caught.value) is False and not reserving.done()
        three.restart("n3")
        with reserving.result(60) as job:
            assert job.body == b"old"
