"""Tests that the HTTP, etcd and rqlite health checks fail while the node's event loop hangs, and pass afterwards."""

import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from etcd_oracle import free_ports
from raftplug_grpc.messages import TYPES

from raftplug import Node
from support.waiting import wait_until


def status_of(url):
    try:
        with urllib.request.urlopen(url, timeout=60) as response:
            return response.status
    except urllib.error.HTTPError as error:
        with error:
            return error.code
    except OSError:
        return None


@pytest.mark.slow
def test_no_health_check_passes_while_the_loop_hangs(tmp_path):
    http, etcd, rqlite = (f"127.0.0.1:{port}" for port in free_ports(3))
    urls = [f"http://{http}/{path}" for path in ("healthz", "readyz", "health")]
    urls += [f"http://{etcd}/{path}" for path in ("livez", "readyz", "health", "health?serializable=true")]
    urls += [f"http://{rqlite}/{path}" for path in ("readyz", "readyz?noleader")]
    serve = [f"http://{http}", f"etcd://{etcd}", f"rqlite://{rqlite}?group=sql"]
    options = {"url": "memory://hanging-loop", "groups": {"kv": "kv", "sql": "sqlite"}, "serve": serve}
    with (
        Node("n1", peers=["n1"], data_dir=tmp_path / "n1", bootstrap=True, **options) as node,
        grpc.insecure_channel(etcd) as channel,
        ThreadPoolExecutor(len(urls)) as pool,
    ):
        wait_until(lambda: set(pool.map(status_of, urls)) == {200}, "a healthy node")
        parse = TYPES["HealthCheckResponse"].FromString
        check = channel.unary_unary("/grpc.health.v1.Health/Check", bytes, parse)
        watch = channel.unary_stream("/grpc.health.v1.Health/Watch", bytes, parse)(b"", timeout=60)
        assert next(watch).status == 1
        thawed = threading.Event()
        node._loop.call(None, thawed.wait)
        try:
            statuses = pool.map(status_of, urls)
            assert check(b"", timeout=60).status == next(watch).status == 2
            assert list(statuses) == [503] * len(urls)
        finally:
            thawed.set()
        assert next(watch).status == 1
        wait_until(lambda: set(pool.map(status_of, urls)) == {200}, "a healthy node")
