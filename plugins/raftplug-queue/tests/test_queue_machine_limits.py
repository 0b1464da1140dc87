"""Tests on both sides of `WorkQueue`'s limits on requests, on the state, and on the work done per log entry."""

import sys

import pytest
import queue_machines
from queue_machines import S
from raftplug_queue import Draining
from raftplug_queue.machine.requests import MAX_BODY, MAX_COUNT, MAX_U32

from raftplug.errors import QuotaExceeded

queue, limit = queue_machines.queue, queue_machines.limit


# -- fields ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("field", "good", "bad"),
    [
        ("tube", ["x" * 255], [1, "", "x" * 256, "a\n"]),
        ("key", ["", "x" * 255], [b"k", "x" * 256]),
        ("body", [b"", bytes(MAX_BODY)], ["text", bytes(MAX_BODY + 1)]),
        ("priority", [0, MAX_U32], [-1, MAX_U32 + 1, 1.0, True]),
    ],
)
def test_put_accepts_each_field_only_with_its_type_and_up_to_its_limit(queue, field, good, bad):
    for value in good:
        assert queue.job(field, queue.put(**{field: value})) == value
    for value in bad:
        with pytest.raises(ValueError, match=field):
            queue.put(**{field: value})


def test_touch_accepts_a_ticket_list_only_up_to_max_count(queue):
    assert queue("touch", lease=1, tickets=[1] * MAX_COUNT) == [1] * MAX_COUNT
    for tickets in ([1] * (MAX_COUNT + 1), b"\1"):
        with pytest.raises(ValueError, match="must be a list"):
            queue("touch", lease=1, tickets=tickets)


# -- limits ------------------------------------------------------------------------------------------------------------


def test_quota_includes_deduplication_keys_and_can_be_filled_exactly(queue):
    queue.at.max_state_bytes = 400 + 1 + 150 + 2
    with pytest.raises(QuotaExceeded):
        queue.put(key="abc")
    assert queue.put(key="ab") == 1


def test_draining_queue_accepts_only_transient_or_unrouted_messages(queue):
    queue("drain", on=True)
    assert queue.publish() == 0
    queue.bind("a")
    with pytest.raises(Draining):
        queue.publish()
    assert queue.publish(transient=True) == 1


def test_at_max_tubes_only_new_tubes_are_rejected(queue, limit):
    limit("queue.MAX_TUBES", 3)
    queue.put()
    for tube in "ab":
        queue.bind(tube)
    assert queue.publish() == 2 and queue.put("b")
    for refused in (lambda: queue.put("c"), lambda: queue("pause", tube="c", delay=S, keep=True)):
        with pytest.raises(QuotaExceeded, match="tubes"):
            refused()


def test_leases_pins_and_waiters_share_one_limit(queue, limit):
    limit("holders.MAX_LINKS", 4)
    for _ in range(2):
        queue("pin", lease=1, add=["a"])
    assert queue.reserve(1, wait=True) == []
    for op, fields in (
        ("grant", {"lease": 3, "ttl": S}),
        ("pin", {"lease": 1, "add": ["b"]}),
        ("reserve", {"lease": 1, "ticket": 2, "tubes": ["a"], "wait": True}),
    ):
        with pytest.raises(QuotaExceeded, match="leases and watched tubes"):
            queue(op, **fields)


def test_bindings_are_limited_by_max_bindings_and_max_fanout(queue, limit):
    limit("routes.MAX_BINDINGS", 3)
    limit("routes.MAX_FANOUT", 2)
    for tube in "abb":
        queue.bind(tube)
    with pytest.raises(QuotaExceeded):
        queue.bind("c")
    queue.bind("c", "k", "direct")
    with pytest.raises(QuotaExceeded):
        queue.bind("c", "l", "direct")


def test_batch_stops_executing_requests_once_its_result_reaches_the_size_limit(queue, limit):
    limit("queue._RESULT_BYTES", 1)
    queue.put()
    requests = [{"op": "reserve", "lease": 1, "ticket": 1, "tubes": ["a"]}, {"op": "renew", "lease": 1}]
    assert [len(each) for each in queue("batch", requests=requests)] == [1, 0]


def test_tick_serves_the_waiters_left_over_by_an_entrys_work_limit(queue, limit):
    limit("queue._MAX_WORK", 2)
    queue("pause", tube="a", delay=S, keep=True)
    for ticket in range(1, 7):
        queue.put()
        queue.reserve(ticket, wait=True)
    queue("pause", tube="a", delay=0)
    assert queue.tube("waiting") == 2
    queue.elapse(0)
    assert queue.tube("waiting") == 0


def test_one_tick_makes_a_bounded_number_of_delayed_jobs_ready(queue, limit):
    limit("queue._MAX_WORK", 4)  # A job costs two: its step, and its move.
    for _ in range(5):
        queue.put(delay=S)
    queue.at.time_us += S
    queue.machine.tick(queue.at)
    assert queue.tube("ready") == 2


def test_revoking_a_large_lease_frees_all_its_jobs_and_pins_in_several_steps(queue, limit):
    limit("queue._MAX_WORK", 2)
    for ticket in (1, 2):
        queue.put()
        queue.put()
        queue.reserve(ticket, count=2)
    queue("pin", lease=1, add=list("bcdef"))
    queue("revoke", lease=1)
    assert queue.tube("ready") == 2
    queue.elapse(0)
    assert queue.tube("ready") == 4 and queue.ask("names") == ["default", "a"]


def test_deleted_jobs_and_bindings_leave_no_empty_or_sparse_tables(queue):
    for _ in range(300):
        queue.put()
    full = sys.getsizeof(queue.machine.store._pages[0])
    for id in range(2, 301):
        queue("delete", id=id)
    (page,) = queue.machine.store._pages.values()
    assert sys.getsizeof(page) < full / 10
    queue.bind("b")
    queue("unbind_all", tube="b")
    assert not queue.machine.routes._slots
