"""Tests for version 4 of `WorkQueue`: bindings persist, unused tubes expire, and a repeated batch is executed once."""

import pytest
import queue_machines
from queue_machines import Queue, S

from raftplug.errors import QuotaExceeded

limit = queue_machines.limit


def at_version(version):
    queue = Queue()
    queue.at.version = version
    queue.machine.upgraded(queue.at)
    return queue


@pytest.fixture
def queue():
    queue = at_version(4)
    yield queue
    queue.reload()


def declare(queue, tube="a", **fields):
    queue("bind", tube=tube, exchange="", kind="direct", pattern=tube, **fields)


def exists_after(queue, seconds):
    queue.reload()
    queue.elapse(seconds)
    return queue.ask("tube", tube="a") is not None


def send(queue, sender, number):
    return queue("send", sender=sender, number=number, requests=[{"op": "put", "tube": "a", "body": b""}])


def test_at_the_limit_a_binding_is_refused_until_another_is_deleted(queue, limit):
    limit("routes.MAX_BINDINGS", 1)
    declare(queue)
    with pytest.raises(QuotaExceeded, match="raftplug queue delete"):
        declare(queue, "b")
    declare(queue)
    queue("unbind_all", tube="a")
    declare(queue, "b")
    assert queue.ask("usage")[3] == ["bindings", 1, queue.machine.size]
    assert queue.ask("totals")["bytes"] == 0


def test_bindings_use_the_quota_but_a_worker_can_start_on_a_full_queue(queue, limit):
    limit("room._WORK_BYTES", 500)
    queue.at.max_state_bytes = 500
    queue.put()
    declare(queue)
    with pytest.raises(QuotaExceeded, match="bindings"):
        declare(queue, "b")
    declare(queue)
    declare(queue, "commands", lease=1)


@pytest.mark.parametrize("version", [3, 4])
def test_from_version_4_an_unused_tube_expires_with_its_jobs_and_bindings(version):
    queue = at_version(version)
    declare(queue, ttl=10 * S)
    queue.bind("a")
    assert exists_after(queue, 9)
    for _ in range(1000):
        queue.publish()
    assert exists_after(queue, 1) == (version == 3)
    assert queue.machine.size == (400_000 if version == 3 else 0)


@pytest.mark.parametrize("use", [lambda queue: declare(queue, ttl=10 * S), lambda queue: queue.reserve(1)])
def test_declaring_or_polling_a_tube_restarts_its_expiry_timer(queue, use):
    declare(queue, ttl=10 * S)
    queue.elapse(9)
    assert queue.ask("is_ready", tubes=["a"])
    assert not queue.ask("declared", tube="a", exchange="", kind="direct", pattern="a")[0]
    use(queue)
    assert exists_after(queue, 9) and not exists_after(queue, 1)


@pytest.mark.parametrize("user", ["consumer", "waiter", "pin", "reservation"])
def test_tube_expiry_timer_starts_only_after_the_last_user_has_left(queue, user):
    declare(queue, ttl=10 * S)
    if user == "consumer":
        queue("consume", lease=1, ticket=1, tubes=["a"])
    elif user == "pin":
        queue("pin", lease=1, add=["a"])
    else:
        queue.reserve(1, wait=True, untimed=True)
    if user == "reservation":
        queue.put()
    assert exists_after(queue, 50) and queue.machine.expiries.due() is None
    queue.elapse(50)
    assert exists_after(queue, 9) and not exists_after(queue, 1)


def test_redeclaring_a_tube_without_a_ttl_removes_its_expiry(queue):
    declare(queue, ttl=10 * S)
    declare(queue)
    assert exists_after(queue, 10_000)


@pytest.mark.parametrize("lifetime", [{"lease": 1}, {"ttl": S, "if_empty": True}])
def test_dead_workers_tube_is_deleted_only_after_its_last_job(queue, lifetime):
    id = queue.put()
    declare(queue, **lifetime)
    assert exists_after(queue, 200) and queue("delete", id=id)
    assert not exists_after(queue, 1)


def test_messages_that_a_full_temporary_tube_drops_are_counted(queue):
    queue.bind("a", lease=1, limit=1)
    for _ in range(3):
        queue.publish()
    assert [each.value for each in queue.machine.state_gauges() if "dropped" in each.name] == [2]


def test_a_batch_is_executed_once_however_late_it_is_repeated(queue):
    assert send(queue, 1, 1) == [[1]]
    assert exists_after(queue, 400 * 86_400)
    assert [send(queue, 2, 1), send(queue, 1, 1), send(queue, 1, 2)] == [[[2]], [[1]], [[3]]]
    with pytest.raises(ValueError, match="after batch 2"):
        send(queue, 1, 1)


def test_oldest_batch_receipts_are_evicted_at_the_byte_limit(queue, limit):
    limit("receipts.MAX_BYTES", 500)
    for number in range(2, 9):
        outcomes = send(queue, 1, number)
        send(queue, number, 1)
        assert send(queue, 1, number) == outcomes and len(queue.machine.receipts) == 2
