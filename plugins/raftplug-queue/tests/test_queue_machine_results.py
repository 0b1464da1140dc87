"""Tests for versions 2 and 3 of `WorkQueue`: results, chords, quota headroom, logged task starts, and tube cleanup."""

import pytest
from queue_machines import Driven, S
from raftplug_queue import Draining, WorkQueue
from raftplug_queue.machine import queue as rules
from raftplug_queue.machine import room, routes

from raftplug import Wait
from raftplug.errors import QuotaExceeded

DIRECT = {"kind": "direct"}


@pytest.fixture
def queue():
    queue = Driven()
    queue.at.version = 2
    queue.machine.upgraded(queue.at)
    yield queue
    copy = WorkQueue()
    copy.load_snapshot(1, 1, queue.machine.stream_snapshot(1, 1))
    assert (copy.digest(), copy.due(), copy.size) == (queue.machine.digest(), queue.machine.due(), queue.machine.size)


def declare(queue, name, **fields):
    for exchange in ("", name):
        queue("bind", tube=name, exchange=exchange, pattern=name, **DIRECT, **fields)


def value(queue, key):
    return (found := queue.ask("part", key=key, number=0)) and found[2]


def test_version_1_rejects_version_2_requests_and_keeps_its_snapshot_layout():
    old = Driven()
    with pytest.raises(ValueError, match="unknown field 'room'"):
        old.put(room="work")
    with pytest.raises(ValueError, match="is wanted"):
        old("set", key="k", data=b"")
    copy = WorkQueue()
    copy.load_snapshot(1, 1, old.machine.stream_snapshot(1, 1))
    assert (copy.agreed, copy.offline_transition()) == (1, None)


def test_worker_puts_bypass_drain_and_quota_and_control_puts_have_further_headroom(queue, monkeypatch):
    monkeypatch.setattr(room, "_WORK_BYTES", 0)
    queue.at.max_state_bytes = 1000
    queue("drain", on=True)
    with pytest.raises(Draining):
        queue.put()
    assert [queue.put(room="work") for _ in range(3)] == [1, 2, 3]
    with pytest.raises(QuotaExceeded):
        queue.put(room="work")
    with pytest.raises(QuotaExceeded):
        queue("set", key="k", data=b"x", room="work")
    assert queue.put(room="control") == 4


def test_job_buried_with_hold_back_is_not_deleted_by_its_acknowledgement(queue):
    queue.put()
    queue.reserve(1)
    held = {"id": 1, "lease": 1, "ticket": 1}
    assert queue("bury", **held, hold_back=True) and not queue("delete", **held)
    assert queue("kick_job", id=1) and queue.reserve(2) == [1]
    assert queue("delete", **held | {"ticket": 2})


@pytest.mark.parametrize(("starts", "state"), [(False, "ready"), (True, "buried")])
def test_lazy_reservation_uses_an_attempt_only_after_start(queue, starts, state):
    assert queue.reserve(1, wait=True, lazy=True, untimed=True) == []
    queue.put(attempts=1)
    assert queue.ask("granted", lease=1, ticket=1, lazy=True)[0][-2:] == [1, True]
    if starts:
        assert queue("start", id=1, lease=1, ticket=1)
    assert queue.state_after(11) == state
    assert not queue("start", id=1, lease=1, ticket=1)


def test_job_started_with_once_is_not_redelivered_unless_released_as_unused(queue):
    queue.put()
    queue.reserve(1, lazy=True)
    queue("start", id=1, lease=1, ticket=1, once=True)
    assert queue("release", id=1, lease=1, ticket=1, unused=True) == "ready"
    queue.reserve(2, lazy=True)
    queue("start", id=1, lease=1, ticket=2, once=True)
    assert queue.state_after(11) == "buried"
    assert queue("delete", id=1, lease=1, ticket=2)


def test_results_expire_and_a_success_is_final(queue):
    assert isinstance(queue.ask("changed", keys=["k"], serials=[0]), Wait)
    for data, final in ((b"retry", False), (b"success", True), (b"retry", False)):
        queue("set", key="k", data=data, final=final, ttl=5 * S)
    queue("set", key="kept", data=b"x")
    assert value(queue, "k") == b"success" and queue.ask("usage")[2][:2] == ["results", 2]
    queue.elapse(5)
    assert (value(queue, "k"), value(queue, "kept")) == (None, b"x")


def test_unread_messages_of_a_temporary_tube_expire(queue):
    queue("bind", tube="r", exchange="", pattern="r", **DIRECT, lease=2, ttl=5 * S)
    queue("publish", exchange="", routing_key="r", body=b"x")
    assert queue.ask("usage")[1] == ["temporary", 1, 401]
    queue.elapse(5)
    assert queue.machine.size == 0


def test_staged_message_parts_are_freed_with_the_last_copy_or_expire_if_unused(queue):
    for tube in "ab":
        queue("bind", tube=tube, exchange="x", kind="fanout", pattern="")
    for key in ("used", "used", "unused"):
        queue("stage", key=key, number=0, data=b"part")
    for _ in range(2):
        queue("publish", exchange="x", routing_key="", body=b"", staged="used")
    queue("forget", key="used")
    queue.elapse(3600)
    queue("delete", id=1)
    assert (queue.ask("part", key="used", number=0)[1:], value(queue, "unused")) == ([1, b"part"], None)
    queue("delete", id=2)
    assert queue.machine.size == 0


def test_a_chord_stores_each_message_of_its_callback_once(queue):
    def join(member):
        return queue("join", key="c", member=member, data=member.encode(), ttl=S)

    assert not join("a")
    queue("resize", key="c", size=2, ttl=S)
    queue.elapse(86_400)
    assert [join("a"), join("b"), join("b")] == [False, True, True]
    assert [row[3] for row in queue.ask("members", key="c", first="")[0]] == [b"b", b"a"]
    assert [queue.put(chord="c", number=number) for number in (0, 0, 1)] == [1, 0, 2]
    assert not queue("finish", key="c")
    assert (join("a"), queue.put(chord="c", number=2), queue.ask("members", key="c", first="")) == (False, 0, None)
    queue.elapse(86_400)
    assert not len(queue.machine.values)


def test_empty_unused_queues_are_evicted_at_the_tube_and_binding_limits(queue, monkeypatch):
    monkeypatch.setattr(rules, "MAX_TUBES", 5)
    monkeypatch.setattr(routes, "MAX_BINDINGS", 9)
    declare(queue, "full")
    queue.put(tube="full")
    declare(queue, "consumed")
    queue("consume", lease=2, ticket=1, tubes=["consumed"])
    queue("bind", tube="topic", exchange="x", kind="topic", pattern="#")
    for name in map(str, range(50)):
        declare(queue, name)
        queue("delete", id=queue.put(tube=name))
    assert {row[0] for row in queue.ask("bindings")} == {"full", "consumed", "topic", "48", "49"}


def test_departed_workers_queue_is_deleted_once_it_is_empty(queue):
    queue("bind", tube="w", exchange="", pattern="w", **DIRECT, lease=1)
    queue("bind", tube="w", exchange="direct", pattern="w", **DIRECT, lease=1, keeps_jobs=True)
    queue("consume", lease=1, ticket=1, tubes=["w"])
    queue.put(tube="w")
    assert queue.ask("tube", tube="w")["consumers"] == 1
    assert queue.state_after(11) == "ready" and queue.ask("tube", tube="w")["consumers"] == 0
    queue("delete", id=1)
    assert (queue.ask("bindings"), queue.ask("tube", tube="w")) == ([], None)


def test_ordered_tubes_are_emptied_one_after_the_other(queue):
    for tube in "babab":
        queue.put(tube=tube)
    assert queue.reserve(1, tubes=["a", "b"], count=5, fair=True, ordered=True) == [2, 4, 1, 3, 5]


@pytest.mark.parametrize("is_held_back", [False, True])
def test_from_version_3_a_worker_whose_lease_ended_can_delete_or_hold_back_its_job(queue, is_held_back):
    first = {"id": queue.put(tube="t"), "lease": 71, "ticket": 1}
    for lease in (71, 72, 73):
        queue("grant", lease=lease, ttl=60 * S)
    queue("reserve_job", **first)
    queue("revoke", lease=71)
    queue("reserve_job", **first | {"lease": 72})
    assert not queue("bury", **first, hold_back=True)
    with pytest.raises(ValueError, match="unknown field 'late'"):
        queue("delete", **first, late=True)
    queue.at.version = 3
    queue.machine.upgraded(queue.at)
    living = first | {"lease": 73}
    assert not (
        queue("delete", **first) or queue("delete", **living, late=True) or queue("bury", **living, hold_back=True)
    )
    assert queue("bury", **first, hold_back=is_held_back) == is_held_back
    assert queue("delete", **first, late=True) != is_held_back


def test_chord_key_can_be_reopened_only_by_its_first_submission(queue):
    queue.at.version = 3
    queue.machine.upgraded(queue.at)
    assert queue("open", key="c", sending="first")
    queue("resize", key="c", size=1)
    assert queue("join", key="c", member="m", data=b"")
    queue("finish", key="c")
    assert queue("open", key="c", sending="first") and not queue("open", key="c", sending="second")
