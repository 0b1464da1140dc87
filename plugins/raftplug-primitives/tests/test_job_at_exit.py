"""Tests for how process exit waits for `Election.keep_running` jobs that run in daemon threads."""

import subprocess
import sys

import pytest
from raftplug_primitives import Election, terms

from raftplug import Client

PROGRAM = """
import asyncio, atexit, signal, sys, threading, time
from raftplug import Client
from raftplug.testing import ThreeNodes
from raftplug_primitives import AsyncElection, Election

signal.signal(2, signal.default_int_handler)
signal.signal(15, lambda *_: sys.exit())
three = ThreeNodes("primitives").__enter__()
client = Client(three.url)
begun = threading.Event()

def job(stop):
    begun.set()
    stop.wait()
    last_step()

async def async_job():
    begun.set()
    try:
        await asyncio.Future()
    finally:
        last_step()

def last_step():
    time.sleep({step_s})
    print("still elected:", Election(three.client, "job").locked())

def in_thread(): Election(client, "job", ttl={ttl}, release_on_close=True).keep_running(job)
def in_loop(): asyncio.run(AsyncElection(client, "job", ttl={ttl}).keep_running(async_job))
threading.Thread(target={target}, daemon=True).start()
begun.wait()
{ending}
"""
ENDINGS = ["", "sys.exit(3)", "1 / 0", "signal.raise_signal(2)", "signal.raise_signal(15)", "client.close()"]


def run(ending="", target="in_thread", step_s=0.3, ttl=30):
    program = PROGRAM.format(ending=ending, target=target, step_s=step_s, ttl=ttl)
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=90)


@pytest.mark.process
@pytest.mark.slow_cases
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("target", ["in_thread", "in_loop"])
def test_exit_or_close_lets_a_keep_running_job_finish_before_giving_up_leadership(ending, target):
    ended = run(ending, target)
    assert ended.stdout == "still elected: True\n", ended.stderr


@pytest.mark.process
def test_keep_running_job_finishes_before_an_exit_hook_closes_its_client():
    ended = run("from raftplug.kit.closing import at_exit; at_exit(three.client.close)")
    assert ended.stdout == "still elected: True\n", ended.stderr


@pytest.mark.process
@pytest.mark.slow
def test_exit_waits_at_most_one_ttl_for_an_elected_job():
    assert "has not ended within 2 s" in run(step_s=3600, ttl=2).stderr


def test_keep_running_logs_and_restarts_a_background_job_that_calls_sys_exit_1(virtual, caplog):
    election = Election(virtual.client, "job")
    with pytest.raises(SystemExit):
        election.keep_running(lambda stop: sys.exit(1))
    assert isinstance(virtual.spawn(election.keep_running, lambda stop: sys.exit()).exception(), SystemExit)
    running = virtual.spawn(election.keep_running, lambda stop: sys.exit(1))
    virtual.wait_until(lambda: caplog.text.count("the job of 'job' was ended by sys.exit(1)") > 3)
    election.cancel()
    running.result()


def start_job(virtual, client, name, ttl, last_step_s):
    """Start an elected job that needs `last_step_s` seconds to stop.  Return the list in which it records its steps."""
    steps = []

    def job(stop):
        steps.append("begun")
        stop.wait()
        virtual.sleep(last_step_s)
        steps.append("ended")

    virtual.spawn(Election(client, name, ttl=ttl, release_on_close=True).keep_running, job)
    virtual.wait_until(lambda: steps)
    return steps


def seconds_of_exit(virtual):
    began = virtual.now()
    terms.finish_all()
    return virtual.now() - began


@pytest.mark.parametrize("ttls", [[10], [10, 60], [60, 10]], ids=str)
@pytest.mark.parametrize("fault", ["closed", "outage"])
def test_exit_stops_waiting_for_jobs_when_the_first_unrenewed_lease_expires(virtual, caplog, ttls, fault):
    client = Client(virtual.url)
    for ttl in ttls:
        start_job(virtual, client, f"job {ttl}", ttl, last_step_s=100)
    if fault == "closed":
        client.close()  # It waits 3 s for the jobs.
    else:
        virtual.kill("n1")
        virtual.kill("n2")
        virtual.sleep(3)
    assert seconds_of_exit(virtual) == pytest.approx(9 - 3, abs=0.3)  # A holder relies on 0.9 of its TTL.
    assert caplog.text.count("exiting anyway") == len(ttls)

    began = virtual.now()
    client.close()
    assert virtual.now() - began < 1  # `close` does not wait for releases that cannot arrive either.


@pytest.mark.parametrize("is_closed", [False, True])
def test_process_exit_does_not_wait_for_a_job_whose_leadership_was_revoked_by_break_lock(virtual, is_closed):
    with Client(virtual.url) as client:
        start_job(virtual, client, "job", 30, last_step_s=100)
        Election(virtual.client, "job").break_lock()
        virtual.sleep(11)  # The next renewal reports the loss.
        if is_closed:
            client.close()
        assert seconds_of_exit(virtual) == 0


@pytest.mark.parametrize(("is_closed", "short_step_s"), [(True, 1), (False, 1), (False, 100)])
def test_process_exit_waits_for_a_slow_job_beyond_the_shorter_ttl_of_another_job(virtual, is_closed, short_step_s):
    with Client(virtual.url) as client:
        start_job(virtual, client, "short", 5, short_step_s)
        steps = start_job(virtual, client, "long", 60, last_step_s=20)
        if is_closed:
            client.close()
        assert seconds_of_exit(virtual) < 21
        assert steps == ["begun", "ended"]


def test_leadership_of_a_job_that_is_still_running_after_the_exit_timeout_expires_instead_of_being_released(virtual):
    with Client(virtual.url) as client:
        start_job(virtual, client, "job", 10, last_step_s=100)
        assert seconds_of_exit(virtual) == pytest.approx(10, abs=0.1)
    assert Election(virtual.client, "job").locked()
    assert Election(virtual.client, "job").campaign(11)


def test_process_exit_waits_for_no_job_once_any_job_has_lost_its_leadership(virtual, caplog):
    with Client(virtual.url) as client:
        start_job(virtual, client, "broken", 5, last_step_s=100)
        start_job(virtual, client, "healthy", 60, last_step_s=100)
        Election(virtual.client, "broken").break_lock()
        virtual.sleep(10)
        assert seconds_of_exit(virtual) == 0
    assert Election(virtual.client, "healthy").locked()
    assert caplog.text.count("another process may run the job of 'broken'") == 2
