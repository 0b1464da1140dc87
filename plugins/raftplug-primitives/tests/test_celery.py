"""Tests for the Celery beat `Scheduler`: no run is sent twice, and none is missed if the leader dies or is paused."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from collections import UserDict
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch
from uuid import NAMESPACE_URL, uuid5

import pytest
import redis
from celery import Celery
from celery.exceptions import ImproperlyConfigured
from celery.signals import after_task_publish
from kombu.exceptions import OperationalError
from raftplug_primitives import Election, Map, Primitives
from raftplug_primitives.celery import TOKEN, Scheduler

from raftplug import Client, Node
from raftplug.errors import SessionExpired
from raftplug.testing import ThreeNodes
from raftplug.transport.embedded_server import EmbeddedServer
from support import shapes
from support.servers import PATIENCE_S, valkey_server  # noqa: F401  (a fixture)
from support.waiting import wait_until

PERIOD_S, TTL_S = 1, 2
SHOP = """
from celery import Celery

app = Celery("shop", broker={url!r})
app.conf.update(raftplug_redis={url!r}, raftplug_group="locks", raftplug_ttl={ttl})
app.conf.beat_schedule = {{"often": {{"task": "often", "schedule": {period}}}}}
"""
Start = Callable[[], subprocess.Popen[bytes]]


@pytest.fixture
def url(valkey_server: EmbeddedServer, tmp_path: Path) -> Iterator[str]:  # noqa: F811
    """The URL of a Redis server that carries the group "locks" and is also Celery's broker."""
    options: dict[str, Any] = {"group": "locks", "state_machine": Primitives(), "bootstrap": True}
    with Node("n1", peers=["n1"], url=valkey_server.url, data_dir=tmp_path / "n1", **options):
        yield valkey_server.url


@pytest.fixture
def start_beat(url: str, tmp_path: Path) -> Iterator[Start]:
    """A function that starts Celery beat."""
    (tmp_path / "shop.py").write_text(SHOP.format(url=url, ttl=TTL_S, period=PERIOD_S))
    command = [sys.executable, "-m", "celery", "-A", "shop", "beat", "-S", "raftplug_primitives.celery:Scheduler"]
    started: list[subprocess.Popen[bytes]] = []

    def start() -> subprocess.Popen[bytes]:
        started.append(subprocess.Popen([*command, "--pidfile=", "-l", "info"], cwd=tmp_path))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()


@pytest.mark.process
@pytest.mark.slow
def test_two_beat_processes_neither_duplicate_nor_miss_a_task_across_failovers(url: str, start_beat: Start) -> None:
    with Client(url, "locks") as client, redis.Redis.from_url(url) as broker:
        election, runs = Election(client, "celery beat shop"), Map(client, "celery beat shop")

        due: set[str] = set()  # The ids of the runs that were recorded as done.

        def leader(after: int = 0) -> int:
            """Wait until a process other than `after` leads and has just sent the task, and return its pid."""
            leaders = (int(found.name.rpartition(":")[2]) for found in election.observe(PATIENCE_S) if found)
            pid = next(pid for pid in leaders if pid != after)
            changes = runs.observe(PATIENCE_S)
            last = next(changes)["often"]
            next(each for each in changes if each["often"] > last)
            due.add(str(uuid5(NAMESPACE_URL, f"{runs.name}/often/{last}")))
            return pid

        beats = {beat.pid: beat for beat in (start_beat(), start_beat())}
        next(each for each in runs.observe(PATIENCE_S) if "often" in each)  # The schedule has begun.
        first = leader()
        beats[first].send_signal(signal.SIGSTOP)
        second = leader(after=first)
        beats[first].send_signal(signal.SIGCONT)
        assert leader() == second
        beats[second].kill()
        assert leader(after=second) == first
        beats[first].terminate()
        assert beats[first].wait(30) == 0
        assert election.leader() is None
        sent = [json.loads(message)["headers"] for message in reversed(broker.lrange("celery", 0, -1))]
    assert len({each["id"] for each in sent}) == len(sent)
    assert len(due) == 4 and due <= {each["id"] for each in sent}
    tokens = [each[TOKEN] for each in sent]
    assert tokens == sorted(tokens) and len(set(tokens)) == len({(each[TOKEN], each["origin"]) for each in sent}) >= 3


@pytest.mark.slow
def test_beat_resends_a_task_with_the_same_id_if_it_exited_right_after_sending() -> None:
    sent: list[str] = []

    def end(headers: dict[str, Any], **_: Any) -> None:
        sent.append(headers["id"])
        raise SystemExit

    after_task_publish.connect(end)
    try:
        with ThreeNodes(Primitives) as three:
            app = Celery("shop", broker="memory://", set_as_current=False)
            app.conf.update(raftplug_redis=three.url, beat_schedule={"often": {"task": "often", "schedule": 0.2}})
            for _ in range(2):
                scheduler = Scheduler(app)
                with pytest.raises(SystemExit):
                    run(scheduler)
                scheduler.close()
    finally:
        after_task_publish.disconnect(end)
    assert len(sent) == 2 and len(set(sent)) == 1


def overdue(three, name, *tasks, **settings):
    """A scheduler whose daily tasks are overdue, and whose `send_task` is a mock."""
    app = Celery(name, broker="memory://", set_as_current=False)
    entry = {"schedule": 86400, "last_run_at": datetime(2020, 1, 1, tzinfo=UTC)}
    schedule = {task: {"task": task, **entry} for task in tasks}
    app.conf.update(raftplug_redis=three.url, beat_schedule=schedule, result_expires=None, **settings)
    scheduler = Scheduler(app, max_interval=0.1)
    scheduler.send_task = Mock()
    return scheduler


@pytest.mark.slow_cases
@pytest.mark.parametrize("error", [OperationalError, TypeError])
def test_beat_task_that_failed_to_send_stays_due_and_does_not_block_other_tasks(three, error, monkeypatch):
    monkeypatch.setattr("raftplug_primitives.celery._RESEND_S", 3600)
    first, second = (overdue(three, error.__name__, "a", "b") for _ in range(2))
    first.send_task.side_effect = [error("failed"), None]
    tick_until(first, lambda: first.send_task.called)
    assert first._election.is_leader() == (error is TypeError)
    tick_until(first, lambda: first.send_task.call_count == 2)
    first.close()
    tick_until(second, lambda: second.send_task.called)
    for _ in range(2):
        second.tick()
    failed, sent = (call.args[0] for call in first.send_task.call_args_list)
    assert failed != sent and [call.args[0] for call in second.send_task.call_args_list] == [failed]


@pytest.mark.slow
def test_standby_celery_beat_warns_once_if_a_different_app_leads_under_the_same_name(three, caplog):
    leader, blocked = overdue(three, "same", "a"), overdue(three, "same", "b")
    named = overdue(three, "same", "b", raftplug_name="other")
    with patch.object(Election, "campaign", side_effect=SessionExpired("evicted")):
        assert blocked.tick() > 0
    tick_until(leader, lambda: leader.send_task.called)
    tick_until(blocked, lambda: "its own raftplug_name" in caplog.text)
    blocked.tick()
    tick_until(named, lambda: named.send_task.called)
    assert [each.send_task.call_count for each in (leader, blocked, named)] == [1, 0, 1]
    assert caplog.text.count("its own raftplug_name") == 1


def test_beat_tick_never_returns_a_negative_delay(three):
    scheduler = overdue(three, "drift", "a")
    tick_until(scheduler, lambda: scheduler.send_task.called)
    with patch("celery.beat.Scheduler.tick", return_value=-0.009):  # Celery 5.6, 1 ms before a task is due.
        assert scheduler.tick() == 0
    scheduler.close()


def test_beat_exits_even_if_python_discards_the_system_exit_of_its_signal_handler(three):
    scheduler = overdue(three, "discarded", "a", "b")
    scheduler.send_task.side_effect = lambda *_, **__: scheduler.close()  # What is left of Celery's handler.
    with pytest.raises(SystemExit):
        tick_until(scheduler, lambda: scheduler.send_task.called)
    with pytest.raises(SystemExit):
        scheduler.tick()
    assert scheduler.send_task.call_count == 1 and scheduler._election.leader() is None


def tick_until(scheduler, condition):
    wait_until(lambda: scheduler.tick() is not None and condition(), "the scheduler gets there")


def run(scheduler: Scheduler) -> None:
    while True:
        time.sleep(scheduler.tick())


def test_beat_scheduler_without_a_url_reads_the_cluster_from_the_environment(monkeypatch) -> None:
    monkeypatch.setenv("RAFTPLUG_REDIS", "memory://beat-environment")
    monkeypatch.setenv("RAFTPLUG_GROUP", "jobs")
    scheduler = Scheduler(Celery("app", broker="memory://", set_as_current=False), lazy=True)
    scheduler.setup_schedule()
    scheduler._connect()
    with scheduler._client as client:
        assert client.group == "jobs"


@pytest.mark.parametrize(
    "setting",
    [
        "redis://:hunter2@localhost",
        "unix:///redis.sock?password=hunter2",
        ["memory://a", "redis://me:hunter2@localhost"],
    ],
)
def test_beat_scheduler_refuses_a_password_that_celery_report_would_print(setting: Any) -> None:
    app = Celery("shop", set_as_current=False)
    app.conf.raftplug_redis = setting
    with pytest.raises(ImproperlyConfigured, match="variable RAFTPLUG_REDIS") as caught:
        Scheduler(app, lazy=True)
    assert "hunter2" not in str(caught.value)


def test_beat_scheduler_names_the_fault_in_its_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTPLUG_REDIS", "redis://localhost")
    monkeypatch.setenv("RAFTPLUG_CLUSTER_KEY", "cluster.key")
    with pytest.raises(ImproperlyConfigured, match="not a valid key"):
        Scheduler(Celery("shop", set_as_current=False), lazy=True)


def test_beat_scheduler_raises_improperly_configured_without_raftplug_redis() -> None:
    with pytest.raises(ImproperlyConfigured, match="raftplug_redis is missing"):
        Scheduler(Celery("shop", set_as_current=False), lazy=True)


@pytest.mark.slow
@pytest.mark.parametrize(("is_brokers", "kind"), [(True, dict), (True, UserDict), (False, dict)])
def test_celery_broker_use_ssl_setting_is_used_only_if_raftplug_shares_the_brokers_redis(is_brokers, kind, tmp_path):
    with shapes.Single(tmp_path, "tls" if is_brokers else "plain") as shape:
        bare = shape.url.partition("?")[0]
        app = Celery(
            "shop", broker=bare if is_brokers else f"rediss://127.0.0.1:{shape.free_port()}", set_as_current=False
        )
        app.conf.update(raftplug_redis=bare, broker_use_ssl=kind(shape.tls, ssl_cert_reqs="CERT_REQUIRED"))
        with Node(
            "n1", peers=["n1"], url=shape.url, data_dir=tmp_path / "n1", state_machine=Primitives(), bootstrap=True
        ):
            scheduler = Scheduler(app)
            with scheduler._client:
                assert scheduler._election.campaign(PATIENCE_S)
