"""Tests that a signal handler's exception ends one kv call, reaches its caller, and does not harm later calls."""

from contextlib import suppress
from types import SimpleNamespace

import pytest
from raftplug_kv import KV, DistributedDict, Machine
from raftplug_kv.client import compare, put

from raftplug.errors import InvalidArgument
from raftplug.testing import VirtualCluster
from support.interruptions import KINDS, Alarm, attempts, blocking_methods

AT_ONCE_S = 0.005  # In virtual time, where only thread switches take any time.


def compact(kv):
    with suppress(InvalidArgument):  # It is compacted already.
        kv.compact(1)


OF_KV = {
    "get": lambda it: it.kv.get(b"a"),
    "range": lambda it: it.kv.range(b"a", b"b"),
    "prefix": lambda it: it.kv.prefix(b"a"),
    "count": lambda it: it.kv.count(b"a", b"b"),
    "scan": lambda it: list(it.kv.scan(b"a")),
    "put": lambda it: it.kv.put(b"a", b"1"),
    "delete": lambda it: it.kv.delete(b"b"),
    "txn": lambda it: it.kv.txn([compare(b"a", "VERSION", "GREATER", 0)], [put(b"a", b"1")]),
    "compact": lambda it: compact(it.kv),
    "revision": lambda it: it.kv.revision(),
    "renew": lambda it: it.kv.renew(it.lease),
    "revoke": lambda it: it.kv.revoke(it.kv.grant(100, renew=False)),
    "leases": lambda it: it.kv.leases(),
    "ask": lambda it: it.kv.ask({"op": "status"}),
    "change": lambda it: it.kv.change(put(b"a", b"1")),
    "mirror": lambda it: it.kv.mirror(b"a").close(),
    "watch": lambda it: it.kv.watch(b"a"),
    "watch_revisions": lambda it: it.kv.watch_revisions(b"a"),
}
OF_DICT = {
    "get": lambda it: it.dict.get("a"),
    "keys": lambda it: list(it.dict.keys()),
    "items": lambda it: list(it.dict.items()),
    "values": lambda it: list(it.dict.values()),
    "copy": lambda it: it.dict.copy(),
    "clear": lambda it: it.dict.clear(),
    "drop": lambda it: it.dict.drop(),
    "setdefault": lambda it: it.dict.setdefault("a", 1),
    "pop": lambda it: it.dict.pop("a", None),
    "popitem": lambda it: (it.dict.__setitem__("b", 1), it.dict.popitem()),
    "update": lambda it: it.dict.update(a=[1], b=2),
    "update_with": lambda it: it.dict.update_with("a", abs, 0),
    "watch": lambda it: it.dict.watch(),
    "mirror": lambda it: it.dict.mirror().close(),
}


@pytest.fixture(params=[pytest.param([Alarm], id="alarm"), pytest.param(KINDS, id="others", marks=pytest.mark.slow)])
def kinds(request):
    return request.param


@pytest.fixture
def it():
    with VirtualCluster(Machine) as cluster:
        kv, mapping = KV(cluster.client), DistributedDict(cluster.client, prefix="d/")
        kv.put(b"a", b"1")
        mapping["a"] = 1
        yield SimpleNamespace(cluster=cluster, kv=kv, dict=mapping, lease=kv.grant(100))


def test_interruption_tests_cover_every_blocking_kv_and_dict_method():
    assert blocking_methods(KV) == {*OF_KV, "grant"}
    assert blocking_methods(DistributedDict) == OF_DICT.keys()


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "call",
    [*OF_KV.values(), *OF_DICT.values()],
    ids=[*OF_KV, *(f"dict {name}" for name in OF_DICT)],
)
def test_interrupted_kv_call_does_not_delay_the_next_call(it, call, kinds):
    call(it)
    for attempt in attempts(kinds):
        with attempt:
            call(it)
        began = it.cluster.now()
        assert it.kv.get(b"a") == b"1"
        assert it.cluster.now() - began < AT_ONCE_S, attempt
    call(it)


@pytest.mark.slow
def test_interrupted_put_waiting_for_a_batch_does_not_overwrite_a_later_put(it, kinds):
    for attempt in attempts(kinds):
        it.kv._changes(put(b"b", b"in flight"))
        with attempt:
            it.kv.put(b"a", b"interrupted")
        began = it.cluster.now()
        it.kv.put(b"a", b"later")
        assert it.cluster.now() - began < AT_ONCE_S and it.kv.get(b"a") == b"later", attempt


@pytest.mark.slow
def test_lease_from_an_interrupted_grant_expires(it, kinds):
    kept = [it.lease]
    for attempt in attempts(kinds):
        with attempt:
            kept.append(it.kv.grant(2))
    it.cluster.sleep(5)
    assert {each.id for each in it.kv.leases()} == {each.id for each in kept}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("watch", "values"),
    [
        (lambda it: it.kv.watch(b"d/", b"d0", timeout=1), lambda event: [*event.kv.value]),
        (lambda it: it.kv.watch_revisions(b"d/", b"d0", timeout=1), lambda it: [each.kv.value[0] for each in it[1]]),
        (lambda it: it.dict.watch(timeout=1), lambda item: [item[1]]),
    ],
    ids=["events", "revisions", "dict"],
)
def test_interrupted_watch_continues_without_a_gap(it, watch, values, kinds):
    for attempt in attempts(kinds):
        changes, seen = watch(it), []
        it.dict.update(a=1, b=2)
        it.dict["a"] = 3
        with attempt:
            seen.append(next(changes))
        while sum(len(values(each)) for each in seen) < 3:
            seen.append(next(changes))
        assert [value for each in seen for value in values(each)] == [1, 2, 3], attempt
