"""Tests for how long the records of `DistributedDict` prefixes last, and for closing watches."""

import asyncio
import inspect

import pytest
from raftplug_kv import KV, AsyncKV, DistributedDict, Machine
from raftplug_kv.catalog import Catalog

from raftplug import ApplyContext, Settings, was_executed
from raftplug.errors import QuotaExceeded
from raftplug.testing import VirtualCluster

QUERY = {"op": "watch", "key": b"quiet"}


@pytest.fixture
def virtual():
    settings = Settings(max_transition_bytes=64 << 10, max_state_bytes=1 << 20)
    with VirtualCluster(Machine, settings=settings) as cluster:
        KV(cluster.client).revision()
        yield cluster


@pytest.mark.parametrize(("version", "kept"), [(3, 76), (4, 1_100)])
def test_empty_dicts_are_evicted_from_the_catalog_at_machine_version_3_but_kept_at_version_4(version, kept):
    machine = Machine()
    at = ApplyContext()
    at.version = version
    machine.upgraded(at)
    for number in range(1_100):
        machine.apply_at({"op": "dict", "prefix": b"%d/" % number}, at)
    assert len(machine.query({"op": "dicts"})["items"]) == kept


@pytest.mark.parametrize("version", [3, 4])
def test_batch_skips_a_request_with_an_oversized_response_at_machine_version_4_but_not_3(version):
    machine = Machine()
    at = ApplyContext()
    at.version = version
    machine.upgraded(at)
    for number in range(9):
        machine.apply_at({"op": "put", "key": b"%d" % number, "value": bytes(1_000_000)}, at)
    small = {"op": "delete_range", "key": b"0", "prev_kv": True}
    large = {**small, "key": b"1", "range_end": b"9"}
    first, second = machine.apply_at({"op": "several", "requests": [small, large]}, at)
    assert first["deleted"] == 1 and (second is None) is (version == 4)
    assert (second or machine.apply_at(large, at))["deleted"] == 8


@pytest.mark.slow
def test_dropped_dict_reappears_in_the_catalog_when_it_is_used_again(virtual):
    kv = KV(virtual.client)
    flags = DistributedDict(virtual.client, "flags/")
    flags["beta"] = True
    flags.drop()
    assert not kv.prefix(b"") and not list(Catalog(kv).dicts())
    for _ in range(2):
        assert flags.get("beta") is None and list(Catalog(kv).dicts()) == [b"flags/"]
        kv.change({"op": "dict", "prefix": b"flags/", "remove": True})
        virtual.sleep(61)


@pytest.mark.slow_cases
@pytest.mark.parametrize("make", [AsyncKV.watch, AsyncKV.watch_revisions])
def test_inspect_recognizes_an_async_kv_watch_as_an_async_generator(virtual, make):
    watch = make(AsyncKV(virtual.client), b"quiet")
    assert inspect.isasyncgen(watch) and not watch.ag_running


@pytest.mark.slow
def test_dict_update_over_the_quota_reports_whether_it_stored_some_items(virtual):
    items = DistributedDict(virtual.client, "items/")
    for prefix, answer in (("first", None), ("second", False)):
        before = len(items)
        with pytest.raises(QuotaExceeded) as caught:
            items.update({f"{prefix}{number}": bytes(40_000) for number in range(40)})
        assert was_executed(caught.value) is answer
        assert (len(items) > before) is (answer is None)


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda client: KV(client).watch(b"quiet"),
        lambda client: KV(client).watch_revisions(b"quiet"),
        lambda client: DistributedDict(client, "quiet/").watch(),
        lambda client: client.watch(QUERY, [2]),
    ],
)
def test_closing_a_watch_ends_its_thread_and_its_query(virtual, make):
    watch = make(virtual.client)
    seen = virtual.spawn(list, watch)
    virtual.sleep(1)
    assert not seen.done()
    watch.close()
    assert seen.result(0.1) == [] == list(watch)
    virtual.sleep(5)
    assert virtual.client._loop.waiting == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda client: AsyncKV(client).watch(b"quiet"),
        lambda client: AsyncKV(client).watch_revisions(b"quiet"),
        lambda client: client.watch(QUERY, [2]),
    ],
)
@pytest.mark.parametrize("by_thread", [False, True])
def test_closing_a_watch_ends_the_task_that_waits_for_it(virtual, make, by_thread):
    async def run():
        watch = make(virtual.client)
        seen = asyncio.ensure_future(anext(watch, "ended"))
        await virtual.client.sleep_async(1)
        assert not seen.done()
        if by_thread:
            virtual.spawn(watch.close)
        else:
            await watch.aclose()
        assert await seen == "ended"

    virtual.run(run())


def test_full_catalog_evicts_only_dicts_that_are_empty_and_were_registered_automatically():
    machine, restarted, at = Machine(), Machine(), ApplyContext()
    at.version, at.max_state_bytes = 5, 64 << 10
    machine.upgraded(at)
    for op, prefix in [("dict", b"a/"), ("use_dict", b"a/"), ("use_dict", b"b/"), ("dict", b"b/"), ("use_dict", b"c/")]:
        machine.apply_at({"op": op, "prefix": prefix}, at)
    machine.apply_at({"op": "put", "key": b"c/key", "value": b""}, at)
    for number in range(1_000):
        if number % 400 == 0:
            restarted.load_snapshot(1, 1, iter(machine.stream_snapshot(1, 1)))
        for each in (machine, restarted):
            each.apply_at({"op": "use_dict", "prefix": b"visitor/%d/" % number}, at)
    assert machine.query({"op": "dicts"})["items"][:3] == [b"a/", b"b/", b"c/"]
    assert machine.size() < 5_000 and machine.digest() == restarted.digest()


@pytest.mark.slow
def test_catalog_stays_small_when_many_dicts_are_only_read_or_emptied(virtual):
    for number in range(140):
        visitor = DistributedDict(virtual.client, f"{number:01000}/")
        if number % 2:
            visitor["user"] = "ann"
        visitor.pop("user", None)
    assert len(list(Catalog(KV(virtual.client)).dicts())) < 65


def test_reading_a_dict_adds_it_to_the_catalog(virtual):
    DistributedDict(virtual.client, "flags/").get("beta")
    assert list(Catalog(KV(virtual.client)).dicts()) == [b"flags/"]
