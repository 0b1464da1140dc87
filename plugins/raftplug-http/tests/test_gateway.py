"""Tests that the /v3 routes respond like etcd's HTTP gateway, and tests /metrics."""

from __future__ import annotations

import base64
import json
import os
import shutil
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import etcd_oracle
import pytest
from served import served

from support.extras import import_large


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The base URL of a single-node cluster."""
    with served(tmp_path_factory.mktemp("node")) as cluster:
        yield cluster.urls["n1"]


def post(url: str, request: Any) -> tuple[int, Any]:
    data = request if type(request) is bytes else json.dumps(request).encode()
    try:
        with urllib.request.urlopen(url, data, timeout=30) as answer:
            return answer.status, json.load(answer)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def test_range_returns_the_value_and_revision_of_a_put(url: str) -> None:
    status, put = post(f"{url}/v3/kv/put", {"key": "Zm9v", "value": "YmFy"})
    assert status == 200 and put["header"].keys() == {"cluster_id", "member_id", "raft_term", "revision"}
    _, found = post(f"{url}/v3/kv/range", {"key": "Zm9v"})
    assert found["header"] == put["header"] and found["count"] == "1"
    assert found["kvs"][0]["value"] == "YmFy" and found["kvs"][0]["mod_revision"] == put["header"]["revision"]


@pytest.mark.parametrize(
    ("route", "request_", "status", "code", "text"),
    [
        ("kv/put", {}, 400, 3, "etcdserver: key is not provided"),
        ("kv/put", b"{", 400, 3, "invalid JSON"),
        ("kv/put", [], 400, 3, "put must be an object"),
        ("kv/put", {"key": "!"}, 400, 3, "illegal base64"),
        ("kv/put", {"key": "YQ==", "colour": 1}, 400, 3, "unknown field 'colour'"),
        ("kv/put", {"key": "YQ==", "lease": 7}, 404, 5, "etcdserver: requested lease not found"),
        ("kv/range", {"key": "YQ==", "revision": 1 << 40}, 400, 11, "required revision is a future revision"),
        ("lease/grant", {"ID": 1, "TTL": 1 << 40}, 400, 11, "etcdserver: too large lease TTL"),
        ("watch", {"progress_request": {}}, 400, 3, "field create_request"),
    ],
)
def test_invalid_request_gets_the_http_status_and_error_code_of_etcd(
    url: str, route: str, request_: Any, status: int, code: int, text: str
) -> None:
    found, answer = post(f"{url}/v3/{route}", request_)
    assert (found, answer["code"]) == (status, code) and text in answer["error"] == answer["message"]


@pytest.mark.parametrize("create", ["create_request", "createRequest"])
def test_watch_streams_events_and_is_canceled_if_its_start_revision_was_compacted(url: str, create: str) -> None:
    key = b64("watched")
    first = int(post(f"{url}/v3/kv/put", {"key": key})[1]["header"]["revision"])
    body = json.dumps({create: {"key": key, "start_revision": first, "prev_kv": True}}).encode()
    with urllib.request.urlopen(f"{url}/v3/watch", body, timeout=30) as stream:
        assert json.loads(stream.readline())["result"]["created"] is True
        (event,) = json.loads(stream.readline())["result"]["events"]
        assert event["kv"]["mod_revision"] == str(first) and "type" not in event
        threading.Timer(0.1, lambda: post(f"{url}/v3/kv/deleterange", {"key": key})).start()
        (event,) = json.loads(stream.readline())["result"]["events"]
        assert event["type"] == "DELETE" and event["prev_kv"]["mod_revision"] == str(first)
    post(f"{url}/v3/kv/compaction", {"revision": first + 1})
    with urllib.request.urlopen(f"{url}/v3/watch", body, timeout=30) as stream:
        created, result = (json.loads(stream.readline())["result"] for _ in range(2))
        assert created.keys() == {"header", "created"} and "created" not in result
        assert result["canceled"] is True and result["compact_revision"] == str(first + 1)
        assert stream.readline() == b""


def test_concurrent_puts_and_txns_each_get_their_own_status_and_revision(url: str) -> None:
    requests: list[tuple[str, Any, int]] = []
    for number in range(20):
        key = b64(f"together/{number}")
        put = {"key": key, "value": b64(str(number))}
        compare = {"key": key, "target": "VERSION", "result": "GREATER", "version": 0}
        requests += [
            ("put", put, 200),
            ("put", {**put, "lease": 7}, 404),
            ("txn", {"compare": [compare], "success": [{"request_put": put}]}, 200),
            ("put", {**put, "prev_kv": True}, 200),
            ("put", {}, 400),
        ]
    with ThreadPoolExecutor(len(requests)) as pool:
        answers = list(pool.map(lambda each: post(f"{url}/v3/kv/{each[0]}", each[1]), requests))
    assert [status for status, _ in answers] == [status for _, _, status in requests]
    changed = [
        answer["header"]["revision"]
        for (path, _, _), (status, answer) in zip(requests, answers, strict=True)
        if status == 200 and (path == "put" or answer.get("succeeded"))
    ]
    assert len(set(changed)) == len(changed) >= 40
    _, found = post(f"{url}/v3/kv/range", {"key": b64("together/"), "range_end": b64("together0")})
    assert {kv["key"]: kv["value"] for kv in found["kvs"]} == {
        request["key"]: request["value"] for path, request, status in requests if path == "put" and status == 200
    }


def test_metrics_include_raft_state_latency_histograms_and_process_memory(url: str) -> None:
    with urllib.request.urlopen(f"{url}/metrics", timeout=30) as answer:
        text = answer.read().decode()
    found = {line.partition("{")[0].partition(" ")[0] for line in text.splitlines() if not line.startswith("#")}
    state = "term commit applied last lag is_leader has_leader problems voters sessions waiting keys leases revision"
    work = [f"{name}_seconds_{part}" for name in ("commit", "turn", "disk") for part in ("bucket", "count", "sum")]
    assert {f"raftplug_{name}" for name in [*state.split(), *work]} <= found
    assert "process_resident_memory_bytes" in found
    assert 'raftplug_is_leader{group="default",node="n1"} 1.0' in text


@pytest.mark.parametrize("accept", [None, "*/*", "text/plain;version=0.0.4", "application/openmetrics-text,*/*;q=0.1"])
def test_metrics_use_prometheus_text_format_regardless_of_the_accept_header(url, accept):
    request = urllib.request.Request(f"{url}/metrics", headers={"Accept": accept} if accept else {})
    with urllib.request.urlopen(request, timeout=30) as answer:
        assert answer.headers["Content-Type"] == "text/plain; version=0.0.4; charset=utf-8"


@pytest.mark.process
@pytest.mark.slow
def test_etcd3gw_test_suite_passes_against_the_gateway(url: str) -> None:
    import_large("etcd3gw")
    port = url.rpartition(":")[2]
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-c", os.devnull]
    done = subprocess.run(
        [*command, "--pyargs", "etcd3gw.tests.test_etcd3gw"],
        env={**os.environ, "TOOZ_TEST_HTTP_URL": url, "TOOZ_TEST_ETCD_PORT": port, "PYTEST_ADDOPTS": ""},
        capture_output=True,
        text=True,
        timeout=110,
    )
    assert done.returncode == 0 and "23 passed" in done.stdout, done.stdout[-3000:]


@pytest.mark.process
@pytest.mark.skipif(shutil.which("etcd") is None, reason="etcd is not installed")
@pytest.mark.slow
@pytest.mark.every_commit
def test_kv_machine_answers_random_gateway_requests_like_a_real_etcd() -> None:
    with etcd_oracle.etcd() as address:
        assert etcd_oracle.compare(address, 99, 2_000)["txn"] > 100


@pytest.mark.process
@pytest.mark.skipif(shutil.which("etcd") is None, reason="etcd is not installed")
@pytest.mark.slow
def test_follower_answers_random_gateway_requests_and_serializable_ranges_like_a_real_etcd() -> None:
    with etcd_oracle.etcd() as address, etcd_oracle.follower() as ours:
        assert etcd_oracle.compare(address, 98, 600, ours, reads_back=True)["serializable"] > 100
