"""What a client does while it only waits for a change, on a transport that charges for messages, as Redis does."""

import pytest
from raftplug_kv import KV

from raftplug.testing import VirtualCluster
from raftplug.transport.memory import MemoryCluster


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(MemoryCluster, "is_metered", True)
    with VirtualCluster("kv") as cluster:
        yield cluster


@pytest.fixture
def reads(cluster, monkeypatch):
    """The times at which the client has read the directory."""
    found, transport = [], cluster.client._loop.cluster
    directory = transport.directory
    monkeypatch.setattr(transport, "directory", lambda: found.append(cluster.now()) or directory())
    return found


@pytest.fixture
def change(cluster):
    """The future of the next change of a key, for which the client has long been waiting."""
    change = cluster.spawn(next, KV(cluster.client).watch(b"a"))
    cluster.sleep(8)
    return change


def test_a_watching_client_reads_the_directory_rarely_until_its_requests_go_unanswered(cluster, change, reads):
    cluster.sleep(32)
    assert len(reads) == 1
    cluster._hub.drop = lambda source, *_: str(source).startswith("~")
    cluster.sleep(9)
    assert len(reads) > 1


def test_an_idle_watcher_learns_of_a_new_leader_before_its_request_times_out(cluster, change):
    with cluster.client._another() as writer:
        for _ in range(2):  # The second time, one of the followers has restarted.
            cluster.sleep(31)
            old = cluster.leader()
            cluster.kill(old)
            cluster.wait_until(lambda old=old: cluster.client._known_leader() not in (old, None), 3)
            assert cluster.client._known_leader() == cluster.leader()
            cluster.restart(old)
        KV(writer).put(b"a", b"1")
    assert change.result(0.1).kv.value == b"1"
