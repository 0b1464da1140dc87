"""A worker gets consecutive messages of a lane, keeps their order through failures, and wastes no attempt."""

import json

import pytest

import raftplug
from raftplug import testing
from raftplug.errors import InvalidArgument
from raftplug.testing import ThreeNodes
from support.processes import invoke


class Account(raftplug.Replicated):
    @raftplug.replicated
    def send(self, count: int, lane: str | None = "ledger") -> None:
        for number in range(count):
            raftplug.logged.emit(number, lane=lane)


@pytest.fixture
def accounts():
    return testing.objects(Account)


@pytest.fixture
def outbox(accounts):
    return raftplug.outbox(accounts, lease=30, attempts=3)


def take(outbox, limit=100, **options):
    return outbox.receive_lanes(limit, 0, **options)


def bodies(lanes):
    return [[message.body for message in lane] for lane in lanes]


def test_each_lane_has_a_list_and_stays_with_its_worker_until_that_is_done(accounts, outbox):
    accounts["a"].send(5)
    accounts["b"].send(2, None)
    lanes = take(outbox, per_lane=3)
    assert bodies(lanes) == [[0, 1, 2], [0], [1]]
    for message in lanes[0]:
        assert take(outbox) == []
        assert outbox.ack(message)
    assert bodies(take(outbox, 1)) == [[3]]


@pytest.mark.parametrize("acks_at_once", [False, True])
@pytest.mark.parametrize("defers", [False, True])
def test_loop_without_a_break_keeps_the_order_and_wastes_no_attempt(accounts, outbox, acks_at_once, defers):
    accounts["a"].send(5)
    handled, attempts = [], []
    for second in range(3):
        for lane in take(outbox):
            for message in lane:
                attempts.append((second, message.body, message.attempt))
                if (message.body, message.attempt) == (2, 1):
                    assert outbox.defer(message, 1) if defers else outbox.fail(message, "down")
                    continue
                handled.append(message.body)
                if acks_at_once:
                    outbox.ack(message)
            outbox.ack_batch(lane)
        assert take(outbox) == []
        testing.advance(accounts, 1)
    assert handled == [0, 1, 2, 3, 4]
    assert attempts == [(0, 0, 1), (0, 1, 1), (0, 2, 1), (1, 2, 2), (1, 3, 1), (1, 4, 1)]


def test_expired_lease_resumes_in_order_and_its_worker_cannot_touch_the_next_one(accounts, outbox):
    accounts["a"].send(4)
    (stale,) = take(outbox)
    outbox.ack(stale[0])
    testing.advance(accounts, 29)
    assert take(outbox) == []
    testing.advance(accounts, 2)
    (fresh,) = take(outbox)
    assert [(each.body, each.attempt) for each in fresh] == [(1, 2), (2, 1), (3, 1)]
    outbox.ack(fresh[0])
    assert (outbox.defer(stale[2], 1), outbox.fail_batch(stale, "late")) == (False, 0)
    assert outbox.fail_batch(fresh, "down") == 2


def test_batches_that_fail_as_a_whole_are_bisected_until_only_the_poisoned_message_is_kept(accounts, outbox):
    accounts["a"].send(100)
    handled, failures = [], 0
    for _ in range(60):
        for lane in take(outbox):
            if 77 in bodies([lane])[0]:
                failures += 1
                outbox.fail_batch(lane, "poison")
            else:
                handled += bodies([lane])[0]
                outbox.ack_batch(lane)
        testing.advance(accounts, 5)
    assert handled == [*range(77)]
    assert [(each.body, each.error) for each in outbox.failed_messages()] == [(77, "poison")]
    assert failures <= 10


def test_batch_that_was_far_from_full_shrinks_at_its_first_failure(accounts):
    outbox, sizes = raftplug.outbox(accounts), []
    accounts["a"].send(20)
    for _ in range(5):
        (lane,) = take(outbox, 500)
        sizes.append(outbox.fail_batch(lane, "down"))
        testing.advance(accounts, 60)
    assert sizes == [20, 15, 7, 3, 1]


def test_one_failed_commit_of_many_lanes_costs_two_batches(accounts, outbox):
    for key in range(40):
        accounts[str(key)].send(1)
    assert outbox.fail_batch(outbox.receive_batch(40), "down") == 40
    testing.advance(accounts, 2)
    assert [len(take(outbox, 40)) for _ in range(3)] == [20, 20, 0]


@pytest.mark.parametrize("head", ["ready", "leased", "waiting for its next attempt", "kept"])
def test_lane_is_discarded_by_its_key_and_name(accounts, head):
    outbox = raftplug.outbox(accounts, attempts=1 if head == "kept" else 3)
    accounts["a"].send(600)
    lanes = [] if head == "ready" else take(outbox)
    if head not in ("ready", "leased"):
        outbox.fail_batch(lanes[0], "down")
    accounts["a"].send(1, "other")
    accounts["b"].send(1)
    assert [outbox.discard_lane("a", "ledger") for _ in range(2)] == [600, 0]
    accounts["a"].send(1)
    assert outbox.ack_batch(outbox.receive_batch()) == 3
    assert (outbox.backlog()[:3], outbox.failed_messages()) == ((0, 0, 0), [])
    with pytest.raises(InvalidArgument, match="key"):
        outbox.discard_lane(None, "ledger")


@pytest.mark.slow
def test_command_discards_a_lane_of_a_single_instance():
    with ThreeNodes(Account) as three:
        account = raftplug.proxy(Account, three.client)
        account.send(3)
        account.send(2, "other")
        done = invoke("objects", "messages", "--discard-lane", "ledger", "--yes", "--json", "--url", three.url)
        assert json.loads(done.stdout) == {"discarded": 3}
        assert raftplug.outbox(account).discard_lane(None, "other") == 2


def test_failed_head_gives_up_the_later_messages_even_if_it_is_acknowledged_after_all(accounts, outbox):
    accounts["a"].send(3)
    (lane,) = take(outbox)
    first, second, _ = lane
    outbox.fail(first, "down")
    assert not outbox.fail(second, "down")
    outbox.ack(first)
    assert bodies(take(outbox)) == [[1]]  # A batch of three has failed, so the next one is smaller.


def test_failure_waits_for_its_own_message_while_earlier_ones_are_acknowledged_singly(accounts, outbox):
    accounts["a"].send(3)
    (lane,) = take(outbox)
    outbox.fail(lane[2], "down")
    outbox.ack(lane[0])
    testing.advance(accounts, 5)
    assert take(outbox) == []
    outbox.ack(lane[1])
    testing.advance(accounts, 2)
    assert bodies(take(outbox)) == [[2]]


def test_batch_is_limited_in_bytes(accounts, outbox, monkeypatch):
    monkeypatch.setattr("raftplug.classes.ledger.backlog.BATCH_BYTES", 700)
    accounts["a"].send(5)
    assert bodies(take(outbox)) == [[0, 1]]
