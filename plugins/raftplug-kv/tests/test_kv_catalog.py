"""Tests for the catalog of `DistributedDict` prefixes: its size budget, and how entered text is stored and shown."""

import pytest
from raftplug_kv import KV, DistributedDict
from raftplug_kv.catalog import Catalog
from raftplug_kv.client import put
from raftplug_kv.machine.formats import Formats
from raftplug_kv.machine.quota import KEY_BYTES
from raftplug_kv.machine.store import Store

from raftplug import Settings
from raftplug.errors import QuotaExceeded
from raftplug.testing import VirtualCluster


@pytest.mark.parametrize(("quota", "kept"), [(16 * 2 * (1 + KEY_BYTES), b"ade"), (0, b"abcde")])
def test_make_room_unregisters_only_automatically_registered_dicts_and_only_when_over_budget(quota, kept):
    formats = Formats()
    for prefix in b"a b c d e".split():
        formats.add(prefix, is_implicit=True)
    formats.make_explicit(b"a")
    formats.make_room(Store(), quota)
    assert b"".join(formats.prefixes) == kept


def test_full_store_refuses_to_register_a_new_dict_but_accepts_an_already_registered_one():
    with VirtualCluster("kv", Settings(max_state_bytes=1 << 20)) as cluster:
        kv = KV(cluster.client)
        kv.put(b"large", bytes((1 << 20) - 1_800))
        for _ in range(2):
            Catalog(kv).record(b"a" * 1_000)
        with pytest.raises(QuotaExceeded):
            Catalog(kv).record(b"b" * 1_000)


def test_text_values_are_displayed_with_quotes_only_under_the_prefix_of_a_distributed_dict():
    with VirtualCluster("kv") as cluster:
        kv, warned = KV(cluster.client), []
        catalog, puts = Catalog(kv), [put(b"d/early", b"False"), put(b"plain", b"green"), put(b"raw", b"\xff")]
        assert Catalog(kv, True).encode(puts) == []
        assert catalog.encode(puts, warned.append) == catalog.encode(puts) == [b"d/early", b"plain"]
        assert warned == [b"d/early"]
        catalog.txn({"op": "txn", "success": puts}, [b"d/early", b"plain"])
        with DistributedDict(cluster.client, "d/").mirror(defaults={"late": "none"}) as mirror:
            assert (mirror["late"], catalog.owned(kv.prefix(b""))) == ("none", {b"d/early"})
        DistributedDict(cluster.client, "d/")["late"] = "red"
        for quoted, shown in (False, b"False red green \xff"), (True, b'"False" "red" green \xff'):
            assert [each.value for each in catalog.shown(kv.prefix(b""), quoted)] == shown.split()
