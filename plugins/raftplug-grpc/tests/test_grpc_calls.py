"""Tests for etcd's gRPC methods, called through grpcio's client."""

import queue
import random
import resource
import socket
import urllib.error
import urllib.request
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import grpc
import pytest
from aetcd import rpc
from etcd_nodes import Stubs, nodes
from etcd_oracle import Etcd, b64
from raftplug_grpc.calls import Calls
from raftplug_kv.errors import InvalidRequest
from raftplug_kv.etcd import Limits
from served import wait_until_ready

from support.ports import free_ports
from support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.server]


def put(etcd, key, value=b""):
    return etcd.Put(rpc.PutRequest(key=key, value=value)).header.revision


def refusal(call, *arguments, **options):
    with pytest.raises(grpc.RpcError) as caught:
        call(*arguments, **options)
    return caught.value.code().value[0], caught.value.details()


@contextmanager
def watching(etcd, metadata=(), **create):
    requests = queue.SimpleQueue()
    stream = etcd.Watch(iter(requests.get, None), metadata=metadata, timeout=100)
    stream.send = lambda **request: requests.put(rpc.WatchRequest(**request))
    try:
        stream.send(create_request=create)
        assert next(stream).created
        yield stream
    finally:
        stream.cancel()
        requests.put(None)


@pytest.mark.slow
def test_a_watch_with_a_flood_of_filters_is_refused(etcd):
    request = rpc.WatchRequest(create_request={"key": b"w", "filters": [0] * 100_000})
    with pytest.raises(grpc.RpcError, match="more than 10,000"):
        next(etcd.Watch(iter([request]), timeout=60))


def test_watches_on_one_stream_have_separate_ids_filters_and_cancellation(etcd):
    with watching(etcd, key=b"w", filters=["NOPUT"], prev_kv=True) as stream:
        for more in ({"watch_id": 1}, {}, {"watch_id": 1}, {"range_end": b"a"}):
            stream.send(create_request={"key": b"w", "filters": ["NODELETE"], **more})
        stream.send(cancel_request={"watch_id": 2})
        seen = [(each.watch_id, each.canceled) for each in map(next, [stream] * 5)]
        assert seen == [(1, False), (2, False), (-1, True), (-1, True), (2, True)]
        revision = put(etcd, b"w", b"1")
        assert next(stream).watch_id == 1
        etcd.DeleteRange(rpc.DeleteRangeRequest(key=b"w"))
        assert next(stream).events[0].prev_kv.value == b"1"
        etcd.Compact(rpc.CompactionRequest(revision=revision + 1))
        stream.send(create_request={"key": b"w", "start_revision": revision})
        assert next(stream).created and next(stream).compact_revision == revision + 1


@pytest.mark.slow
def test_watch_progress_response_follows_exactly_the_events_up_to_its_revision(etcd):
    first = put(etcd, b"other")
    with watching(etcd, key=b"p") as stream:
        stream.send(create_request={"key": b"p"})
        next(stream)
        puts, seen, announced = [], [first, first], 0
        for _ in range(200):
            puts.append(etcd.Put.future(rpc.PutRequest(key=b"p")))
            stream.send(progress_request={})
        while announced < 200 or min(seen) < first + 200:
            response = next(stream)
            if response.watch_id == -1:
                announced += 1
                assert seen == [response.header.revision] * 2
            for event in response.events:
                seen[response.watch_id] += 1
                assert event.kv.mod_revision == seen[response.watch_id]


@pytest.mark.slow
def test_large_puts_ranges_and_watch_events_arrive_whole_despite_a_stalled_watcher(cluster, etcd):
    keys, value = {"key": b"big/", "range_end": b"big0"}, bytes(1536 << 10)
    with watching(Stubs(cluster.address), **keys) as stalled:
        revisions = [put(etcd, b"big/%d" % number, value) for number in range(7)]
        assert refusal(put, etcd, b"big", bytes(1700 << 10)) == (3, "etcdserver: request is too large")
        found = etcd.Range(rpc.RangeRequest(**keys, limit=6))
        assert (found.count, found.more) == (7, True) and [each.value for each in found.kvs] == [value] * 6
        with watching(etcd, **keys, prev_kv=True) as whole, watching(etcd, **keys, prev_kv=True, fragment=True) as cut:
            etcd.DeleteRange(rpc.DeleteRangeRequest(**keys))
            assert len(next(whole).events) == 7
            assert [next(cut).fragment for _ in range(7)] == [True] * 6 + [False]
        assert [next(stalled).events[0].kv.mod_revision for _ in range(7)] == revisions


@pytest.mark.slow
def test_watch_backlog_arrives_in_small_responses_of_whole_revisions(etcd):
    txn = rpc.TxnRequest(success=[{"request_put": {"key": b"t%d" % n, "value": bytes(9_000)}} for n in range(101)])
    revisions = [etcd.Txn(txn).header.revision for _ in range(6)]
    with watching(etcd, key=b"t", range_end=b"u", start_revision=revisions[0]) as stream:
        seen = []
        while len(seen) < 606:
            events = next(stream).events
            assert len(events) in (101, 202)
            seen += [each.kv.mod_revision for each in events]
    assert seen == sorted(revisions * 101)


def test_lease_keep_alive_responses_are_in_request_order(etcd):
    id = etcd.LeaseGrant(rpc.LeaseGrantRequest(TTL=500)).ID
    answers = etcd.LeaseKeepAlive(rpc.LeaseKeepAliveRequest(ID=each) for each in [id, 7] * 150)
    assert [(each.ID, each.TTL) for each in answers] == [(id, 500), (7, 0)] * 150


def test_lease_time_to_live_counts_down_in_an_idle_store(etcd):
    request = rpc.LeaseTimeToLiveRequest(ID=etcd.LeaseGrant(rpc.LeaseGrantRequest(TTL=500)).ID)
    wait_until(lambda: 0 < etcd.LeaseTimeToLive(request).TTL < 500, "a lower TTL")


def test_each_unimplemented_etcd_method_suggests_a_raftplug_command(etcd):
    for service in rpc.rpc_pb2.DESCRIPTOR.services_by_name.values():
        for method in service.methods:
            code, text = refusal(etcd.channel.unary_unary(f"/{service.full_name}/{method.name}"), b"\xff")
            assert (code == 3 and "is not a valid" in text) or (code == 12 and "use `raftplug " in text), method.name


@pytest.mark.slow
def test_corrupted_txn_request_gets_a_response_or_an_etcd_error_code(etcd):
    draw, inner = random.Random(1), [{"request_range": {"key": b"f", "sort_order": 1}}, {"request_put": {"key": b"f"}}]
    valid = rpc.TxnRequest(compare=[{"key": b"f", "target": 3, "value": b"x"}], failure=inner).SerializeToString()
    for _ in range(200):
        data = bytearray(valid)
        data[draw.randrange(len(data))] = draw.randrange(64)
        assert etcd.channel.unary_unary("/etcdserverpb.KV/Txn").future(bytes(data)).code().value[0] in (0, 3, 5, 11)


@pytest.mark.slow
def test_the_quota_raises_an_alarm_and_streams_are_limited():
    with nodes(options="?streams=1", settings="max_state_bytes = 100000") as cluster:
        etcd = Stubs(cluster.address)
        put(etcd, b"a", bytes(95_000))
        assert refusal(put, etcd, b"b", bytes(9_000)) == (8, "etcdserver: mvcc: database space exceeded")
        assert [each.alarm for each in etcd.Alarm(rpc.AlarmRequest()).alarms] == [1]
        with pytest.raises(urllib.error.HTTPError, match="503"):
            urllib.request.urlopen(f"http://{cluster.address}/health", timeout=60)
        urllib.request.urlopen(f"http://{cluster.address}/health?exclude=NOSPACE", timeout=60).close()
        assert 95_000 < etcd.Status(rpc.StatusRequest()).dbSizeInUse < 100_000
        etcd.DeleteRange(rpc.DeleteRangeRequest(key=b"a"))
        assert not etcd.Alarm(rpc.AlarmRequest()).alarms
        with watching(etcd, key=b"a") as stream:
            assert refusal(next, etcd.Watch(iter([]))) == (8, "etcdserver: too many requests")
            cluster.nodes["n1"].process.terminate()
            assert refusal(next, stream)[0] == 14 and cluster.nodes["n1"].process.wait() == 0


@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="needs prlimit")
@pytest.mark.slow
def test_idle_connections_displace_no_watcher_and_shut_out_no_client(cluster, etcd):
    resource.prlimit(cluster.nodes["n1"].process.pid, resource.RLIMIT_NOFILE, (256, 256))
    with watching(etcd, key=b"idle") as stream, ExitStack() as idle:
        for _ in range(300):
            each = idle.enter_context(socket.create_connection(tuple(cluster.address.split(":"))))
            each.sendall(b"PRI")
            each.recv(1)
        assert put(Stubs(cluster.address), b"idle") == next(stream).events[0].kv.mod_revision


@pytest.mark.slow
def test_without_a_quorum_only_watches_that_require_a_leader_end():
    with nodes(2) as cluster:
        etcd, required = Stubs(cluster.address), [("hasleader", "true")]
        urls = sorted(each.clientURLs[0] for each in etcd.MemberList(rpc.MemberListRequest()).members)
        assert urls == sorted(f"http://{each}" for each in cluster.addresses.values())
        with watching(etcd, key=b"a") as patient, watching(etcd, required, key=b"a") as strict:
            cluster.kill("n2")
            assert refusal(next, strict) == (14, "etcdserver: no leader")
            assert etcd.Range(rpc.RangeRequest(key=b"a", serializable=True)).count == 0
            assert etcd.Status(rpc.StatusRequest()).errors == ["etcdserver: no leader"]
            cluster.start("n2")
            cluster.leader()
            assert put(etcd, b"a") == next(patient).events[0].kv.mod_revision


@pytest.mark.slow
def test_txn_over_the_operation_limit_is_rejected_before_reaching_the_backend():
    large = {"success": [{"request_put": {"key": b"k"}}] * 128}
    service = SimpleNamespace(_backend=SimpleNamespace(limits=Limits()), _ask=lambda *_: asked.append(1))
    asked = []
    Calls._txn(service, None, rpc.TxnRequest(**large))
    with pytest.raises(InvalidRequest, match="too many operations"):
        Calls._txn(service, None, rpc.TxnRequest(failure=[{"request_txn": large}]))
    assert asked == [1]


@pytest.mark.slow
def test_serializable_range_over_grpc_sees_a_put_that_the_same_follower_acknowledged_over_http():
    gateways = [f"http://127.0.0.1:{port}" for port in free_ports(3)]
    with nodes(3, gateways=gateways) as cluster:
        leader = cluster.leader()
        id, url = next(each for each in zip(cluster.addresses, gateways, strict=True) if each[0] != leader)
        wait_until_ready(url)
        writer, reader = Etcd(url), Stubs(cluster.addresses[id])
        for number in range(50):
            value = b"%d" % number
            assert "header" in writer.ask("put", {"key": b64(b"k"), "value": b64(value)})
            assert [kv.value for kv in reader.Range(rpc.RangeRequest(key=b"k", serializable=True)).kvs] == [value]
