"""Tests for the code that etcd's HTTP and gRPC services share: cancelled lock calls, and rejected requests."""

import asyncio

import pytest
from raftplug_kv import AsyncKV
from raftplug_kv.errors import InvalidRequest
from raftplug_kv.etcd import Backend, Budget, Elections, Responses, read, status_of
from raftplug_kv.machine.machine import Machine

from raftplug.errors import TooLarge
from raftplug.testing import VirtualCluster

A, B = 1, 2
UNAVAILABLE = 14  # The gRPC code after which a write may have been applied.


class Services:
    def __init__(self, cluster):
        self.cluster, self.kv = cluster, AsyncKV(cluster.client, 60)
        form = Responses(lambda value: value)
        self.backends = {id: Backend(node, "default", form, Budget(print)) for id, node in cluster.nodes.items()}
        self.elections = {id: Elections(each) for id, each in self.backends.items()}

    async def lock(self, lease, at="n1"):
        call = asyncio.create_task(self.elections[at].lock({"name": b"l", "lease": lease}))
        await asyncio.sleep(1)
        return call

    async def keys(self):
        await asyncio.sleep(5)
        return [each.key for each in await self.kv.prefix(b"l/")]


def play(scenario):
    async def main():
        services = Services(cluster)
        for id in (A, B):
            await services.backends["n1"].ask({"op": "lease_grant", "id": id, "ttl": 600})
        await scenario(services)
        assert not any(each._waiting for each in services.elections.values())

    with VirtualCluster(Machine) as cluster:
        cluster.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("second", ["n1", "n2"])
@pytest.mark.parametrize("order", [1, -1])
def test_overlapping_lock_calls_of_one_lease_leave_no_key_if_all_are_cancelled(second, order):
    async def scenario(services):
        await services.lock(A)
        for call in [await services.lock(B), await services.lock(B, second)][::order]:
            call.cancel()
            await asyncio.sleep(1)
        assert await services.keys() == [b"l/1"]

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("second", ["n1", "n2"])
@pytest.mark.parametrize("is_late", [False, True])
def test_cancelled_lock_call_keeps_a_lock_granted_to_another_call_of_the_same_lease(second, is_late, monkeypatch):
    async def scenario(services):
        await services.lock(A)
        winner = await services.lock(B)
        if is_late:
            await services.kv.delete(b"l/1")
            await winner
            monkeypatch.setattr(services.backends[second], "response", lambda *_, **__: asyncio.Future())
        monkeypatch.setattr(services.elections[second], "_turn", lambda *_: asyncio.Future())
        loser = await services.lock(B, second)
        await services.kv.delete(b"l/1")
        assert (await winner)["key"] == b"l/2"
        assert loser.cancel()
        assert await services.keys() == [b"l/2"]

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("step", ["write", "wait"])
def test_lock_call_cancelled_during_an_outage_removes_its_key_afterwards(step, monkeypatch):
    async def scenario(services):
        cluster = services.cluster
        leader = await asyncio.to_thread(cluster.leader)
        others = [id for id in cluster.nodes if id != leader]
        await services.lock(A, leader)
        call = await services.lock(B, leader) if step == "wait" else None
        for id in others:
            await asyncio.to_thread(cluster.kill, id)
        monkeypatch.setattr(services.backends[leader], "ask", lambda _: asyncio.sleep(0))  # As if already read.
        assert (call or await services.lock(B, leader)).cancel()
        await asyncio.sleep(40)
        await asyncio.to_thread(cluster.restart, others[0])
        assert await services.keys() == [b"l/1"]

    play(scenario)


PUT = {"op": "put", "key": b"k"}


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "request_",
    [{"op": "put", "key": b""}, {"op": "delete_range"}, *({"op": "txn", "success": [PUT] * n} for n in (2, 129))],
)
def test_request_that_can_never_succeed_is_rejected_before_it_reaches_the_log(request_, monkeypatch):
    async def scenario(services):
        monkeypatch.setattr(Machine, "apply_at", lambda *_: None)
        with pytest.raises(InvalidRequest, match="etcdserver: "):
            await services.backends["n1"].ask(request_)

    play(scenario)


def test_txn_operation_limit_is_checked_before_the_operations_are_parsed():
    with pytest.raises(InvalidRequest, match="too many operations"):
        read("txn", {"success": [{"requestTxn": {"compare": ["invalid"] * 128}}]}, txn_ops=128)


def test_applied_txn_with_a_too_large_response_gets_status_unavailable():
    async def scenario(services):
        requests = [{**PUT, "value": bytes(1 << 20)}, *[{"op": "range", "key": b"k"}] * 10]
        with pytest.raises(TooLarge) as raised:
            await services.backends["n1"].ask({"op": "txn", "success": requests})
        assert await services.kv.get(b"k") is not None
        assert status_of(raised.value)[1] == UNAVAILABLE

    play(scenario)


async def follower_of(services):
    leader = await asyncio.to_thread(services.cluster.leader)
    return next(id for id in services.backends if id != leader)


async def serializable(backend, **fields):
    """Return the keys that a serializable range finds, and the virtual seconds that it took."""
    began = asyncio.get_running_loop().time()
    found = await backend.ask({"op": "range", "key": b"a", "range_end": b"z", **fields}, is_stale=True)
    return [kv[0] for kv in found["kvs"]], asyncio.get_running_loop().time() - began


@pytest.mark.parametrize("is_other_service", [False, True])
def test_serializable_range_on_a_follower_sees_each_write_that_the_node_has_acknowledged(is_other_service):
    async def scenario(services):
        at = await follower_of(services)
        reader = writer = services.backends[at]
        if is_other_service:  # As with HTTP and gRPC on one node.
            reader = Backend(services.cluster.nodes[at], "default", writer.form, Budget(print))
        for request, keys in [
            (PUT, [b"k"]),
            ({"op": "delete_range", "key": b"k", "prev_kv": True}, []),  # This one is not batched.
            ({"op": "txn", "success": [{**PUT, "lease": A}]}, [b"k"]),
            ({"op": "lease_revoke", "id": A}, []),
        ]:
            revision = (await writer.ask(request))["revision"]
            assert (await serializable(reader, revision=revision))[0] == keys, request
        await services.elections[at].lock({"name": b"l", "lease": B})
        assert (await serializable(reader))[0] == [b"l/2"]

    play(scenario)


@pytest.mark.parametrize("has_applied", [False, True])
def test_serializable_range_on_a_cut_off_follower_waits_once_for_a_second_if_it_lacks_its_write(has_applied):
    async def scenario(services):
        at = await follower_of(services)
        backend = services.backends[at]
        await backend.ask(PUT)
        if has_applied:
            await asyncio.sleep(1)
        services.cluster._killed.add(at)  # Drops its messages.
        first, second = await serializable(backend), await serializable(backend)
        assert first == ([b"k"] * has_applied, pytest.approx(0 if has_applied else 1, abs=0.1))
        assert second == (first[0], pytest.approx(0, abs=0.1))

    play(scenario)
