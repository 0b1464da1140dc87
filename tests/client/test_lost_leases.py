"""Tests that a lost lease is logged, but a lease that its owner ended is not."""

import pytest
from raftplug_kv import KV
from raftplug_queue import Jobs

from raftplug.testing import VirtualCluster

pytestmark = pytest.mark.usefixtures("only_own_losses")


def losses(caplog):
    return [line for line in caplog.messages if "has lost" in line]


def test_lease_is_logged_as_lost_if_another_client_revokes_it_but_not_if_its_owner_does(caplog):
    with VirtualCluster("kv") as cluster, cluster.client._another() as other:
        kv = KV(cluster.client)
        lost, revoked, _held_at_the_close = (kv.grant(2) for _ in range(3))
        kv.revoke(revoked)
        KV(other).revoke(lost.id)
        cluster.sleep(1)
    assert losses(caplog) == [f"this process has lost lease {lost.id}: its lease has ended"]


def test_job_is_logged_as_lost_only_if_its_reservation_expired(caplog):
    with VirtualCluster("queue") as cluster:
        jobs = Jobs(cluster.client, "mail")
        for body in "ab":
            jobs.put(body, ttr=1)
        with jobs.reserve() as done:
            done.delete()
            cluster.sleep(1)
        assert not losses(caplog)
        late = jobs.reserve()
        cluster.sleep(2)
        late.__enter__()
        cluster.sleep(1)
    assert [f"job {late.id} of 'mail'" in line for line in losses(caplog)] == [True]
