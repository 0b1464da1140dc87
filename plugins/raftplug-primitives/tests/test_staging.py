"""Tests for staged writes: a large write is sent in parts, and takes effect atomically when it is committed."""

from __future__ import annotations

from random import Random
from unittest.mock import patch

import pytest
from raftplug_primitives import Group, LockLost, Map, Primitives, Queue, Set, parts
from raftplug_primitives.machine import items, staging

from raftplug import ApplyContext
from raftplug.codec import encode
from raftplug.errors import InvalidArgument, OutcomeUnknown, Overloaded, QuotaExceeded, TooLarge, Unavailable

STORE = {"op": "store", "name": "m", "expect": [], "remove": [], "owner": None}
PUT = {"op": "put", "name": "q", "priority": 1}


class State:
    def __init__(self, version=3):
        self.machine, self.at = Primitives(), ApplyContext()
        self.at.version, self.at.index = version, 1000
        self.machine.upgraded(self.at)

    def apply(self, transition):
        self.at.index += 1
        return self.machine.apply_at(transition, self.at)

    def stage(self, write, start=0, id=7, room=0):
        return self.apply({"op": "stage", "id": id, "start": start, "room": room, "write": write})

    def commit(self, count, id=7):
        return self.apply({"op": "commit", "id": id, "count": count})

    def acquire(self, ticket, kind="group"):
        fields = {"ttl": 900, "limit": 0, "holder": "", "value": None, "wait": True}
        return self.apply({"op": "acquire", "kind": kind, "name": "q", "ticket": ticket, **fields})

    def restart(self, is_plain=False):
        before, self.machine = self.machine, Primitives()
        if is_plain:
            self.machine.set_snapshot(before.create_snapshot(self.at.index, 1))
        else:
            self.machine.load_snapshot(self.at.index, 1, before.stream_snapshot(self.at.index, 1))
        assert (self.machine.digest(), self.machine.size()) == (before.digest(), before.size())

    def seen(self):
        rows = self.machine.query({"op": "map", "name": "m", "cursor": None})[1]
        return rows, self.machine.size(), self.machine.digest()


@pytest.mark.parametrize("seed", range(20))
def test_map_write_sent_in_parts_has_the_same_effect_as_in_one_log_entry(seed):
    random, parted, whole = Random(seed), State(), State()
    for state in (parted, whole):
        state.acquire(1)
        state.acquire(2)
    write, pairs = {**STORE, "owner": random.choice((None, 1))}, []
    for _ in range(4):
        part = [[random.randrange(12), [random.random()]] for _ in range(3)]
        assert parted.stage({**write, "put": part}, len(dict(pairs)))
        pairs += part
        other = {**STORE, "put": [[random.randrange(12), None]], "remove": [random.randrange(12)], "owner": 2}
        assert parted.apply(other) == whole.apply(other) and parted.seen() == whole.seen()
        parted.restart(random.random() < 0.5)
    assert parted.commit(len(dict(pairs))) and whole.apply({**write, "put": pairs})
    for ticket in (2, 1, 0):
        assert parted.seen() == whole.seen()
        for state in (parted, whole):
            state.apply({"op": "release", "ticket": ticket})


@pytest.mark.slow
def test_a_large_map_keeps_its_order_and_owners_over_a_restart():
    restarted, running = State(), State()
    for state in (restarted, running):
        state.acquire(1)
        for start, owner in ((0, None), (2500, 1), (1200, None)):
            state.apply({**STORE, "put": [[key, start] for key in range(start, start + 2001)], "owner": owner})
    restarted.restart()
    assert restarted.seen() == running.seen()
    for state in (restarted, running):
        state.apply({"op": "release", "ticket": 1})
    assert restarted.seen() == running.seen() and len(running.seen()[0]) == 3201


@pytest.mark.parametrize("restarts", [False, True])
def test_staged_items_join_a_queue_at_their_commit_in_order(restarts):
    state = State()
    state.stage({**PUT, "values": ["b", None]})
    state.apply({**PUT, "values": ["a"]})
    if restarts:
        state.restart()
    state.stage({**PUT, "values": [["d"]]}, 2)
    assert state.machine.query({"op": "size", "name": "q"}) == 1 and state.commit(3)
    state.apply({**PUT, "values": ["e"]})
    for expected in ("a", "b", None, ["d"], "e"):
        if restarts:
            state.restart()
        assert state.acquire(1, "queue")["item"] == expected and state.apply({"op": "consume", "ticket": 1})
    assert state.seen() == State().seen()


def test_commit_of_a_multipart_write_raises_quota_exceeded_only_if_it_grows_the_state():
    state = State()
    state.apply({**STORE, "put": [[1, "old"]]})
    state.at.max_state_bytes = 1
    assert state.stage({**STORE, "put": [[1, "new"]]}) and state.stage({**PUT, "values": [1]}, id=8)
    assert state.stage({**STORE, "put": [[1, "longer"]]}, id=9)
    with patch.object(items, "hash_of", side_effect=AssertionError):
        assert state.commit(1)
        for id in (8, 9):
            with pytest.raises(QuotaExceeded):
                state.commit(1, id)
    assert state.seen()[0] == [[1, "new"]]


def test_abandoned_multipart_write_expires_and_frees_its_memory_for_other_writes(monkeypatch):
    monkeypatch.setattr(staging, "_MAX_BYTES", 1)
    state, write = State(), {**PUT, "values": [1]}
    assert state.stage(write) and not state.stage(write, id=8)
    state.at.time_us = state.machine.due()
    state.machine.tick(state.at)
    assert state.machine.due() is None and not state.stage(write, 1) and not state.commit(1)
    assert state.stage(write, id=8)


@pytest.mark.parametrize("write", [{**PUT, "values": [1]}, {**STORE, "name": "é" * 300, "put": [["k", 1]]}])
def test_staged_write_reserves_enough_memory_for_all_its_parts(monkeypatch, write):
    monkeypatch.setattr(staging, "_MAX_BYTES", 1000)
    state, field = State(), staging.ROWS[write["op"]]
    rows = [[[str(n), n]] if field == "put" else [n] for n in range(50)]
    room = staging.room_for(write["name"], len(rows), sum(len(encode(each)) for each in rows))
    for start, part in enumerate(rows):
        assert state.stage({**write, field: part}, start, room=room) and not state.stage(write, id=8)
        state.restart(start % 2)
    assert state.commit(len(rows)) and state.stage(write, id=8)


def test_staged_write_with_a_missing_or_mismatched_part_is_never_applied():
    state = State()
    assert state.stage({**PUT, "values": [1]}) and not state.stage({**PUT, "name": "other", "values": [2]}, 1)
    with pytest.raises(ValueError, match="neither expects nor removes"):
        state.stage({**STORE, "put": [[1, 1]], "remove": None})
    assert not state.commit(2) and not state.commit(1) and state.seen() == State().seen()


def test_version_2_rejects_staged_writes_and_keeps_its_snapshot_layout():
    state = State(2)
    with pytest.raises(ValueError, match="counter_set, store, not"):
        state.stage({**PUT, "values": [1]})
    assert state.machine.create_snapshot(1, 1).data["layout"] == 2


@pytest.fixture
def cluster(virtual):
    """A cluster per test: a follower of a shared cluster would apply entries under the next test's patches."""
    return virtual


@pytest.fixture
def applied(monkeypatch):
    """Limit parts to three items, and return a function that gives the most items in any applied entry."""
    monkeypatch.setattr(parts, "_PART_ITEMS", 3)
    sizes, apply_at = [], Primitives.apply_at

    def counting(machine, transition, at):
        write = transition.get("write", transition)
        sizes.append(len(write.get("put") or write.get("values") or ()))
        return apply_at(machine, transition, at)

    monkeypatch.setattr(Primitives, "apply_at", counting)
    return lambda: max(sizes)


@pytest.mark.slow
def test_map_set_and_queue_send_a_large_write_in_parts(client, applied):
    given, queue = {n: [n] for n in range(10)}, Queue(client, "parts")
    Map(client, "parts").update(given)
    Set(client, "parts").update(given)
    queue.put_all(list(given))
    assert Map(client, "parts") == given and Set(client, "parts").copy() == set(given)
    assert [queue.get(0) for _ in given] == list(given) and applied() == 3


@pytest.mark.slow
def test_large_write_waits_for_buffer_space_for_its_parts_instead_of_using_one_log_entry(client, applied, monkeypatch):
    monkeypatch.setattr(staging, "_MAX_BYTES", 1)
    queue, free = Queue(client, "waiting"), {"op": "commit", "id": 1, "count": 0}
    assert client.propose({"op": "stage", "id": 1, "start": 0, "room": 0, "write": {**PUT, "values": [1]}})
    with patch.object(parts, "_TIMEOUT_S", 0), pytest.raises(Overloaded, match="nothing changed"):
        queue.put_all(range(10))
    with patch.object(client, "sleep_async", lambda _: client.propose_async(free)):
        queue.put_all(range(10))
    assert len(queue) == 10 and applied() == 3


@pytest.mark.slow
def test_map_update_larger_than_one_log_entry_succeeds(client, applied):
    given = {n: bytes([n]) * 200_000 for n in range(9)}
    Map(client, "heavy").update(given)
    assert Map(client, "heavy") == given and applied() == 1


@pytest.mark.slow
def test_staged_write_ignores_mutations_of_its_argument_after_it_has_started(client, applied):
    given = {n: ["old"] for n in range(10)}
    propose = client.propose_async

    def changing(*arguments):
        future = propose(*arguments)
        given[9][0] = "new"
        return future

    with patch.object(client, "propose_async", changing):
        Map(client, "changing").update(given)
    assert Map(client, "changing")[9] == ["old"]


@pytest.mark.slow
def test_map_update_from_another_map_does_not_read_it_key_by_key(client):
    source, target = Map(client, "source"), Map(client, "target")
    source.update({1: 2, 3: 4})
    with patch.object(Map, "__getitem__", side_effect=AssertionError):
        target.update(source)
    assert target == {1: 2, 3: 4}


@pytest.mark.slow
@pytest.mark.parametrize(("error", "raised"), [(OutcomeUnknown, Unavailable), (KeyboardInterrupt, KeyboardInterrupt)])
def test_interrupted_staged_write_changes_nothing_and_frees_its_staging_memory(
    client, applied, monkeypatch, error, raised
):
    monkeypatch.setattr(staging, "_MAX_BYTES", 1)
    queue, propose = Queue(client, f"interrupted {error}"), client.propose_async

    def failing(transition, timeout):
        if transition.get("start"):
            raise error
        return propose(transition, timeout)

    with patch.object(client, "propose_async", failing), pytest.raises(raised) as caught:
        queue.put_all(range(10))
    assert not isinstance(caught.value, OutcomeUnknown) and not queue
    with patch.object(parts, "_TIMEOUT_S", 0):
        queue.put_all(range(10))


@pytest.mark.slow
def test_invalid_or_oversized_multipart_write_raises_and_stores_nothing(client, applied):
    failing, owner = Map(client, "failing"), Group(client, "failing")
    with pytest.raises(InvalidArgument, match="store: put: a key must be text"):
        failing.update({**dict.fromkeys(range(9)), 0.5: None})
    with pytest.raises(TooLarge):
        failing.update({**dict.fromkeys(range(9)), 9: bytes(2_000_000)})
    for limit in ("_MAX_ITEMS", "_MAX_BYTES"):
        with patch.object(parts, limit, 8), pytest.raises(TooLarge, match="beyond max_transition_bytes"):
            failing.update(dict.fromkeys(range(9), bytes(200_000)))
    with owner, patch.object(Primitives, "_has_ended", return_value=True), pytest.raises(LockLost):
        failing.update(dict.fromkeys(range(9)), owner)
    assert not failing
