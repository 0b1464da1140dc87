"""Tests that a call interrupted by a signal handler's exception keeps no job reserved and does not harm later calls.

`attempts` raises the exception at each function entry in turn.
"""

import gc
from contextlib import suppress

import pytest
from raftplug_queue import Jobs, NoJob

from raftplug.testing import VirtualCluster
from support.interruptions import TimeLimit, attempts

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster():
    with VirtualCluster("queue") as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture
def jobs(cluster):
    return Jobs(cluster.client)


def state(cluster, jobs, id):
    cluster.sleep(0.05)
    return getattr(jobs.peek(id), "state", "deleted")


def has_begun(attempt):
    """Whether the call had started.  A signal at the very entry of the outermost function precedes the call."""
    return not (attempt.place or "").startswith("guarded.")


@pytest.mark.parametrize("kind", [TimeLimit, KeyboardInterrupt])
def test_interrupted_reserve_leaves_the_job_ready_without_using_an_attempt(cluster, jobs, kind):
    id = jobs.put("x", attempts=1)
    for attempt in attempts([kind]):
        with attempt:
            assert jobs.reserve().attempt == 1
        assert state(cluster, jobs, id) == ("ready" if attempt.place else "reserved"), attempt


def test_lease_is_still_renewed_after_an_interrupted_first_reserve(cluster):
    for attempt in attempts([TimeLimit]):
        jobs = Jobs(cluster.client, f"t{attempt.number}", ttl=20 + attempt.number / 1000)
        jobs.put("x", ttr=3600)
        with attempt:
            jobs.reserve().release()
        if attempt.place and "job.py" in attempt.place:
            break
        jobs.reserve(1)
    cluster.sleep(30)
    assert sum(each.reserved for each in jobs.tubes()) >= attempt.number - 1 > 10


def test_interrupted_blocking_reserve_leaves_no_waiter(cluster, jobs):
    with suppress(NoJob):
        jobs.reserve(0.05)
    for attempt in attempts([TimeLimit]):
        with attempt, suppress(NoJob):
            jobs.reserve(0.05)
        cluster.sleep(0.05)
        assert not jobs.stats().waiting, attempt


@pytest.mark.parametrize(("call", "expected"), [("delete", "deleted"), ("release", "ready"), ("bury", "buried")])
def test_interrupted_delete_release_or_bury_is_completed(cluster, jobs, call, expected):
    for attempt in attempts([TimeLimit]):
        id, job = jobs.put("x"), jobs.reserve()
        with attempt:
            getattr(job, call)()
        if not has_begun(attempt):
            getattr(job, call)()
        assert state(cluster, jobs, id) == expected and not job.is_held(), attempt
        jobs.purge()


def test_interrupted_with_block_releases_the_job_or_deletes_it_if_the_work_was_done(cluster, jobs):
    for attempt in attempts([TimeLimit]):
        id, job, is_done = jobs.put("x", ttr=1), jobs.reserve(), False
        with attempt, job:
            is_done = True
        expected = "deleted" if is_done else "ready"
        if not has_begun(attempt):  # Once the job object is garbage, the reservation ends at its TTR.
            job, expected = None, "ready"
            gc.collect()
            cluster.sleep(2)
        assert state(cluster, jobs, id) == expected, attempt
        jobs.purge()


def test_interrupted_touch_put_or_peek_does_not_affect_later_calls(cluster, jobs):
    jobs.put("held", ttr=3600)
    job = jobs.reserve()

    def calls():
        job.touch()
        return jobs.peek(jobs.put("x", key="k")).body

    for attempt in attempts([TimeLimit]):
        with attempt:
            calls()
        assert calls() == b"x" and job.is_held() and jobs.stats().ready == 1, attempt
