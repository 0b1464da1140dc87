"""Tests for `LeaderOnly`, which makes an APScheduler scheduler run jobs only while its process leads an election."""

from __future__ import annotations

import threading
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest
from apscheduler.events import EVENT_JOB_EXECUTED, EVENT_JOB_MISSED, EVENT_JOB_SUBMITTED
from apscheduler.jobstores.base import JobLookupError
from apscheduler.jobstores.memory import MemoryJobStore
from apscheduler.jobstores.sqlalchemy import SQLAlchemyJobStore
from apscheduler.schedulers.background import BackgroundScheduler
from raftplug_primitives import AsyncElection, Election, Primitives
from raftplug_primitives.apscheduler import LeaderOnly

from raftplug import Client
from raftplug.testing import ThreeNodes
from support.servers import PATIENCE_S
from support.waiting import wait_until


@pytest.mark.slow
def test_leader_runs_a_job_that_a_standby_scheduler_adds_to_the_shared_store(client):
    store, looked, ran = MemoryJobStore(), threading.Event(), threading.Event()
    next_run_time = store.get_next_run_time
    store.get_next_run_time = lambda: (next_run_time(), looked.set())[0]
    schedulers = [BackgroundScheduler(jobstores={"default": store}) for _ in range(2)]
    for scheduler in schedulers:
        LeaderOnly(scheduler, Election(client, "added"))
        scheduler.start()
        assert looked.wait(PATIENCE_S)  # The first scheduler leads, and has found no job.
    schedulers[1].add_job(ran.set, misfire_grace_time=None)
    assert ran.wait(PATIENCE_S)
    wait_until(lambda: not store.get_all_jobs(), "the job is removed")
    for scheduler in schedulers:
        scheduler.shutdown()


@pytest.mark.parametrize(
    ("method", "error"),
    [("update_job", JobLookupError), ("update_job", ConnectionError), ("get_next_run_time", ConnectionError)],
)
def test_leading_scheduler_keeps_running_jobs_after_a_job_store_error(client, method, error):
    store = MemoryJobStore()
    works = getattr(store, method)

    def fail_once(*_):
        setattr(store, method, works)
        raise error("another process removed the job, or the store is down")

    setattr(store, method, fail_once)
    scheduler = BackgroundScheduler(jobstores={"default": store}, jobstore_retry_interval=0.01)
    scheduler.add_job(list, "interval", seconds=0.01)
    LeaderOnly(scheduler, Election(client, f"{method} {error.__name__}"))
    scheduler.start()
    wait_until(lambda: getattr(store, method) == works, "the store has failed")
    later = threading.Event()
    scheduler.add_job(later.set, misfire_grace_time=None)
    assert later.wait(PATIENCE_S)
    scheduler.shutdown()


def test_scheduler_runs_jobs_only_while_its_process_leads_the_election() -> None:
    runs, submitted = [], []
    with ThreeNodes(Primitives) as three, Client(three.url) as other:
        # The lease is not renewed, as in a paused process: only the clock shows that it has expired.
        election, rival = Election(three.client, "jobs", ttl=1, renew=False), Election(other, "jobs")
        scheduler = BackgroundScheduler(job_defaults={"coalesce": True})
        scheduler.add_job(lambda: runs.append(None), "interval", seconds=0.1)
        scheduler.add_listener(submitted.append, EVENT_JOB_SUBMITTED)
        LeaderOnly(scheduler, election)
        looks = scheduler._process_jobs = Mock(wraps=scheduler._process_jobs)

        def after_a_look():
            count = looks.call_count + 2
            wait_until(lambda: scheduler.wakeup() or looks.call_count >= count, "the scheduler looks for jobs")
            return len(submitted)

        scheduler.start()
        wait_until(lambda: len(runs) >= 3, "jobs run")
        rival.campaign()
        before = after_a_look()
        scheduler.add_job(list, misfire_grace_time=None)  # Due immediately.
        assert after_a_look() == before

        rival.resign()
        wait_until(lambda: len(runs) > before, "jobs run again")
        scheduler.shutdown()
        assert None in election.observe(PATIENCE_S)  # Nobody leads any more.


@pytest.mark.parametrize("is_running", [False, True])
def test_scheduler_wrapped_in_leader_only_runs_jobs_when_given_an_async_election(client, is_running):
    scheduler, ran = BackgroundScheduler(), threading.Event()
    if is_running:
        scheduler.start()
    LeaderOnly(scheduler, AsyncElection(client, "async", ttl=600))
    if not is_running:
        scheduler.start()
    scheduler.add_job(ran.set, misfire_grace_time=None)
    assert ran.wait(PATIENCE_S)
    wait_until(lambda: not scheduler.get_jobs(), "the job is removed")
    scheduler.shutdown()
    assert None in Election(client, "async").observe(PATIENCE_S)


def test_leading_scheduler_resigns_when_its_client_closes(client):
    scheduler = BackgroundScheduler()
    with client._another() as own:
        election = Election(own, "closed", ttl=600)
        LeaderOnly(scheduler, election)
        scheduler.start()
        wait_until(election.is_leader, "it leads")
    assert Election(client, "closed").leader() is None
    scheduler.shutdown()


@pytest.fixture
def start(client, request):
    """Return a function that starts a scheduler under `LeaderOnly`, and returns it with its election."""

    def start(paused, kind=Election):
        scheduler, election = BackgroundScheduler(), kind(client, request.node.name, ttl=600)
        election.leader = Mock(wraps=election.leader)
        LeaderOnly(scheduler, election)
        scheduler.start(paused=paused)
        request.addfinalizer(lambda: scheduler.running and scheduler.shutdown())
        return scheduler, election

    return start


def runs_a_job(scheduler):
    ran = threading.Event()
    scheduler.add_job(ran.set, misfire_grace_time=None)
    return ran.wait(PATIENCE_S)


def wait_for_calls(election, method, count):
    """Wait until the scheduler has completed this many further calls of a method of its election."""
    calls = Mock(wraps=getattr(election, method))
    setattr(election, method, calls)
    wait_until(lambda: calls.call_count > count, f"calls of {method}")


@pytest.mark.parametrize("kind", [Election, pytest.param(AsyncElection, marks=pytest.mark.slow)])
def test_scheduler_that_starts_paused_yields_the_leadership_to_a_running_one(start, kind):
    _, paused = start(True, kind)
    wait_until(paused.is_leader, "the paused scheduler leads")
    scheduler, _ = start(False, kind)
    assert runs_a_job(scheduler) and not paused.is_leader()


def test_program_can_wait_for_is_leader_before_it_resumes_its_scheduler(start):
    scheduler, election = start(True)
    wait_until(election.is_leader, "the paused scheduler leads")
    token = election.token
    start(True)  # Another paused scheduler is no reason to resign.
    wait_for_calls(election, "contenders", 2)
    scheduler.resume()
    assert runs_a_job(scheduler) and election.token == token


def test_resumed_scheduler_takes_over_from_a_paused_leader_without_waiting_for_its_next_poll(start, monkeypatch):
    monkeypatch.setattr("raftplug_primitives.apscheduler._PAUSE_S", 10 * PATIENCE_S)
    monkeypatch.setattr("raftplug_primitives.apscheduler._WAIT_S", PATIENCE_S)
    _, first = start(True)
    wait_until(first.is_leader, "the first scheduler leads")
    scheduler, election = start(True)
    wait_until(lambda: election.leader.called, "the second scheduler has looked while it was paused")
    scheduler.add_job((ran := threading.Event()).set, misfire_grace_time=None)
    scheduler.resume()
    assert ran.wait(PATIENCE_S) and election.is_leader()


@pytest.mark.slow
@pytest.mark.parametrize("starts_paused", [False, True])
def test_leader_that_is_paused_later_stays_leader(start, starts_paused):
    scheduler, election = start(starts_paused)
    wait_until(election.is_leader, "the scheduler leads")
    scheduler.resume()
    assert runs_a_job(scheduler)
    token = election.token
    scheduler.pause()
    _, standby = start(False)
    wait_for_calls(standby, "leader", 2)
    assert election.is_leader() and election.token == token


@pytest.mark.slow
def test_running_scheduler_queues_again_if_the_paused_leader_has_overlooked_it(start):
    _, paused = start(True)
    wait_until(paused.is_leader, "the paused scheduler leads")
    paused.contenders = lambda: ["only itself"]
    scheduler, standby = start(False)
    wait_for_calls(standby, "leader", 2)
    del paused.contenders
    assert runs_a_job(scheduler)


def test_standby_scheduler_rarely_writes_while_the_leader_stays(client, start, request, monkeypatch):
    for name in ("_PAUSE_S", "_WAIT_S"):
        monkeypatch.setattr(f"raftplug_primitives.apscheduler.{name}", 0.001)
    with Election(client, request.node.name, ttl=600):
        _, standby = start(False)
        standby.campaign = Mock(wraps=standby.campaign)
        wait_for_calls(standby, "leader", 100)
        assert standby.campaign.call_count < 30


@pytest.mark.parametrize("outage_s", [0, 3_600])
def test_new_leader_runs_the_stored_jobs_with_the_default_grace_time_that_fell_due_in_the_failover(
    client, tmp_path, outage_s
):
    stores = {"default": SQLAlchemyJobStore(f"sqlite:///{tmp_path}/jobs.db"), "own": MemoryJobStore()}
    scheduler, has_run = BackgroundScheduler(jobstores=stores), {}
    scheduler.add_listener(
        lambda event: has_run.update({event.job_id: event.code == EVENT_JOB_EXECUTED}),
        EVENT_JOB_EXECUTED | EVENT_JOB_MISSED,
    )

    def add(id, late_s, **options):
        due = datetime.now(UTC) - timedelta(seconds=late_s)
        scheduler.add_job("builtins:list", "interval", days=1, next_run_time=due, id=id, **options)

    scheduler.start(paused=True)  # The jobs are stored before `LeaderOnly` exists, as by an earlier process.
    add("in the failover", 30)
    add("long before", 600)
    add("with its own grace time", 30, misfire_grace_time=5)
    add("not shared", 30, jobstore="own")
    LeaderOnly(scheduler, Election(client, f"failover-{outage_s}", ttl=60))._led_at -= outage_s
    scheduler.resume()
    wait_until(lambda: len(has_run) == 4, "all jobs have run or were missed")
    stored = scheduler.get_job("in the failover")
    scheduler.shutdown()
    assert [id for id in has_run if has_run[id]] == ["in the failover"]
    assert stored.misfire_grace_time == 1
