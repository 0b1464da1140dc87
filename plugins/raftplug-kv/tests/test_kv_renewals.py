"""A client renews its leases together, so that they cost other writers few log entries."""

import pytest
from raftplug_kv import KV, Machine

from raftplug import Client, Settings
from raftplug.testing import VirtualCluster

TTL_S = 9  # Renewed every 3 s.


class WithoutJointRenewals(Machine):
    """As a group that has a member of release 0.2.0."""

    version = 2


def test_many_leases_take_one_entry_for_each_renewal():
    def commit_index():
        return max(node["commit"] for node in cluster.client.status()["nodes"])

    with VirtualCluster(Machine) as cluster:
        leases = [KV(cluster.client).grant(TTL_S) for _ in range(100)]
        before = commit_index()
        cluster.sleep(2 * TTL_S)
        assert commit_index() - before < 50  # Six rounds, and the entries of logged time.  Singly, there are 600.
        assert not any(lease.lost.done() for lease in leases)


@pytest.mark.parametrize("machine", [Machine, WithoutJointRenewals])
@pytest.mark.parametrize("most_bytes", [1 << 20, 1024])  # 500 ids exceed the second.
def test_only_the_revoked_one_of_many_leases_is_lost(machine, most_bytes):
    with VirtualCluster(machine, settings=Settings(max_transition_bytes=most_bytes)) as cluster:
        kv = KV(cluster.client)
        leases = [kv.grant(TTL_S) for _ in range(500)]
        with Client(cluster.url) as other:
            KV(other).revoke(leases[70].id)
        cluster.sleep(2 * TTL_S)
        assert [lease for lease in leases if lease.lost.done()] == [leases[70]]
        assert kv.ask({"op": "status"})["leases"] == 499
