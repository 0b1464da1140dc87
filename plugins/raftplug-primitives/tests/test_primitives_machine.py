"""Tests for the `Primitives` state machine without nodes: grant order, expiry, snapshots and invalid transitions."""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import Any

import pytest
from raftplug_primitives.machine.fields import lease_ticket
from raftplug_primitives.machine.machine import Primitives

from raftplug import ApplyContext, Wait
from raftplug.errors import QuotaExceeded
from raftplug.testing.kits import Check, machine

SECOND = 1_000_000


@pytest.mark.slow_cases
@pytest.mark.sim
@pytest.mark.parametrize("check", machine.checks(Primitives), ids=str)
def test_primitives_machine_passes_the_state_machine_contract_checks(check: Check) -> None:
    check()


class Log:
    """Applies transitions to a machine, one entry after the other; a ticket's number is the index of its entry."""

    def __init__(self) -> None:
        self.machine = Primitives()
        self.at = ApplyContext()

    def apply(self, op: str, **fields: Any) -> Any:
        self.at.index += 1
        return self.machine.apply_at({"op": op, **fields}, self.at)

    def acquire(self, name: str = "a", kind: str = "lock", limit: int = 1, ttl: float = 10, wait: bool = True) -> int:
        ticket = self.at.index + 1
        fields = {"holder": f"h{ticket}", "value": None, "wait": wait}
        self.apply("acquire", kind=kind, name=name, ticket=ticket, ttl=ttl, limit=limit, **fields)
        return ticket

    def sleep(self, seconds: float) -> None:
        self.at.index += 1
        self.at.time_us += int(seconds * SECOND)
        while (due := self.machine.due()) is not None and due <= self.at.time_us:
            self.machine.tick(self.at)

    def token(self, ticket: int) -> int | None:
        """Return the ticket's token: None while the ticket waits, and 0 once it has ended."""
        answer = self.machine.query({"op": "ticket", "ticket": ticket})
        if answer is None:
            return 0
        return None if isinstance(answer, Wait) else answer["token"]


def test_released_lock_passes_to_the_next_waiter_with_a_higher_token() -> None:
    log = Log()
    first, second, third = (log.acquire() for _ in range(3))
    assert [log.token(each) for each in (first, second, third)] == [first, None, None]
    log.apply("release", ticket=second)
    assert log.apply("release", ticket=first) is True
    assert log.token(third) == log.at.index > first
    assert log.apply("release", ticket=first) is False
    log.apply("release", ticket=third)
    assert log.token(log.acquire()) == log.at.index


def test_lock_holder_or_waiter_expires_after_its_ttl_unless_renewed_or_extended() -> None:
    log = Log()
    dead, waiting, renewed = log.acquire(), log.acquire(), log.acquire()
    log.sleep(9)
    assert log.apply("renew", tickets=[renewed, 999]) == [999]
    log.sleep(2)
    assert [log.token(each) for each in (dead, waiting, renewed)] == [0, 0, log.at.index]
    assert log.apply("extend", ticket=renewed, ttl=2) is True
    log.sleep(3)
    assert log.apply("extend", ticket=renewed, ttl=2) is False
    assert log.machine.query({"op": "list", "kind": "lock"}) == []


def test_wall_clock_jumps_neither_shorten_nor_prolong_a_lease() -> None:
    log = Log()
    ticket = log.acquire(ttl=10)
    for wall_us in (10**18, 0):
        log.at.wall_us = wall_us
        log.sleep(4)
        assert log.token(ticket)
    log.sleep(4)
    assert log.token(ticket) == 0


def test_readers_share_a_lock_but_do_not_overtake_a_writer() -> None:
    log = Log()
    readers = [log.acquire(limit=0), log.acquire(limit=0)]
    writer, late = log.acquire(), log.acquire(limit=0)
    assert [bool(log.token(each)) for each in (*readers, writer, late)] == [True, True, False, False]
    for reader in readers:
        assert log.token(writer) is None
        log.apply("release", ticket=reader)
    assert log.token(writer) and log.token(late) is None
    log.apply("break", kind="lock", name="a")
    assert log.token(writer) == 0 and log.token(late)


def test_a_semaphore_has_as_many_holders_as_its_limit() -> None:
    log = Log()
    tickets = [log.acquire(kind="semaphore", limit=2) for _ in range(4)]
    assert [bool(log.token(each)) for each in tickets] == [True, True, False, False]
    with pytest.raises(ValueError, match="has the limit 2, not 3"):
        log.acquire(kind="semaphore", limit=3)
    log.apply("release", ticket=tickets[0])
    assert [log.token(each) for each in tickets[1:]] == [tickets[1], log.at.index, None]


def test_failed_acquire_with_wait_false_does_not_join_the_wait_queue() -> None:
    log = Log()
    held = log.acquire()
    assert log.token(log.acquire(wait=False)) == 0
    assert log.machine.query({"op": "queue", "kind": "lock", "name": "a"})["waiting"] == []
    log.apply("release", ticket=held)
    assert log.token(log.acquire(wait=False)) == log.at.index


def test_holders_query_waits_until_the_holders_differ_from_its_cursor() -> None:
    log = Log()
    ask = {"op": "holders", "kind": "election", "name": "a"}
    assert log.machine.query({**ask, "cursor": None}) == [[], []]
    assert isinstance(log.machine.query({**ask, "cursor": []}), Wait)
    leader = log.acquire(kind="election")
    tokens, (seen,) = log.machine.query({**ask, "cursor": []})
    assert (tokens, seen["holder"]) == ([leader], f"h{leader}")
    log.apply("release", ticket=leader)
    assert log.machine.query({**ask, "cursor": tokens}) == [[], []]


def test_membership_group_rejects_duplicate_members_and_can_be_deleted_only_when_empty() -> None:
    log = Log()
    member = {"name": "a", "ttl": 10, "holder": "m", "value": None}
    members = {"op": "members", "name": "a"}
    assert log.apply("join", ticket=1, **member) is log.apply("group_delete", name="a") is None
    assert log.machine.query(members) is None
    assert [log.apply("group_create", name="a") for _ in range(2)] == [True, False]
    assert log.apply("join", ticket=1, **member) == {"token": log.at.index}
    assert log.apply("join", ticket=2, **member) == {"token": None, "holder": "m", "since": 0}
    assert log.apply("join", ticket=2, **{**member, "holder": "n"}) == {"token": log.at.index}
    assert [log.apply("update", ticket=each, value={"a": 1}) for each in (1, 3)] == [True, False]
    restored = Primitives()
    restored.set_snapshot(log.machine.create_snapshot(1, 1))
    for each in (log.machine, restored):
        assert [(m["ticket"], m["holder"], m["value"]) for m in each.query(members)] == [
            (1, "m", {"a": 1}),
            (2, "n", None),
        ]
        assert each.query({"op": "groups"}) == ["a"]
    assert restored.digest() == log.machine.digest()
    log.apply("release", ticket=2)
    assert log.apply("group_delete", name="a") == 1
    log.sleep(11)
    assert log.machine.query(members) == []
    assert log.apply("group_delete", name="a") == 0
    assert log.machine.query({"op": "groups"}) == []


def test_counter_is_exact_up_to_64_bits_and_rejects_overflow_and_type_changes() -> None:
    log = Log()
    top = (1 << 64) - 1
    assert log.apply("counter_add", name="a", amount=top - 1, default=0) == [0, top - 1]
    assert log.apply("counter_add", name="a", amount=1, default=0) == [top - 1, top]
    assert log.apply("counter_set", name="a", expect=1, value=5, default=0) is False
    for amount in (1, 1.0):
        with pytest.raises(ValueError, match="counter_add: "):
            log.apply("counter_add", name="a", amount=amount, default=0)
    assert log.machine.query({"op": "counter", "name": "a"}) == top
    assert log.apply("counter_add", name="b", amount=0.5, default=1.0) == [1.0, 1.5]


def test_snapshot_carries_a_format_number_from_machine_version_2_and_an_unknown_one_is_rejected():
    log, copy = Log(), Primitives()
    log.acquire()
    old = log.machine.create_snapshot(1, 1)
    log.at.version = 2
    log.machine.upgraded(log.at)
    new = log.machine.create_snapshot(1, 1)
    assert "layout" not in old.data and new.data == {**old.data, "layout": 2}
    for snapshot in (new, old):
        copy.set_snapshot(snapshot)
        assert copy.create_snapshot(1, 1) == snapshot
    new.data["layout"] = 4
    with pytest.raises(ValueError, match="layout 4 is not supported"):
        copy.set_snapshot(new)
    assert copy.digest() == log.machine.digest()


def test_streamed_snapshot_has_the_state_digest_and_size_from_when_it_was_started():
    log, copy, random = Log(), Primitives(), Random(1)
    log.machine.upgraded(log.at)
    for _ in range(30):
        stream = log.machine.stream_snapshot(1, 1)
        expected = log.machine.create_snapshot(1, 1), log.machine.digest(), log.machine.size()
        for _ in range(30):
            with suppress(ValueError):
                log.apply(**log.machine.example_transition(random))
            log.sleep(0.05)
        copy.load_snapshot(1, 1, stream)
        assert (copy.create_snapshot(1, 1), copy.digest(), copy.size()) == expected
    assert copy.size()


def test_snapshots_are_not_streamed_at_machine_version_1_or_if_create_snapshot_is_overridden():
    class Extended(Primitives):
        def create_snapshot(self, index, term):
            return super().create_snapshot(index, term)

    extended = Extended()
    extended.upgraded(ApplyContext())
    assert Primitives().stream_snapshot(1, 1) is extended.stream_snapshot(1, 1) is None


def test_restore_keeps_held_locks_and_makes_new_tokens_larger_than_all_earlier_ones():
    log, lease = Log(), lease_ticket("b", "h")
    held, waiting = log.acquire(), log.acquire()
    log.apply("acquire", kind="lock", name="b", ticket=lease, ttl=9, limit=1, holder="h", value=None, wait=False)
    log.at.epoch = epoch = 10**15
    for ticket in (held, lease):
        log.apply("extend", ticket=ticket, ttl=9)
    assert log.token(held) == held and log.token(lease) > epoch
    log.apply("release", ticket=held)
    assert log.token(waiting) > epoch
    log.apply("store", name="m", expect=[], put=[["k", 1]], remove=[], owner=None)
    assert log.machine.query({"op": "map", "name": "m", "cursor": log.at.index})[0] > epoch


def test_invalid_transition_is_rejected_and_changes_nothing() -> None:
    log = Log()
    ticket = log.acquire()
    before = log.machine.create_snapshot(1, 1), log.machine.digest()
    good = {"op": "acquire", "kind": "lock", "name": "a", "ttl": 10, "limit": 1, "holder": "", "value": 1, "wait": True}
    bad: list[Any] = [None, {}, {"op": "pop"}, {"op": "release"}, {"op": "release", "ticket": 1, "more": 1}]
    bad += [{**good, "ticket": ticket}, {**good, "ticket": 7, "ttl": 0.5}, {**good, "ticket": 7, "limit": 2}]
    bad += [{**good, "ticket": -1}, {**good, "ticket": 7, "kind": "door"}, {**good, "ticket": 7, "wait": 1}]
    for transition in bad:
        with pytest.raises(ValueError, match=r"wanted|missing|unknown|must be|cannot be|already"):
            log.machine.apply_at(transition, log.at)
    assert (log.machine.create_snapshot(1, 1), log.machine.digest()) == before


def fill(log: Log) -> int:
    """Add short items to a queue until the quota refuses one, and return their number."""
    count = 0
    with suppress(QuotaExceeded):
        while True:
            log.apply("put", name="q", values=[count], priority=0)
            count += 1
    return count


def test_each_item_counts_128_bytes_more_from_version_5_on_and_locks_are_still_granted() -> None:
    counts = {}
    for version in (4, 5):
        log = Log()
        log.at.version, log.at.max_state_bytes = version, 20_000
        counts[version] = fill(log)
    assert 20_000 / (128 + 20) < counts[5] <= 20_000 / 128 + 1 and counts[4] > 5 * counts[5]
    assert log.token(log.acquire())
    restored = Log()
    restored.machine.set_snapshot(log.machine.create_snapshot(1, 1))
    restored.at.version, restored.at.max_state_bytes = 5, 20_000
    assert fill(restored) == 0 and restored.machine.size() == log.machine.size()
