"""Tests for `WorkQueue` reservations: who holds a job, and how reservations, delays and leases end."""

import pytest
import queue_machines
from queue_machines import S
from raftplug_queue.errors import LeaseExpired

queue, limit = queue_machines.queue, queue_machines.limit


# -- reservations ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("op", "refusal"), [("delete", False), ("bury", False), ("release", None)])
def test_delete_bury_and_release_of_a_reserved_job_require_its_lease_and_ticket(queue, op, refusal):
    queue.put()
    queue.reserve(1)
    before = queue.machine.digest()
    for id, lease, ticket in ((1, 2, 1), (1, 1, 2), (1, 0, 0), (9, 1, 1)):
        assert queue(op, id=id, lease=lease, ticket=ticket) is refusal
    assert queue.machine.digest() == before
    assert queue(op, id=1, lease=1, ticket=1)


@pytest.mark.parametrize(("version", "ttr", "timeouts"), [(5, 99, 1), (5, 100, 1), (5, 101, 0), (4, 101, 1)])
def test_a_late_tick_counts_a_timeout_only_if_it_came_before_the_end_of_the_lease(queue, version, ttr, timeouts):
    queue.at.version = version
    queue.machine.upgraded(queue.at)
    queue.put(ttr=ttr * S)
    queue.reserve(1)
    queue.elapse(200)
    assert (queue.job(), queue.job("timeouts"), queue.ask("totals")["timeouts"]) == ("ready", timeouts, timeouts)


def test_a_job_that_nobody_holds_can_be_deleted_by_anyone_but_not_buried(queue):
    queue.put()
    assert not queue("bury", id=1, lease=0, ticket=0)
    assert queue("delete", id=1, lease=2, ticket=7) and queue.ask("job", id=1) is None


def test_reserve_repeated_with_the_same_ticket_takes_no_further_job(queue):
    for _ in range(4):
        queue.put()
    assert (queue.reserve(1, count=2), queue.reserve(2, "b", wait=True)) == ([1, 2], [])
    queue("delete", id=1, lease=1, ticket=1)
    for ticket in (1, 2):
        assert queue.reserve(ticket) is None and queue("reserve_job", id=3, lease=1, ticket=ticket) is None
    assert queue.tube("ready") == 2


def test_cancelling_an_older_ticket_keeps_tickets_below_a_newer_cancel_invalid(queue):
    queue("cancel", lease=1, tickets=[5, 3])
    assert queue.reserve(4) is None


def test_a_job_is_reserved_by_id_unless_it_is_missing_or_reserved(queue):
    queue.put(delay=S)
    assert queue("reserve_job", id=1, lease=1, ticket=1)[0][0] == 1
    assert queue("reserve_job", id=1, lease=2, ticket=1) == queue("reserve_job", id=9, lease=2, ticket=2) == []


def test_reserve_waits_only_if_wait_is_set_and_no_job_is_ready(queue):
    queue.put()
    assert [queue.reserve(1, wait=True), queue.reserve(2), queue.reserve(3, "", wait=True)] == [[1], [], []]
    assert queue.ask("totals")["waiting"] == 0


def test_without_fair_the_oldest_job_of_all_tubes_comes_first(queue):
    for tube in "bba":
        queue.put(tube)
    assert queue.reserve(1, "ab", count=3) == [1, 2, 3]


def test_delay_counts_from_put_or_release_and_the_until_field_is_wall_clock_time(queue):
    queue.put(delay=2 * S)
    assert (queue.job(), queue.job("until")) == ("delayed", 7002 * S)
    queue.elapse(2)
    assert (queue.job(), queue.job("until"), queue.job("timeouts")) == ("ready", 0, 0)
    queue.reserve(1)
    assert queue("release", id=1, lease=1, ticket=1, delay=3 * S, priority=7) == "delayed"
    assert (queue.job("until"), queue.job("priority")) == (7005 * S, 7)
    assert queue.job("until", queue.put()) == 0


def test_tick_expires_only_the_timers_that_are_due(queue):
    queue.put(ttr=S)
    queue.put(delay=2 * S)
    queue.reserve(1)
    queue("pause", tube="a", delay=2 * S)
    queue.elapse(1)
    assert (queue.job(), queue.job("timeouts"), queue.ask("totals")["timeouts"]) == ("ready", 1, 1)
    assert (queue.job(id=2), queue.tube("until")) == ("delayed", 7002 * S)


def test_touch_restarts_only_running_ttr_timers_and_returns_tickets_without_jobs(queue):
    for ticket, untimed in ((1, False), (2, True)):
        queue.put(ttr=2 * S)
        queue.reserve(ticket, untimed=untimed)
    queue.elapse(1)
    assert queue("touch", lease=1, tickets=[1, 2, 3]) == [3] and queue("touch", lease=9, tickets=[1]) == [1]
    assert (queue.job("until"), queue.job("until", 2)) == (7003 * S, 0)
    queue.machine.tick(queue.at)
    assert queue.job(id=2) == "reserved"


def test_a_kick_takes_buried_jobs_in_the_order_of_their_burial(queue):
    for _ in range(3):
        queue.put()
    queue.reserve(1, count=3)
    for id in (2, 1):
        queue("bury", id=id, lease=1, ticket=1)
    assert (queue.job("buries"), queue.job("until")) == (1, 0)
    assert queue("kick", tube="a", state="buried", count=1) == 1
    assert [queue.job(id=id) for id in (1, 2)] == ["buried", "ready"]
    assert [queue("kick_job", id=id) for id in (2, 3, 9)] == [False] * 3
    assert queue.ask("first", tube="a", state="delayed") is None


def test_the_count_of_attempts_stops_at_its_maximum(queue, limit):
    limit("queue.MAX_U32", 1)
    queue.put()
    for ticket in (1, 2):
        assert queue("reserve", lease=1, ticket=ticket, tubes=["a"])[0][-1] == 1
        queue("release", id=1, lease=1, ticket=ticket)


def test_deduplication_key_applies_only_while_its_job_exists(queue):
    assert [queue.put(key=key) for key in ("k", "l", "k")] == [1, 2, 1]
    queue("delete", id=1)
    assert queue.put(key="k") == 3


# -- leases ------------------------------------------------------------------------------------------------------------


def test_a_repeated_grant_keeps_the_reservations_and_a_renewal_extends_them(queue):
    queue.put()
    queue.reserve(1, untimed=True)
    queue("grant", lease=1, ttl=100 * S)
    queue.elapse(60)
    assert queue("renew", lease=1)
    queue.elapse(60)
    assert queue.job() == "reserved"
    queue("revoke", lease=1)
    assert queue.job() == "ready"
    assert not queue("renew", lease=1) and queue("revoke", lease=1) is None
    with pytest.raises(LeaseExpired):
        queue.bind("a", lease=1)


def test_a_snapshot_keeps_reservations_and_pauses(queue):
    queue.put()
    queue.put("b")
    queue.reserve(1, untimed=True)
    queue("pause", tube="b", delay=S)
    queue.reload()
    assert queue.reserve(2, "b", wait=True) == []
    queue.elapse(1)
    assert [queue.ask("granted", lease=1, ticket=ticket)[0][0] for ticket in (1, 2)] == [1, 2]


def test_a_restore_never_lowers_the_next_id(queue):
    queue.put()
    queue.machine.restored(queue.at)
    assert queue.put() == 2
