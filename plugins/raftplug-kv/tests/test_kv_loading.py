"""Tests that `Store` loads a snapshot in whole blocks, whatever the order and the history of its keys."""

import random

import pytest
from raftplug_kv import KV
from raftplug_kv.machine.store import _LOADED_KEYS, Store, _raw_parts

from raftplug.testing import VirtualCluster


def parts_of(keys, versions):
    """Yield snapshot parts in which each key is written `versions` times, and every third key is then deleted."""
    last = versions + 2
    deleted = sorted(keys)[::3]
    yield [last, 0, 2, versions + 1]
    yield from [sorted(keys)] * versions
    yield deleted
    for key in keys:
        history = [[key * number, 2, 1 + number, number, 0] for number in range(1, versions + 1)]
        yield [key, *history, *([[b"", 0, last, 0, 0]] if key in deleted else [])]


@pytest.mark.parametrize(("count", "versions"), [(1, 1), (340, 1), (341, 2), (1_100, 3), (3, 400)])
def test_store_loads_all_keys_of_an_unsorted_snapshot_from_release_0_1_1(count, versions):
    keys = [b"%04d" % number for number in range(count)]
    store, again = Store(), Store()
    store.restore(parts_of(random.Random(1).sample(keys, count), versions), [])
    again.restore(store.raw_snapshot(), [], is_raw=True)
    for each in (store, again):
        assert list(each.snapshot()) == list(parts_of(keys, versions))
        assert [key in each._blocks.find(key).live for key in keys] == [number % 3 > 0 for number in range(count)]
    assert (store.sum, store.size, store.history) == (again.sum, again.size, again.history)


def test_after_a_restart_an_old_lease_does_not_delete_a_key_that_was_put_again():
    with VirtualCluster("kv") as cluster:
        kv = KV(cluster.client)
        lease = kv.grant(600)
        kv.put(b"a", b"leased", lease)
        for id in [*cluster.nodes]:
            cluster.nodes.pop(id).stop()  # Stopping saves a snapshot.
            cluster.restart(id)
        kv.delete(b"a", b"b")
        kv.put(b"a", b"kept")
        kv.revoke(lease)
        assert kv.get(b"a") == b"kept"


@pytest.mark.parametrize(("count", "versions"), [(2_000, 1), (200, 30), (1, 300)])
def test_store_is_loaded_and_saved_in_chunks_of_bounded_size(monkeypatch, count, versions):
    monkeypatch.setattr("raftplug_kv.machine.store._RAW_BYTES", 1_000)
    store = Store()
    store.restore(parts_of([b"%04d" % number for number in range(count)], versions), [])
    blocks = store._blocks.between(b"", None)
    assert len(blocks) == -(-count // _LOADED_KEYS)
    assert max(map(len, _raw_parts([*blocks]))) < 2_500
