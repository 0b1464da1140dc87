"""Tests that a client renews its leases in batches, so that the renewals take few log entries."""

import asyncio
from unittest.mock import patch

import pytest
from raftplug_kv import KV, Machine
from raftplug_kv.etcd.renewals import Renewals

from raftplug import Client, Future, Settings
from raftplug.testing import VirtualCluster

TTL_S = 9  # Renewed every 3 s.


class WithoutJointRenewals(Machine):
    """Keeps a group at the state machine version at which release 0.2.0 stored it."""

    version = 2


def test_renewals_of_many_leases_share_log_entries():
    def commit_index():
        return max(node["commit"] for node in cluster.client.status()["nodes"])

    with VirtualCluster(Machine) as cluster:
        leases = [KV(cluster.client).grant(TTL_S) for _ in range(100)]
        before = commit_index()
        cluster.sleep(2 * TTL_S)
        assert commit_index() - before < 50  # Six rounds, plus entries that log the time.  Unbatched: 600.
        assert not any(lease.lost.done() for lease in leases)


@pytest.mark.parametrize("machine", [Machine, WithoutJointRenewals])
@pytest.mark.parametrize("most_bytes", [1 << 20, 1024])  # 500 ids exceed 1024 bytes.
def test_only_the_revoked_one_of_many_leases_is_lost(machine, most_bytes):
    with VirtualCluster(machine, settings=Settings(max_transition_bytes=most_bytes)) as cluster:
        kv = KV(cluster.client)
        leases = [kv.grant(TTL_S) for _ in range(500)]
        with Client(cluster.url) as other:
            KV(other).revoke(leases[70].id)
        cluster.sleep(2 * TTL_S)
        assert [lease for lease in leases if lease.lost.done()] == [leases[70]]
        assert kv.ask({"op": "status"})["leases"] == 499


def test_one_log_entry_renews_at_most_200_leases():
    with VirtualCluster(Machine) as cluster:
        leases = [KV(cluster.client).grant(TTL_S) for _ in range(500)]
        with patch.object(cluster.client, "propose_async", wraps=cluster.client.propose_async) as propose:
            cluster.sleep(TTL_S)
        assert max(len(call.args[0].get("ids", ())) for call in propose.call_args_list) == 200
        assert not any(lease.lost.done() for lease in leases)


def test_renewal_of_500_etcd_leases_is_split_into_concurrent_proposals_of_at_most_200():
    async def renew():
        proposed = []

        def propose(transition):
            proposed.append((transition["ids"], Future()))
            return proposed[-1][1]

        renewal = Renewals(propose, 1 << 20).renew(range(1, 501))
        for _ in range(5):
            await asyncio.sleep(0)
        assert [len(ids) for ids, _ in proposed] == [200, 200, 100]
        for revision, (ids, future) in enumerate(reversed(proposed), 7):
            future.set_result({"revision": revision, "ttls": [2 * id for id in ids]})
        return await renewal

    assert asyncio.run(renew()) == (9, {id: 2 * id for id in range(1, 501)})
