"""Tests for what etcd's tools need besides keys: ids, members, probes, locks, backups, and configurable limits."""

import json
import queue
import random
import shutil
import signal
import socket
import subprocess
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import grpc
import pytest
from aetcd import rpc
from etcd_nodes import TOKEN, Stubs, credentials, etcdctl, nodes
from raftplug_grpc.messages import TYPES
from raftplug_kv.etcd.addresses import client_urls
from test_grpc_calls import put, refusal, watching

from raftplug.kit.listener import Listener
from support.processes import invoke, succeeded
from support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.server]
MOST, LEAST = (1 << 63) - 1, -(1 << 63)


def call(etcd, path, request, response, streams=False, **fields):
    make = etcd.channel.unary_stream if streams else etcd.channel.unary_unary
    method = make(path, lambda message: message.SerializeToString(), TYPES[f"{response}Response"].FromString)
    return method(TYPES[f"{request}Request"](**fields), timeout=60)


def test_http_and_grpc_health_probes_are_served_on_the_etcd_port(cluster, etcd):
    def get(path):
        with urllib.request.urlopen(f"http://{cluster.address}{path}", timeout=60) as response:
            return response.read()

    assert json.loads(get("/version"))["etcdserver"] == etcd.Status(rpc.StatusRequest()).version
    assert (json.loads(get("/health"))["health"], get("/livez"), get("/readyz")) == ("true", b"ok\n", b"ok\n")
    assert call(etcd, "/grpc.health.v1.Health/Check", "HealthCheck", "HealthCheck").status == 1
    assert refusal(call, etcd, "/grpc.health.v1.Health/Check", "HealthCheck", "HealthCheck", service="x")[0] == 5


@pytest.mark.skipif(not shutil.which("nghttp"), reason="nghttp is not installed")
def test_nghttp_client_works_with_padding_continuation_and_tiny_windows(cluster, etcd, tmp_path):
    put(etcd, b"nghttp", bytes(100_000))
    request = rpc.RangeRequest(key=b"nghttp").SerializeToString()
    (tmp_path / "body").write_bytes(b"\0" + len(request).to_bytes(4) + request)
    words = "nghttp --padding=200 --continuation --window-bits=10 --connection-window-bits=12 --header-table-size=0"

    def run(path, *more):
        return subprocess.check_output([*words.split(), *more, f"http://{cluster.address}{path}"], timeout=60)

    answer = run("/etcdserverpb.KV/Range", "-H", "content-type: application/grpc", "-d", tmp_path / "body")
    assert rpc.RangeResponse.FromString(answer[5:]).kvs[0].value == bytes(100_000)
    assert run("/livez", "-m3") == b"ok\n" * 3


def test_etcd_lock_and_election_services_work_over_grpc(etcd):
    one, two = (etcd.LeaseGrant(rpc.LeaseGrantRequest(TTL=600)).ID for _ in range(2))
    held = call(etcd, "/v3lockpb.Lock/Lock", "Lock", "Lock", name=b"l", lease=one)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(call, etcd, "/v3lockpb.Lock/Lock", "Lock", "Lock", name=b"l", lease=two)
        wait_until(lambda: etcd.Range(rpc.RangeRequest(key=b"l/", range_end=b"l0")).count == 2, "the second key")
        assert not waiting.done()
        call(etcd, "/v3lockpb.Lock/Unlock", "Unlock", "Header", key=held.key)
        assert waiting.result().key == b"l/%x" % two
    path = "/v3electionpb.Election/"
    leader = call(etcd, path + "Campaign", "Campaign", "Campaign", name=b"e", lease=one, value=b"1").leader
    seen = call(etcd, path + "Observe", "Leader", "Leader", True, name=b"e")
    assert next(seen).kv.value == b"1"
    call(etcd, path + "Proclaim", "Proclaim", "Header", leader=leader, value=b"2")
    assert next(seen).kv.value == call(etcd, path + "Leader", "Leader", "Leader", name=b"e").kv.value == b"2"
    call(etcd, path + "Resign", "Resign", "Header", leader=leader)
    assert refusal(call, etcd, path + "Leader", "Leader", "Leader", name=b"e") == (2, "election: no leader")
    seen.cancel()


def test_extreme_int64_lease_ids_watch_ids_limits_and_revisions_are_accepted(etcd):
    ids = [etcd.LeaseGrant(rpc.LeaseGrantRequest(ID=id, TTL=9_000_000_000)).ID for id in (MOST, LEAST, -1)]
    assert [each.TTL for each in etcd.LeaseKeepAlive(rpc.LeaseKeepAliveRequest(ID=id) for id in ids)] == [9 * 10**9] * 3
    assert etcd.LeaseTimeToLive(rpc.LeaseTimeToLiveRequest(ID=LEAST)).TTL > 8 * 10**9
    assert etcd.LeaseGrant(rpc.LeaseGrantRequest(TTL=LEAST)).TTL == 2
    with watching(etcd, key=b"x", start_revision=MOST, watch_id=MOST), watching(etcd, key=b"x", watch_id=LEAST) as now:
        etcd.Put(rpc.PutRequest(key=b"x", lease=LEAST), timeout=99_999_999)
        assert next(now).watch_id == LEAST
    bounds = {"min_mod_revision": LEAST, "max_mod_revision": MOST, "max_create_revision": MOST}
    for limit in (MOST, LEAST):
        for more in ({}, bounds, {"sort_target": "MOD", "sort_order": "ASCEND"}):
            assert (
                etcd.Range(rpc.RangeRequest(key=b"x", range_end=b"y", limit=limit, revision=LEAST, **more)).count == 1
            )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_each_watcher_gets_its_events_once_and_in_order_whether_it_keeps_up_or_not(cluster, etcd, seed):
    draw, prefix, log = random.Random(seed), b"fan%d/" % seed, []
    first, streams, watches = put(etcd, b"other") + 1, [], {}
    for _ in range(3):
        requests = queue.SimpleQueue()
        streams.append((requests, Stubs(cluster.address).Watch(iter(requests.get, None), timeout=100)))
    for id in range(1, 60):
        key = prefix + draw.choice((b"", b"a", b"ab", b"b"))
        end = draw.choice((b"", b"\0", key[:-1] + bytes([key[-1] + 1]), prefix + b"c"))
        start, filters = draw.randint(first, first + len(log) + 2), draw.choice(([], [], ["NOPUT"]))
        options = {"key": key, "range_end": end, "start_revision": start, "filters": filters, "fragment": id % 2}
        watches[id] = options
        streams[id % 3][0].put(rpc.WatchRequest(create_request={"watch_id": id, **options}))
        key = prefix + draw.choice((b"a", b"ab", b"b"))
        if draw.random() < 0.8:
            log.append((put(etcd, key, bytes(draw.choice((1, 1, 1, 300_000)))), key, 0))
        elif (deleted := etcd.DeleteRange(rpc.DeleteRangeRequest(key=key))).deleted:
            log.append((deleted.header.revision, key, 1))
    last = [put(etcd, b"a") for _ in range(3)][-1]
    seen = {id: [] for id in watches}
    for requests, stream in streams:
        requests.put(rpc.WatchRequest(progress_request={}))
        while (response := next(stream)).watch_id != -1:
            seen[response.watch_id] += [(each.kv.mod_revision, each.kv.key, each.type) for each in response.events]
        assert response.header.revision >= last
        stream.cancel()
        requests.put(None)
    for id, each in watches.items():
        end = {b"": each["key"] + b"\0", b"\0": b"\xff"}.get(each["range_end"], each["range_end"])
        wanted = [event for event in log if event[0] >= each["start_revision"] and each["key"] <= event[1] < end]
        assert seen[id] == [event for event in wanted if event[2] or not each["filters"]], each


def test_client_urls_picks_each_members_address_for_the_same_service():
    addresses = {
        "n1": ["http://a:1", "etcd://a:2379", "etcd://0.0.0.0:2380"],
        "n2": ["etcd://b:2380", "etcd://b:2379"],
        "n3": ["etcd://c:5", "etcd://c:6"],
        "n4": ["etcd://d:2379"],
    }
    listener = Listener("etcd://0.0.0.0:2380?insecure=yes")
    found = client_urls(addresses, "n1", listener, ("etcd",), ("10.0.0.1", 2380))
    assert found == {"n1": "http://10.0.0.1:2380", "n2": "http://b:2380", "n3": "http://c:6"}


@pytest.mark.slow
def test_cluster_and_member_ids_are_unique_and_member_list_survives_a_restart(etcd):
    def members(stubs):
        answer = stubs.MemberList(rpc.MemberListRequest(), wait_for_ready=True, timeout=60)
        return answer.header.cluster_id, [(each.ID, *each.clientURLs) for each in answer.members]

    with nodes(3) as other:
        wait_until(lambda: other.client.status()["machine_version"] == 5, "the group's version")
        stubs = Stubs(other.address)
        wait_until(lambda: all(len(each) == 2 for each in members(stubs)[1]), "the addresses")
        before = members(stubs)
        assert before[0] != members(etcd)[0] and before[1][0][0] != members(etcd)[1][0][0]
        other.kill("n3")
        other.kill("n1")
        other.start("n1")
        Stubs(other.address).Put(rpc.PutRequest(key=b"a"), wait_for_ready=True, timeout=60)
        assert members(Stubs(other.address)) == before


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("etcdctl"), reason="etcd is not installed")
@pytest.mark.every_commit
def test_etcdctl_snapshot_save_writes_a_restorable_backup_and_defrag_succeeds(cluster, etcd, tmp_path):
    put(etcd, b"saved", bytes(700_000))
    assert "Snapshot saved" in etcdctl(cluster.address, f"snapshot save {tmp_path}/file")
    assert (tmp_path / "file").stat().st_size % 512 == 32
    succeeded(
        invoke("restore", str(tmp_path / "file"), "--data-dir", str(tmp_path / "n1"), "--id", "n1", "--peers", "n1")
    )
    assert "Finished defragmenting" in etcdctl(cluster.address, "defrag")


@pytest.mark.slow
def test_a_streamed_snapshot_is_not_recorded_as_a_backup():
    with nodes(settings="max_backup_age_ms = 3600000") as cluster:
        assert list(Stubs(cluster.address).Snapshot(rpc.SnapshotRequest(), timeout=60))
        assert not cluster.client.status(60).get("backup_ms")
        assert cluster.client.record_backup(60)


@pytest.mark.slow
def test_configured_txn_size_and_watch_limits_apply_and_a_rejection_is_logged():
    options, settings = "?txn_ops=1000&watches=1&progress_interval=100ms", "max_transition_bytes = 8000000"
    with nodes(options=options, settings=settings) as cluster:
        etcd, value = Stubs(cluster.address), bytes(7 << 20)
        puts = [{"request_put": {"key": b"%d" % number}} for number in range(1001)]
        assert etcd.Txn(rpc.TxnRequest(success=puts[:1000])).succeeded
        assert "too many operations" in refusal(etcd.Txn, rpc.TxnRequest(success=puts))[1]
        with watching(etcd, key=b"big", progress_notify=True, prev_kv=True) as stream:
            assert not next(stream).events
            for _ in range(2):
                put(etcd, b"big", value)
                assert next(each for each in stream if each.events).events[0].kv.value == value
            assert etcd.Range(rpc.RangeRequest(key=b"big")).kvs[0].value == value
            stream.send(create_request={"key": b"a"})
            assert next(each for each in stream if each.created).canceled
        wait_until(lambda: "watches=" in cluster.log(), "the thread that writes the log has the refusal")
        assert "watches=" in str(cluster.client.status()["nodes"][0]["problems"])


@pytest.mark.slow
def test_revoked_token_loses_its_streams_and_token_and_tls_errors_are_logged():
    with credentials() as (pem, tokens):
        tokens.write_text(f"{TOKEN} admin\n{'k' * 16} admin")
        with nodes(options=f"?certificate={pem}&tokens={tokens}") as cluster:
            node, revoked, kept = (
                cluster.nodes["n1"],
                *(Stubs(cluster.address, pem, each) for each in (TOKEN, "k" * 16)),
            )
            with watching(revoked, key=b"a") as ends, watching(kept, key=b"a") as goes_on:
                tokens.write_text(f"{'k' * 16} admin")
                node.process.send_signal(signal.SIGHUP)
                assert refusal(next, ends)[0] == 14
                # A new channel: grpcio may still pick the dropped connection for the next call of the old one.
                assert refusal(put, Stubs(cluster.address, pem, TOKEN), b"a")[0] == 16
                put(kept, b"a")
                assert next(goes_on).events
            assert refusal(put, Stubs(cluster.address), b"a")[0] == 14
            node.wait_for_line("a client does not use TLS")
            assert "a client has an unknown token" in cluster.log()


def test_tls_on_a_plain_port_is_logged(cluster):
    host, port = cluster.address.split(":")
    with socket.create_connection((host, int(port))) as connection:
        connection.sendall(b"\x16\x03\x01")
        assert "certificate=FILE" in cluster.nodes["n1"].wait_for_line("a client uses TLS")


@pytest.mark.slow
def test_node_shutting_down_answers_every_put_that_it_applies():
    with nodes(3) as cluster, ThreadPoolExecutor(16) as pool:
        etcd, answered = Stubs(cluster.address), []

        def write():
            with suppress(grpc.RpcError):
                while True:
                    answered.append(put(etcd, b"a"))

        writers = [pool.submit(write) for _ in range(16)]
        wait_until(lambda: len(answered) > 200, "puts are answered")
        assert cluster.nodes["n1"].end(signal.SIGTERM) == 0
        for each in writers:
            each.result()
        assert put(Stubs(cluster.addresses["n2"]), b"b") == len(answered) + 2


@pytest.mark.slow
def test_authenticate_fails_as_in_etcd_if_no_tokens_are_configured(etcd):
    refused = refusal(etcd.Authenticate, rpc.AuthenticateRequest(name="a", password="b"))
    assert refused == (9, "etcdserver: authentication is not enabled")
