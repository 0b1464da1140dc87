"""`NodeProcesses` starts, faults and ends its processes, and says why one did not start."""

import pytest
from raftplug_kv import KV

from raftplug.testing import NodeProcesses

pytestmark = [pytest.mark.server, pytest.mark.process]


def test_a_write_survives_a_killed_and_a_paused_node_and_nothing_is_left():
    with NodeProcesses("kv") as cluster:
        kv = KV(cluster.client, timeout=60)
        cluster.kill(killed := cluster.leader())
        kv.put(b"a", b"1")
        cluster.start(killed)
        with cluster.paused(next(id for id in cluster.nodes if id != killed)):
            assert kv.get(b"a") == b"1"
    assert all(node.process.poll() is not None for node in cluster.nodes.values())
    assert not cluster.directory.exists()


def test_a_node_that_does_not_start_is_reported_with_its_log():
    cluster = NodeProcesses("no-such-machine", ["n1"])
    with pytest.raises(AssertionError, match=r"(?s)ended with 2.*no-such-machine"), cluster:
        pass
    assert not cluster.directory.exists()
