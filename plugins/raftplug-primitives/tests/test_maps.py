"""Tests for `Map`, `Set`, `Value`, `Barrier` and `Lease` on three nodes."""

from __future__ import annotations

import asyncio
import threading

import pytest
from raftplug_primitives import (
    AsyncBarrier,
    AsyncLease,
    AsyncMap,
    AsyncSet,
    AsyncValue,
    Barrier,
    Group,
    Lease,
    Lock,
    LockLost,
    Map,
    NotHeld,
    Set,
    Value,
)

from raftplug import Client
from raftplug.errors import InvalidArgument
from raftplug.testing import VirtualCluster


def test_a_map_has_the_methods_of_a_dict(client: Client) -> None:
    map, dictionary = Map(client, "dict"), dict[str | int | bytes, object]()
    for each in (map, dictionary):
        each["a"] = [1, {"b": 2.5}]
        each.update({1: "one", b"\0": None, "c": 3})
        assert each.setdefault("c", 4) == 3
        assert each.setdefault("d", 4) == 4
        assert each.pop("c") == 3
        assert each.pop("c", "no") == "no"
        assert "a" in each and "c" not in each and 1 in each
        assert each["a"] == each.get("a") == [1, {"b": 2.5}]
        assert each.get("c", 7) == 7
        with pytest.raises(KeyError):
            each["c"]
        with pytest.raises(KeyError):
            del each["c"]
        del each["d"]
    assert list(map) == list(dictionary) and len(map) == 3
    assert list(map.items()) == list(dictionary.items())
    assert list(map.values()) == list(dictionary.values()) and map.keys() == dictionary.keys()
    map.clear()
    assert len(map) == 0 and not map
    with pytest.raises(InvalidArgument, match=r"must be text, a whole number or bytes, not 1\.5"):
        map[1.5] = 1  # type: ignore[index]


def test_exactly_one_concurrent_map_compare_and_set_succeeds(client: Client) -> None:
    map, results = Map(client, "race"), list[bool]()
    threads = [
        threading.Thread(target=lambda each=each: results.append(map.compare_and_set("a", None, each)))
        for each in range(8)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert results.count(True) == 1
    assert map.compare_and_set("a", 99, 1) is False
    assert map.compare_and_set("a", map["a"], None) is True
    assert "a" not in map


@pytest.mark.slow
def test_map_entry_with_an_owner_is_deleted_when_the_owners_membership_ends(client: Client) -> None:
    addresses = Map(client, "addresses")
    group, other = Group(client, "workers", ttl=1, renew=False), Group(client, "workers")
    with pytest.raises(NotHeld):
        addresses.put("w0", 0, owner=group)
    assert group.join() and other.join()
    addresses.put("w1", 1, owner=group)
    addresses.put("w2", 2, owner=other)
    addresses["w3"] = 3
    seen = addresses.observe(30)
    assert next(seen) == {"w1": 1, "w2": 2, "w3": 3}
    assert next(seen) == {"w2": 2, "w3": 3}  # The lease has ended.
    with pytest.raises(LockLost):
        addresses.put("w1", 1, owner=group)
    addresses["w2"] = 4  # An entry without an owner stays.
    other.leave()
    assert addresses.copy() == {"w2": 4, "w3": 3}


def test_set_add_and_discard_return_whether_they_changed_the_set(client: Client) -> None:
    done = Set(client, "done")
    assert [done.add("a"), done.add("a"), done.discard("a"), done.discard("a")] == [True, False, True, False]
    done.update([1, b"b", "c"])
    assert set(done) == done.copy() == {1, b"b", "c"} and len(done) == 3 and "c" in done and 2 not in done
    seen = done.observe(30)
    assert next(seen) == {1, b"b", "c"}
    done.clear()
    assert next(seen) == set()


def test_value_supports_get_set_compare_and_set_and_observe(client: Client) -> None:
    mode = Value(client, "mode")
    assert mode.get() is None
    mode.set({"read only": True})
    assert mode.compare_and_set({"read only": False}, 1) is False
    seen = mode.observe(30)
    assert next(seen) == mode.get() == {"read only": True}
    assert mode.compare_and_set({"read only": True}, None) is True
    assert next(seen) is mode.get() is None


def test_barrier_wait_blocks_until_the_barrier_is_removed(client: Client) -> None:
    barrier = Barrier(client, "migration")
    assert barrier.wait(0) is True
    assert [barrier.create(), barrier.create()] == [True, False]
    assert barrier.wait(0.05) is False
    passed = threading.Event()
    thread = threading.Thread(target=lambda: barrier.wait(30) and passed.set())
    thread.start()
    assert not passed.wait(0.05)
    assert [barrier.remove(), barrier.remove()] == [True, False]
    thread.join()
    assert passed.is_set()


@pytest.mark.slow
def test_a_lease_is_renewed_by_its_holder_and_refused_to_others(virtual: VirtualCluster, client: Client) -> None:
    first, same, other = (Lease(client, "cleanup", 1.5, holder) for holder in ("a", "a", "b"))
    assert first.obtain() and same.obtain() and not other.obtain()
    assert first.token == same.token and first.is_held() and not other.is_held()
    assert not Lock(client, "cleanup").acquire(0)
    virtual.sleep(1)
    assert first.obtain()
    virtual.sleep(1)
    assert first.is_held() and not same.is_held() and not other.obtain()
    virtual.wait_until(other.obtain, 0.6)
    assert other.token > same.token and not first.is_held()
    assert [other.release(), other.release(), first.release()] == [True, False, False]
    with pytest.raises(NotHeld):
        _ = other.token


def test_async_map_set_value_barrier_and_lease_support_their_basic_calls(client: Client) -> None:
    async def run() -> None:
        map, members, value = AsyncMap(client, "async"), AsyncSet(client, "async"), AsyncValue(client, "async")
        await map.put("a", 1)
        assert await map.copy() == {"a": 1} and await map.size() == 1
        assert await members.add("a") and await members.has("a")
        await value.set(2)
        assert await anext(map.observe()) == {"a": 1}
        assert await anext(value.observe()) == 2
        barrier, lease = AsyncBarrier(client, "async"), AsyncLease(client, "async", holder="a")
        await barrier.create()
        assert await barrier.wait(0.01) is False
        assert await lease.obtain() and await lease.release()

    asyncio.run(run())
