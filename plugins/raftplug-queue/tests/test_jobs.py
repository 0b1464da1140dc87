"""Tests for the `Jobs` and `AsyncJobs` clients, on three nodes with a virtual clock."""

import asyncio
from datetime import timedelta
from uuid import uuid4

import pytest
from raftplug_queue import AsyncJobs, JobLost, Jobs, NoJob

from raftplug import Client
from raftplug.errors import ClusterError, InvalidArgument
from raftplug.testing import VirtualCluster


@pytest.fixture(scope="module")
def three():
    with VirtualCluster("queue") as three:
        yield three


@pytest.fixture
def jobs(three):
    return Jobs(three.client, str(uuid4()))


def test_with_block_deletes_the_job_on_success_and_releases_it_on_an_exception(three, jobs):
    id = jobs.put("é", attempts=2)
    for attempt, state in enumerate(("ready", "buried"), 1):
        with pytest.raises(KeyError), jobs.reserve() as job:
            raise KeyError
        assert (job.text, job.attempt, jobs.peek(id).state) == ("é", attempt, state)
    assert jobs.kick() == 1
    with jobs.reserve() as job:
        assert job.is_held()
    assert jobs.peek(id) is None and not job.is_held()
    with pytest.raises(NoJob):
        jobs.reserve(0.05)
    three.wait_until(lambda: not jobs.stats().waiting)


@pytest.mark.parametrize(("method", "state"), [("release", "ready"), ("bury", "buried")])
@pytest.mark.parametrize(("given", "expected"), [(None, 7), (3, 3)])
def test_release_and_bury_change_the_priority_only_if_one_is_given(jobs, method, state, given, expected):
    id = jobs.put("x", priority=7)
    getattr(jobs.reserve(), method)(priority=given)
    assert (jobs.peek(id).state, jobs.peek(id).priority) == (state, expected)


def test_job_stays_reserved_beyond_its_ttr_only_inside_a_with_block(jobs):
    jobs.put("kept", ttr=4)
    jobs.put("dropped", ttr=5)
    with jobs.reserve() as kept:
        dropped = jobs.reserve()
        with jobs.reserve() as again:
            assert (again.id, jobs.peek(kept.id).timeouts) == (dropped.id, 0)
            with pytest.raises(JobLost):
                dropped.delete()


def test_client_close_ends_a_blocked_reserve_and_its_reserved_jobs_are_requeued(three, jobs):
    id = jobs.put("x", ttr=3600)
    with Client(three.url) as client:
        Jobs(client, jobs.tube, ttl=1).reserve()
        waiting = three.spawn(Jobs(client, "empty").reserve)
        three.wait_until(lambda: Jobs(client, "empty").stats().waiting)
    assert isinstance(waiting.exception(), ClusterError)
    assert jobs.reserve().id == id


@pytest.mark.slow
def test_waiting_threads_get_each_job_once_across_a_failover(three, jobs):
    def work():
        for _ in range(5):
            with jobs.reserve(60) as job:
                yield job.id

    workers = [three.spawn(list, work()) for _ in range(8)]
    three.wait_until(lambda: jobs.stats().waiting == 8)
    three.restart(three.wait_until(lambda: three.client.status()["leader"]))
    assert [jobs.put("x") for _ in range(40)] == sorted(id for each in workers for id in each.result())


def test_a_cancelled_reserve_takes_no_job(three, jobs):
    async def main(tube):
        waiting = asyncio.create_task(tube.reserve())
        while not (await tube.stats()).waiting:
            await asyncio.sleep(0.01)
        waiting.cancel()
        id = await tube.put(b"x", attempts=1)
        async with tube.reserve(1) as job:
            assert (job.id, job.attempt) == (id, 1)
        assert await tube.peek(id) is None

    three.run(main(AsyncJobs(three.client, jobs.tube)))


def test_kick_and_purge_handle_a_thousand_jobs_or_more(three, jobs):
    three.client.propose_many([{"op": "put", "tube": jobs.tube, "body": b"", "delay": 10**10}] * 1100, 60)
    assert (jobs.kick(), jobs.kick(1000, delayed=True), jobs.purge()) == (0, 1000, 1100)


def test_put_accepts_durations_as_numbers_strings_and_timedeltas(jobs):
    assert {jobs.peek(jobs.put("x", ttr=ttr)).ttr for ttr in (120, "120", "2m", timedelta(minutes=2))} == {120}
    with pytest.raises(InvalidArgument, match=r"delay .* not 'soon'"):
        jobs.put("x", delay="soon")


@pytest.mark.parametrize(
    "bad", [{"body": 5}, {"body": "\ud800"}, {"priority": -1}, {"ttr": 0}, {"delay": float("nan")}, {"key": 1}]
)
def test_put_rejects_an_invalid_argument_by_name_and_stores_nothing(jobs, bad):
    with pytest.raises(InvalidArgument, match=next(iter(bad))):
        jobs.put(**{"body": b"", **bad})
    assert jobs.peek() is None
