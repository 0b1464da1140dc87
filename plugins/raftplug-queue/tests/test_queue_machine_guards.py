"""The refusals, limits and edge cases of the state machine, each on both sides of its condition."""

import sys

import pytest
from raftplug_queue import Draining, WorkQueue
from raftplug_queue.errors import LeaseExpired
from raftplug_queue.machine.requests import MAX_BODY, MAX_COUNT, MAX_U32

from raftplug import ApplyContext
from raftplug.errors import QuotaExceeded

S = 1_000_000


class Queue:
    """A machine with the leases 1 (100 s) and 2 (1,000 s), whose clocks do not start at zero."""

    def __init__(self):
        self.machine, self.at = WorkQueue(), ApplyContext()
        self.at.time_us, self.at.wall_us = 50 * S, 7000 * S
        self("grant", lease=1, ttl=100 * S)
        self("grant", lease=2, ttl=1000 * S)

    def __call__(self, op, **fields):
        return self.machine.apply_at({"op": op, **fields}, self.at)

    def ask(self, op, **fields):
        return self.machine.query({"op": op, **fields})

    def put(self, tube="a", **fields):
        return self("put", tube=tube, **{"body": b"x", **fields})

    def reserve(self, ticket, tubes="a", lease=1, **fields):
        jobs = self("reserve", lease=lease, ticket=ticket, tubes=list(tubes), **fields)
        return jobs and [job[0] for job in jobs]

    def bind(self, tube, pattern="", kind="fanout", **fields):
        return self("bind", tube=tube, exchange="x", kind=kind, pattern=pattern, **fields)

    def publish(self, key="", **fields):
        return self("publish", exchange="x", routing_key=key, body=b"", **fields)

    def elapse(self, seconds):
        self.at.time_us += int(seconds * S)
        self.at.wall_us += int(seconds * S)
        for _ in range(100):
            if (due := self.machine.due()) is None or due > self.at.time_us:
                return
            self.machine.tick(self.at)
        pytest.fail("the ticks do not end")

    def job(self, field="state", id=1):
        return self.ask("job", id=id)[field]

    def tube(self, field, tube="a"):
        return self.ask("tube", tube=tube)[field]

    def reload(self):
        before, self.machine = self.machine, WorkQueue()
        self.machine.load_snapshot(1, 1, before.stream_snapshot(1, 1))
        assert self.machine.digest() == before.digest()


@pytest.fixture
def queue():
    return Queue()


@pytest.fixture
def limit(monkeypatch):
    return lambda name, value: monkeypatch.setattr(f"raftplug_queue.machine.{name}", value)


@pytest.mark.parametrize(
    ("field", "good", "bad"),
    [
        ("tube", ["x" * 255], [1, "", "x" * 256, "a\n"]),
        ("key", ["", "x" * 255], [b"k", "x" * 256]),
        ("body", [b"", bytes(MAX_BODY)], ["text", bytes(MAX_BODY + 1)]),
        ("priority", [0, MAX_U32], [-1, MAX_U32 + 1, 1.0, True]),
    ],
)
def test_a_field_is_accepted_up_to_its_limit_and_in_its_type_only(queue, field, good, bad):
    for value in good:
        assert queue.job(field, queue.put(**{field: value})) == value
    for value in bad:
        with pytest.raises(ValueError, match=field):
            queue.put(**{field: value})


def test_a_list_is_accepted_up_to_its_limit(queue):
    assert queue("touch", lease=1, tickets=[1] * MAX_COUNT) == [1] * MAX_COUNT
    for tickets in ([1] * (MAX_COUNT + 1), b"\1"):
        with pytest.raises(ValueError, match="must be a list"):
            queue("touch", lease=1, tickets=tickets)


# -- reservations ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("op", "refusal"), [("delete", False), ("bury", False), ("release", None)])
def test_only_its_lease_and_ticket_end_a_reservation(queue, op, refusal):
    queue.put()
    queue.reserve(1)
    before = queue.machine.digest()
    for id, lease, ticket in ((1, 2, 1), (1, 1, 2), (1, 0, 0), (9, 1, 1)):
        assert queue(op, id=id, lease=lease, ticket=ticket) is refusal
    assert queue.machine.digest() == before
    assert queue(op, id=1, lease=1, ticket=1)


def test_a_job_that_nobody_holds_can_be_deleted_by_anyone_but_not_buried(queue):
    queue.put()
    assert not queue("bury", id=1, lease=0, ticket=0)
    assert queue("delete", id=1, lease=2, ticket=7) and queue.ask("job", id=1) is None


def test_a_repeated_reserve_takes_nothing_more(queue):
    for _ in range(4):
        queue.put()
    assert (queue.reserve(1, count=2), queue.reserve(2, "b", wait=True)) == ([1, 2], [])
    queue("delete", id=1, lease=1, ticket=1)
    for ticket in (1, 2):
        assert queue.reserve(ticket) is None and queue("reserve_job", id=3, lease=1, ticket=ticket) is None
    assert queue.tube("ready") == 2


def test_an_older_cancel_does_not_lower_the_fence(queue):
    queue("cancel", lease=1, tickets=[5, 3])
    assert queue.reserve(4) is None


def test_a_job_is_reserved_by_id_unless_it_is_missing_or_reserved(queue):
    queue.put(delay=S)
    assert queue("reserve_job", id=1, lease=1, ticket=1)[0][0] == 1
    assert queue("reserve_job", id=1, lease=2, ticket=1) == queue("reserve_job", id=9, lease=2, ticket=2) == []


def test_a_reserve_waits_only_if_asked_to_and_without_a_job(queue):
    queue.put()
    assert [queue.reserve(1, wait=True), queue.reserve(2), queue.reserve(3, "", wait=True)] == [[1], [], []]
    assert queue.ask("totals")["waiting"] == 0


def test_without_fair_the_oldest_job_of_all_tubes_comes_first(queue):
    for tube in "bba":
        queue.put(tube)
    assert queue.reserve(1, "ab", count=3) == [1, 2, 3]


def test_delays_count_from_the_present_and_are_shown_by_the_wall_clock(queue):
    queue.put(delay=2 * S)
    assert (queue.job(), queue.job("until")) == ("delayed", 7002 * S)
    queue.elapse(2)
    assert (queue.job(), queue.job("until"), queue.job("timeouts")) == ("ready", 0, 0)
    queue.reserve(1)
    assert queue("release", id=1, lease=1, ticket=1, delay=3 * S, priority=7) == "delayed"
    assert (queue.job("until"), queue.job("priority")) == (7005 * S, 7)
    assert queue.job("until", queue.put()) == 0


def test_a_tick_ends_only_what_is_due(queue):
    queue.put(ttr=S)
    queue.put(delay=2 * S)
    queue.reserve(1)
    queue("pause", tube="a", delay=2 * S)
    queue.elapse(1)
    assert (queue.job(), queue.job("timeouts"), queue.ask("totals")["timeouts"]) == ("ready", 1, 1)
    assert (queue.job(id=2), queue.tube("until")) == ("delayed", 7002 * S)


def test_touch_restarts_only_a_running_timer_and_names_the_tickets_without_jobs(queue):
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


def test_a_key_is_taken_only_while_its_job_exists(queue):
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


# -- tubes and routes --------------------------------------------------------------------------------------------------


def test_an_empty_tube_lives_while_it_is_the_default_or_pinned_or_bound(queue):
    queue("pin", lease=1, add=["pinned", "pinned", "shared"])
    queue("pin", lease=2, add=["shared"], drop=["pinned"])
    for pattern in "pq":
        queue.bind("bound", pattern)
    assert queue.tube("total", "pinned") == queue.tube("total", "bound") == 0
    names = ["default", "pinned", "shared", "bound", "unused"]
    for name in names:
        queue("delete", id=queue.put(name))
    assert queue.ask("names") == names[:4]
    queue("pin", lease=1, drop=["pinned", "shared"])
    for _ in range(2):
        queue("unbind", tube="bound", exchange="x", kind="fanout", pattern="p")
    assert queue.ask("names") == ["default", "shared", "bound"] and queue.publish() == 1
    queue("purge", tube="bound", count=1)
    for _ in range(2):
        queue("unbind_all", tube="bound")
    assert [each["tube"] for each in queue.ask("tubes")] == ["default", "shared"]


def test_a_tube_with_only_a_waiter_is_shown_until_that_leaves(queue):
    queue.reserve(1, wait=True)
    assert (queue.tube("waiting"), queue.tube("oldest"), queue.tube("until")) == (1, 0, 0)
    queue("cancel", lease=1, tickets=[1])
    assert queue.ask("tube", tube="a") is None


def test_a_pause_needs_a_tube_and_one_of_no_length_ends_a_pause(queue):
    queue.put()
    queue("pin", lease=1, add=["b"])
    assert [queue("pause", tube=tube, delay=S) for tube in "abc"] == [True, True, False]
    queue("pause", tube="a", delay=0)
    assert queue.reserve(1) == [1]


def test_a_message_goes_where_its_key_matches(queue):
    for tube, pattern in (("direct", "a.b"), ("topic", "a.*"), ("fanout", "other")):
        assert queue.bind(tube, pattern, tube) == 0
    assert [queue.publish(key) for key in ("a.b", "a.c", "b")] == [3, 2, 1]
    assert [queue.bind(tube) for tube in ("direct", "topic", "fanout")] == [1, 2, 3]


@pytest.mark.parametrize("claim", ["bound before", "bound after", "pinned"])
def test_a_tube_that_another_claims_keeps_its_jobs_when_a_lease_ends(queue, claim):
    if claim == "bound before":
        queue.bind("a")
    queue.bind("a", lease=1)
    if claim == "bound after":
        queue.bind("a")
    if claim == "pinned":
        queue("pin", lease=2, add=["a"])
    queue.put()
    queue.elapse(100)
    assert queue.tube("ready") == 1


@pytest.mark.parametrize("again", [False, True])
def test_a_temporary_tube_ends_with_its_lease_also_if_it_was_declared_again_while_it_was_deleted(queue, again):
    queue.bind("a", lease=1)
    queue.put()
    queue("revoke", lease=1)
    if again:
        queue.bind("a", lease=2)
        queue("revoke", lease=2)
    queue.elapse(0)
    assert queue.ask("tube", tube="a") is None


def test_gauges_leave_out_temporary_tubes_and_show_no_negative_age(queue, monkeypatch):
    queue.bind("temporary", lease=1)
    queue.put("temporary")
    queue.put()
    monkeypatch.setattr("time.time", lambda: 6000)
    ages = {each.labels["tube"]: each.value for each in queue.machine.state_gauges() if "age" in each.name}
    assert ages == {"default": 0, "a": 0}


# -- limits ------------------------------------------------------------------------------------------------------------


def test_the_quota_counts_keys_and_is_filled_to_the_last_byte(queue):
    queue.at.max_state_bytes = 400 + 1 + 150 + 2
    with pytest.raises(QuotaExceeded):
        queue.put(key="abc")
    assert queue.put(key="ab") == 1


def test_a_draining_queue_takes_only_messages_that_are_transient_or_go_nowhere(queue):
    queue("drain", on=True)
    assert queue.publish() == 0
    queue.bind("a")
    with pytest.raises(Draining):
        queue.publish()
    assert queue.publish(transient=True) == 1


def test_at_the_limit_of_tubes_only_new_ones_are_refused(queue, limit):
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


def test_bindings_are_limited_in_all_and_per_message(queue, limit):
    limit("routes.MAX_BINDINGS", 3)
    limit("routes.MAX_FANOUT", 2)
    for tube in "abb":
        queue.bind(tube)
    with pytest.raises(QuotaExceeded):
        queue.bind("c")
    queue.bind("c", "k", "direct")
    with pytest.raises(QuotaExceeded):
        queue.bind("c", "l", "direct")


def test_a_batch_ends_once_its_result_is_large(queue, limit):
    limit("queue._RESULT_BYTES", 1)
    queue.put()
    requests = [{"op": "reserve", "lease": 1, "ticket": 1, "tubes": ["a"]}, {"op": "renew", "lease": 1}]
    assert [len(each) for each in queue("batch", requests=requests)] == [1, 0]


def test_a_tick_serves_the_waiters_that_one_entry_had_no_time_for(queue, limit):
    limit("queue._WORK", 2)
    queue("pause", tube="a", delay=S, keep=True)
    for ticket in range(1, 7):
        queue.put()
        queue.reserve(ticket, wait=True)
    queue("pause", tube="a", delay=0)
    assert queue.tube("waiting") == 2
    queue.elapse(0)
    assert queue.tube("waiting") == 0


def test_one_tick_ends_a_bounded_number_of_delays(queue, limit):
    limit("queue._WORK", 4)  # A job costs two: its step, and its move.
    for _ in range(5):
        queue.put(delay=S)
    queue.at.time_us += S
    queue.machine.tick(queue.at)
    assert queue.tube("ready") == 2


def test_a_large_lease_ends_in_steps_and_leaves_nothing(queue, limit):
    limit("queue._WORK", 2)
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
