"""Tests for Celery consumers, publishers and results when a restored backup replaces the cluster, in virtual time."""

import queue
from types import SimpleNamespace

import pytest
import queue_cluster  # noqa: F401  It makes `support` importable.
import queue_tasks
from celery import Celery
from kombu import Connection
from raftplug_queue import Jobs
from raftplug_queue.celery import backend, broker
from raftplug_queue.celery.feed import Start
from raftplug_queue.celery.transport import confirm

from raftplug.errors import ClusterError, Unavailable
from raftplug.offline.restore import restore
from support.deployment import Deployment


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(broker, "_brokers", {})
    with Deployment(tmp_path, {"queue": "queue"}, peers=["n1"]) as site:
        Jobs(site.start("n1").client("queue"), "q").put("in the backup")
        site.sleep(2)
        site.client("queue").backup(tmp_path / "backup")
        restore(tmp_path / "backup", tmp_path / "restored", id="n1", peers=["n1"])
        yield site
        for each in broker._brokers.values():
            each.close()


def replace(site):
    site.stop()
    site.hub.records.clear()
    site.nodes["n1"] = site.launch("n1", "restored")


def connect(site):
    return Connection(f"raftplug+{site.url}", transport=queue_tasks.TRANSPORT)


@pytest.mark.slow
def test_consumer_gets_a_connection_error_after_a_restore_and_then_the_restored_jobs(site):
    with connect(site) as connection:
        channel = connection.channel()
        channel.basic_consume("q", False, print, "tag")
        channel.pump()
        job = site.until(lambda: channel.feed.arrived)[0]
        replace(site)
        answer = (start := Start(channel.feed, job.ticket, job.id, True)).send(at_once=True)
        written = channel._broker.outbox.submit({"op": "put", "tube": "q", "body": b""}, True)
        site.until(lambda: answer.done() and written.done(), 60)
        assert not start.may_run() and isinstance(written.exception(), ClusterError)
        with pytest.raises(connection.connection_errors):
            channel.pump()
    with connect(site) as connection:
        channel = connection.channel()
        channel.basic_consume("q", False, print, "tag")
        channel.pump()
        assert [job.body for job in site.until(lambda: channel.feed.arrived)] == [b"in the backup"]


def test_result_get_and_confirm_raise_when_a_restore_replaces_the_cluster(site, monkeypatch):
    class Answers(queue.Queue):
        def get(self, timeout):
            if not lost:
                replace(site)
                lost.append(app.send_task("lost"))
            site.sleep(timeout)
            assert site.clock.monotonic() < end, "it waits for ever"
            return super().get(block=False)

    app = Celery(broker=f"raftplug+{site.url}", backend="raftplug://", set_as_current=False)
    app.conf.broker_transport_options = {"confirm": "later"}
    app.send_task("first")
    confirm(app)
    lost, end = [], site.clock.monotonic() + 60
    monkeypatch.setattr(backend, "queue", SimpleNamespace(SimpleQueue=Answers, Empty=queue.Empty))
    with pytest.raises(Unavailable, match="was replaced"):
        app.AsyncResult("never").get()
    with pytest.raises(ClusterError):
        confirm(app)
    assert app.AsyncResult("never").state == "PENDING"


def test_running_task_stores_its_result_although_its_process_missed_the_restore(site, monkeypatch):
    app = Celery(broker=f"raftplug+{site.url}", backend="raftplug://", set_as_current=False)
    app.backend.store_result("lost", 1, "SUCCESS")
    replace(site)
    with monkeypatch.context() as patch:
        patch.setattr(broker.worker, "running", lambda: SimpleNamespace(id="kept"))
        app.backend.store_result("kept", 2, "SUCCESS")
    assert [app.AsyncResult(id).state for id in ("lost", "kept")] == ["PENDING", "SUCCESS"]
