"""Tests for a large `Primitives` state: the `max_state_bytes` quota, paged reads, snapshots, size and digest."""

from __future__ import annotations

from contextlib import suppress
from random import Random
from unittest.mock import patch

import pytest
from raftplug_primitives import Counter, Lease, Lock, Map, Primitives, Queue
from raftplug_primitives.machine import items, pages
from raftplug_primitives.requests import page_of

from raftplug import ApplyContext, Client, Node, Settings
from raftplug.errors import QuotaExceeded
from raftplug.kit.state import packed, unpacked

FIRST = page_of({"op": "map", "name": "m", "cursor": None})


class State:
    def __init__(self):
        self.machine, self.at = Primitives(), ApplyContext()
        self.at.version = 2
        self.machine.upgraded(self.at)

    def apply(self, op, **fields):
        self.at.index += 1
        return self.machine.apply_at({"op": op, **fields}, self.at)

    def store(self, put, remove=False, owner=None):
        pairs = list(map(list, put.items()))
        self.apply("store", name="m", expect=[], put=pairs, remove=None if remove else [], owner=owner)

    def acquire(self, ticket, kind="group"):
        return self.apply(
            "acquire", kind=kind, name="a", ticket=ticket, ttl=9, limit=0, holder="", value=None, wait=True
        )


def test_state_above_its_quota_rejects_growth_but_can_be_emptied():
    state = State()
    state.acquire(1)
    state.store({"k": "long"})
    state.apply("put", name="a", values=["job"], priority=0)
    state.at.max_state_bytes, before = 1, state.machine.digest()
    for grow in (
        lambda: state.store({"k": "longer"}),
        lambda: state.acquire(2),
        lambda: state.apply("update", ticket=1, value="more"),
        lambda: state.apply("put", name="b", values=[1], priority=0),
        lambda: state.apply("group_create", name="g"),
    ):
        with pytest.raises(QuotaExceeded):
            grow()
    assert state.machine.digest() == before
    state.store({"k": "same"})
    assert state.apply("renew", tickets=[1]) == [] and state.acquire(3, "queue")["item"] == "job"
    assert state.apply("consume", ticket=3) and state.apply("release", ticket=1)
    state.store({}, remove=True)
    assert state.machine.state_sizes()["state"] == 0


def test_primitives_raise_quota_exceeded_when_the_state_is_full(tmp_path):
    url, options = f"memory://{tmp_path.name}", {"state_machine": Primitives(), "settings": Settings(max_state_bytes=1)}
    with Node("n1", peers=["n1"], url=url, data_dir=tmp_path / "n1", bootstrap=True, **options), Client(url) as client:
        for grow in (
            Lock(client, "a").acquire,
            Lease(client, "a", 10).obtain,
            Counter(client, "a").add,
            lambda: Map(client, "a").put(1, 1),
            lambda: Queue(client, "a").put(1),
        ):
            with pytest.raises(QuotaExceeded):
                grow()


@pytest.mark.parametrize("clears", [False, True])
def test_bulk_removal_of_map_items_updates_the_digest_without_hashing_each_item(clears):
    state = State()
    state.acquire(1)
    state.store(dict.fromkeys(range(100)), owner=1)
    with patch.object(items, "hash_of", side_effect=AssertionError):
        state.store({}, remove=clears)
        state.apply("release", ticket=1)
    assert (state.machine.digest(), state.machine.size()) == (Primitives().digest(), 0)


def test_paged_map_listing_ignores_later_writes_and_is_dropped_if_they_exceed_its_memory_limit(monkeypatch):
    monkeypatch.setattr(pages, "_PAGE_ROWS", 1)
    monkeypatch.setattr(pages, "_KEPT_BYTES", 1000)
    state = State()
    state.store(dict.fromkeys("abc", 1))
    *_, after = state.machine.query(FIRST)
    state.store({"b": 2}, remove=True)
    _, rows, after = state.machine.query({**FIRST, "after": after})
    assert rows == [["b", 1]]
    state.store({"b": bytes(1000)})
    assert state.machine.query({**FIRST, "after": after}) is None


@pytest.mark.slow
def test_map_larger_than_one_response_can_be_copied_observed_and_updated(client):
    large, expected = Map(client, "large"), dict.fromkeys(range(12), "v" * 800_000)
    for key, value in expected.items():
        large[key] = value
    assert large.copy() == next(large.observe()) == expected
    large.update(dict.fromkeys(expected))
    assert large.copy() == dict.fromkeys(expected)


def test_map_copy_starts_over_if_the_node_dropped_its_paged_listing(client, monkeypatch):
    monkeypatch.setattr(pages, "_PAGE_ROWS", 1)
    page, losses = pages.Pages.page, [None]
    monkeypatch.setattr(pages.Pages, "page", lambda *given: losses.pop() if given[3] and losses else page(*given))
    Map(client, "again").update({1: 1, 2: 2})
    assert Map(client, "again").copy() == {1: 1, 2: 2} and not losses


def test_load_snapshot_rejects_a_stream_truncated_between_records():
    state = State()
    state.acquire(1)
    state.store({1: 1, 2: 2})
    records = list(unpacked(state.machine.stream_snapshot(1, 1)))
    for count in range(1, len(records)):
        with pytest.raises(ValueError, match="truncated"):
            Primitives().load_snapshot(1, 1, packed(records[:count]))


def test_briefly_held_lock_counts_towards_the_state_size_but_is_never_hashed_for_the_digest():
    state = State()
    with patch("raftplug.kit.state.hash_of", side_effect=AssertionError):
        state.acquire(1, "lock")
        assert state.machine.size() > 0
        state.apply("release", ticket=1)
        assert (state.machine.digest(), state.machine.size()) == (Primitives().digest(), 0)


@pytest.mark.slow
def test_incremental_size_and_digest_equal_those_of_a_loaded_snapshot():
    state, random, loaded = State(), Random(0), Primitives()
    both = {"op": "store", "name": "a", "expect": [], "put": [["x", 1], ["x", "b"]], "remove": ["x"], "owner": None}
    for step in range(600):
        with suppress(ValueError):
            state.apply(**(state.machine.example_transition(random) if step % 9 else both))
        if step % 10 == 0:
            loaded.load_snapshot(1, 1, state.machine.stream_snapshot(1, 1))
            assert (loaded.size(), loaded.digest()) == (state.machine.size(), state.machine.digest())
