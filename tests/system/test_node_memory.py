"""The memory of `raftplug node` levels off under each kind of load that leaves reference cycles behind.

Each load leaves over 400 MB of garbage, while the node needs less than 150 MB.
"""

import gc
import socket
import ssl
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

import raftplug
from raftplug.testing import NodeProcesses, ThreeNodes
from support.certificates import write_certificates
from support.pages import ROOT
from support.ports import free_ports

LIMIT_MB = 300
BENCHMARKS = str(ROOT / "benchmarks")
on_real_nodes = [
    pytest.mark.slow,
    pytest.mark.process,
    pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="it needs Linux"),
]


def real_node(test):
    for mark in on_real_nodes:
        test = mark(test)
    return test


def peak_mb(cluster):
    status = Path(f"/proc/{cluster.nodes['n1'].process.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) // 1000


@pytest.fixture
def classes(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    monkeypatch.setenv("PYTHONPATH", BENCHMARKS, prepend=":")
    from operations import soak_classes

    return soak_classes


@real_node
def test_replaced_records_that_refer_to_each_other_are_freed(classes):
    with NodeProcesses("operations.soak_classes:Shop", ["n1"]) as cluster:
        for _ in range(30):
            cluster.client.propose_many([["place", id] for id in range(200)], timeout=60)
            time.sleep(0.3)  # The orders outlive the collections of the young generation.
        assert peak_mb(cluster) < LIMIT_MB


@real_node
def test_keyed_objects_with_linked_parts_are_freed_after_they_leave_the_cache(classes):
    with NodeProcesses("operations.soak_classes:Carts", ["n1"]) as cluster:
        carts = raftplug.objects(classes.Cart, cluster.client, timeout=60)
        keys = [str(number) for number in range(4_000)]  # More than the cache holds.
        for key in keys:
            carts[key].fill()
        for key in keys * 15:
            assert carts[key].count() == 5
        assert peak_mb(cluster) < LIMIT_MB


@real_node
@pytest.mark.parametrize("scheme", ["https", "etcd"])
@pytest.mark.parametrize("rejects", [False, True], ids=["TCP health check", "rejected certificate"])
def test_failed_tls_handshakes_are_freed(tmp_path, scheme, rejects):
    (port,), (_, chains) = free_ports(1), write_certificates(tmp_path)
    chain = chains["wrong host"]
    serve = ["--serve", f"{scheme}://127.0.0.1:{port}?certificate={chain}&key={chain}"]
    distrusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with NodeProcesses("kv", ["n1"], options=lambda _: serve) as cluster:
        cluster.nodes["n1"].wait_for_line("serves")
        for _ in range(35):
            with ExitStack() as stack:
                connections = [stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(50)]
                time.sleep(0.3)  # The connections outlive the collections of the young generation.
                for connection in connections if rejects else ():
                    with pytest.raises(ssl.SSLCertVerificationError):
                        distrusting.wrap_socket(connection, server_hostname="127.0.0.1")
        assert peak_mb(cluster) < LIMIT_MB


@real_node
def test_node_keeps_serving_if_it_cannot_measure_its_heap(tmp_path, monkeypatch):
    (tmp_path / "unmeasurable.py").write_text(
        "from raftplug_kv import Machine\nimport sys\nsys.getallocatedblocks = lambda: 1 / 0\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    with NodeProcesses("unmeasurable:Machine", ["n1"]) as cluster:
        for _ in range(60):  # The node grows, so it looks at its heap.
            cluster.client.propose({"op": "put", "key": b"k", "value": bytes(1 << 20)}, timeout=60)
        cluster.nodes["n1"].wait_for_line("Collector.run failed; the node keeps running")
        cluster.client.propose({"op": "put", "key": b"k", "value": b"v"}, timeout=60)


def test_embedded_node_leaves_the_collector_settings_alone():
    before = gc.get_threshold(), gc.isenabled()
    with ThreeNodes("kv") as cluster:
        cluster.client.propose({"op": "put", "key": b"k", "value": b"v"})
        assert (gc.get_threshold(), gc.isenabled()) == before
