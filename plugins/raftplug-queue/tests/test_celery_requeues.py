"""A message that keeps coming back moves to the end of its queue, so that the messages behind it are delivered."""

import pytest
from queue_machines import Queue, S


def queue_at(version, bodies):
    queue = Queue()
    queue.at.version = version
    queue.machine.upgraded(queue.at)
    for body in bodies:
        queue.put(body=body.encode())
    return queue


def body_of(queue, id):
    return queue.machine.store.at(id).body.decode()


def requeued(queue, times, untimed=True, unused=False):
    """Reserve the first job and release it, again and again.  Return the jobs' bodies."""
    bodies = ""
    for ticket in range(1, times + 1):
        (id,) = queue.reserve(ticket, untimed=untimed)
        bodies += body_of(queue, id)
        assert queue("release", id=id, lease=1, ticket=ticket, unused=unused) == "ready"
        queue.reload()
    return bodies


def test_message_goes_to_the_end_from_its_fifth_requeue_on():
    queue = queue_at(5, "ab")
    assert requeued(queue, 13) == "aaaaabbbbbaba"
    assert (queue.tube("ready"), queue.tube("total")) == (2, 2)


@pytest.mark.parametrize(("version", "options"), [(4, {}), (5, {"untimed": False}), (5, {"unused": True})], ids=str)
def test_old_log_entries_beanstalkd_jobs_and_unused_deliveries_keep_their_place(version, options):
    assert requeued(queue_at(version, "ab"), 7, **options) == "aaaaaaa"


@pytest.mark.parametrize(
    ("version", "untimed", "last"), [(5, True, "dcb"), (4, True, "abc"), (5, False, "abc")], ids=str
)
def test_task_that_kills_its_whole_worker_lets_the_prefetched_and_waiting_tasks_run(version, untimed, last):
    queue, deliveries = queue_at(version, "abcd"), []
    for lease in range(10, 16):
        queue("grant", lease=lease, ttl=S)
        deliveries.append("".join(body_of(queue, id) for id in queue.reserve(1, lease=lease, count=3, untimed=untimed)))
        queue.elapse(2)
    assert deliveries == ["abc"] * 5 + [last]


def test_unused_delivery_keeps_its_place_even_after_many_requeues():
    queue = queue_at(5, "a")
    requeued(queue, 6)
    queue.put(body=b"b")
    (id,) = queue.reserve(7, untimed=True)
    queue("release", id=id, lease=1, ticket=7, unused=True)
    assert queue.reserve(8) == [id]


def test_message_that_is_out_of_attempts_stays_buried():
    queue = queue_at(5, "")
    queue.put(attempts=5)
    requeued(queue, 4)
    queue.reserve(5, untimed=True)
    queue("release", id=1, lease=1, ticket=5)
    assert queue.job() == "buried"


def outlive_leases(queue, leases):
    """Let workers reserve the first job in turn, and lose their leases.  Return their acknowledgements."""
    acknowledgements = []
    for lease in leases:
        queue("grant", lease=lease, ttl=S)
        (id,) = queue.reserve(1, lease=lease, untimed=True)
        acknowledgements.append({"id": id, "lease": lease, "ticket": 1})
        queue.elapse(2)
        queue.reload()
    return acknowledgements


@pytest.mark.parametrize("worker", [0, 4, 6])
@pytest.mark.parametrize("is_held_back", [False, True])
def test_worker_that_outlives_its_lease_can_finish_a_message_that_has_moved(worker, is_held_back):
    queue = queue_at(5, "a")
    late = outlive_leases(queue, range(10, 17))[worker]
    assert not queue("delete", **late) and not queue("delete", **late | {"lease": 1}, late=True)
    assert queue("bury", **late, hold_back=is_held_back) == is_held_back
    assert queue("delete", **late, late=True) != is_held_back
    jobs = queue.machine.store.tube("a")
    assert jobs.jobs == len(jobs.buried) == is_held_back


def test_only_the_latest_moves_are_remembered_and_only_for_a_day(monkeypatch):
    monkeypatch.setattr("raftplug_queue.machine.moves._SLOTS", 2)
    queue = queue_at(5, "a")
    forgotten, *_ = outlive_leases(queue, range(10, 20))
    other = queue.put()
    assert len(queue.machine.values) == 2 and not queue("delete", **forgotten, late=True)
    queue.elapse(86_400)
    assert len(queue.machine.values) == 0 and queue.job(id=other) == "ready"


def test_expire_leaves_the_parts_of_a_large_message_alone():
    queue = queue_at(5, "")
    queue("stage", key="k", number=0, data=b"x")
    assert not queue("expire", key="k", ttl=0) and queue.machine.values.get("k")


def test_expire_is_refused_in_old_log_entries():
    with pytest.raises(ValueError, match="expire"):
        queue_at(4, "")("expire", key="k", ttl=S)
