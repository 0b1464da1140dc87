"""Tests for the `WorkQueue` state machine without nodes, on a clock that the test advances."""

import itertools
import re

import pytest
import queue_histories
from queue_machines import Driven, S
from raftplug_queue import Draining, WorkQueue
from raftplug_queue.errors import LeaseExpired
from raftplug_queue.machine.routes import matches

from raftplug import Wait
from raftplug.errors import QuotaExceeded
from raftplug.gauges import read_gauges
from raftplug.testing.kits import machine


@pytest.fixture
def queue():
    return Driven()


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize("check", machine.checks(WorkQueue), ids=str)
def test_work_queue_passes_the_state_machine_contract_checks(check):
    check()


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_no_job_is_lost_or_held_twice_under_faults(seed):
    assert queue_histories.run(seed) > 0


def test_release_timeout_and_lease_expiry_each_use_an_attempt_and_kick_resets_them(queue):
    queue.put(attempts=3, ttr=2 * S, delay=S)
    assert [queue.state_after(0.5), queue.state_after(0.5)] == ["delayed", "ready"]
    queue.reserve(1)
    assert queue("release", id=1, lease=1, ticket=1) == "ready"
    queue.reserve(2)
    assert [queue.state_after(1.5), queue.state_after(0.5)] == ["reserved", "ready"]
    queue.reserve(3, untimed=True)
    assert not queue("delete", id=1, lease=1, ticket=2)
    assert [queue.state_after(6.5), queue.state_after(0.5)] == ["reserved", "buried"]
    assert queue("kick_job", id=1)
    queue.reserve(1, lease=2)
    assert queue.state_after(2) == "ready"


def test_waiters_are_served_in_order_once_a_pause_ends(queue):
    for ticket in (2, 1):
        queue.reserve(ticket, wait=True)
    queue("pause", tube="a", delay=S, keep=True)
    queue.put(attempts=1)
    assert [queue.state_after(0.5), queue.state_after(0.5)] == ["ready", "reserved"]
    assert isinstance(queue.ask("granted", lease=1, ticket=1), Wait)
    queue("cancel", lease=1, tickets=[2], unused=True)
    assert queue.ask("granted", lease=1, ticket=1)[0][0] == 1


def test_reserve_that_arrives_after_its_cancel_takes_no_job(queue):
    queue.put()
    queue("cancel", lease=1, tickets=[5])
    assert (queue.reserve(5), queue.reserve(6)) == (None, [1])


def test_fair_reserve_alternates_between_tubes_within_a_priority(queue):
    for tube, priority in zip("aaabbb", (1, 1, 1, 1, 1, 0), strict=True):
        queue.put(tube=tube, priority=priority)
    assert queue.reserve(1, tubes=["a", "b"], count=6, fair=True) == [6, 1, 4, 2, 5, 3]


def test_a_full_or_draining_queue_can_be_emptied(queue):
    queue.at.max_state_bytes = 600
    assert queue.put(key="k") == queue.put(key="k") == 1
    with pytest.raises(QuotaExceeded):
        queue.put()
    queue("drain", on=True)
    assert queue.reserve(1) == [1] and queue("delete", id=1, lease=1, ticket=1)
    with pytest.raises(Draining):
        queue.put()
    queue("drain", on=False)
    assert queue.put(key="k") == 2


def test_lease_expiry_purge_and_reserve_do_bounded_work_per_entry(queue):
    for ticket in range(1, 3001):
        queue.put()
        queue.reserve(ticket)
    assert queue.elapse(10) >= 3 and queue.ask("tube", tube="a")["ready"] == 3000
    first, second = queue("batch", requests=[{"op": "purge", "tube": "a", "count": 3000}] * 2)
    assert first[0] <= 1000 and second == []
    for _ in range(9):
        queue.put(tube="big", body=bytes(1 << 20))
    assert len(queue.reserve(1, lease=2, tubes=["big"], count=9)) == 1


def test_only_a_temporary_tube_drops_jobs_and_ends_with_its_lease(queue):
    queue.put()
    for tube in "ab":
        queue("bind", tube=tube, exchange="x", kind="fanout", pattern="", lease=1, limit=2)
    assert [queue("publish", exchange="x", routing_key="", body=b"") for _ in range(3)] == [2] * 3
    assert queue.ask("tube", tube="b")["ready"] == 2
    queue.elapse(10)
    assert queue.ask("tube", tube="b") is None and queue.ask("tube", tube="a")["ready"] == 4


def test_restore_requeues_reserved_jobs_and_reuses_no_job_id(queue):
    queue.put()
    queue.reserve(1)
    queue.at.epoch = 2 * 10**15
    queue.machine.restored(queue.at)
    assert queue.state_after(0) == "ready"
    assert queue.put(priority=0) == queue.ask("first", tube="a", state="ready")["id"] > queue.at.epoch
    with pytest.raises(LeaseExpired):
        queue.reserve(2)


def test_gauges_show_the_oldest_job_of_the_fullest_tubes(queue, monkeypatch):
    for number in range(300):
        queue.put(tube=str(number))
    for queue.at.wall_us, priority in ((10 * S, 9), (20 * S, 0)):
        queue.put(priority=priority)
    monkeypatch.setattr("time.time", lambda: 50)
    gauges, error = read_gauges(queue.machine)
    found = {each.name: each.value for each in gauges if each.labels == {"tube": "a"}}
    assert (error, found["queue_ready_jobs"], found["queue_oldest_job_age_seconds"]) == (None, 2, 40)


@pytest.mark.slow
def test_topic_patterns_match_as_regular_expressions_do():
    def texts(letters):
        return ["".join(each) for size in range(1, 5) for each in itertools.product(letters, repeat=size)]

    for pattern, key in itertools.product(texts("ab*#"), texts("ab")):
        expected = re.fullmatch(pattern.replace("*", ".").replace("#", ".*"), key)
        assert matches(".".join(pattern), ".".join(key)) == bool(expected), (pattern, key)
