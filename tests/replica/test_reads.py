"""Reads by each consistency, in whole nodes; the rules behind them are tested elsewhere."""

from __future__ import annotations

import pytest

import raftplug
from raftplug import Client, Settings
from raftplug.errors import InvalidArgument, NotLeader, QueryFailed, RaftplugError, Unavailable
from support.leaders import leading, node_of, put, virtually_leading
from support.processes import PEERS, Cluster, cluster, server
from support.servers import inside
from support.world import World

__all__ = ["cluster", "server"]

GET = {"op": "get", "key": "k"}


def test_followers_and_learners_answer_linearizably(cluster: Cluster) -> None:
    cluster.start(*PEERS, bootstrap=True)
    with node_of(cluster, "n4", join=True) as learner, Client(cluster.server.url, group="g") as client:
        client.propose(put(0), timeout=30)
        client.change_members("learn", "n4", timeout=30)
        for value in range(50):
            client.propose(put(value), timeout=30)
            assert learner.read(GET, timeout=30) == value
        assert client.members()["learners"] == ["n4"]


def test_reads_that_come_together_share_a_round(cluster: Cluster) -> None:
    with leading(cluster) as node:
        node.read(GET, timeout=30)
        loop = inside(node).loop
        before = loop.inspect().frames
        answers = [node.read_async(GET, timeout=30) for _ in range(2_000)]
        assert [answer.result(30) for answer in answers] == [0] * 2_000
        # A round of its own for each would be 4,000 frames; heartbeats and announcements are among these.
        assert loop.inspect().frames - before < 400


def test_a_stale_read_needs_no_quorum_and_a_linearizable_one_does() -> None:
    with virtually_leading() as (cluster, node):
        cluster.kill("n2")
        cluster.kill("n3")
        assert node.read(GET, consistency="stale") == 0
        with pytest.raises((Unavailable, NotLeader)):
            node.read(GET, timeout=1)
        with Client(cluster.url) as client:
            assert client.read(GET, consistency="stale") == 0
            with pytest.raises(RaftplugError):
                client.read(GET, timeout=1)


def test_a_quiet_group_holds_no_lease_and_wakes_on_a_read(core) -> None:
    world = World(core, settings=Settings(lease_ms=400))
    leader = world.elect()
    world.until(lambda: world.driver(leader).status()["quiesced"])
    assert world.result(world.read(leader, consistency="lease")) == 0
    world.until(lambda: world.driver(leader).status()["quiesced"])
    world.cut = {leader}
    with pytest.raises((Unavailable, NotLeader)):  # A lease that had been kept would answer.
        world.result(world.read(leader, 300, "lease"))


def test_a_lease_is_not_kept_over_a_transfer() -> None:
    """Whoever led keeps nothing that it could answer by, and shows what its successor acknowledged."""
    with virtually_leading(Settings(lease_ms=400)) as (cluster, node):
        client = cluster.client
        for value in range(1, 11):
            target = "n2" if node.leader == "n1" else "n1"
            client.transfer_leadership(target)
            client.propose(put(value))
            assert node.read(GET, consistency="lease") == value


def test_what_a_query_raises_is_the_readers_error_by_every_consistency() -> None:
    with virtually_leading(Settings(lease_ms=400)) as (cluster, node):
        client = cluster.client
        for consistency in ("linearizable", "lease", "stale"):
            with pytest.raises(QueryFailed):
                client.read({"op": "no such"}, consistency=consistency)
            with pytest.raises(raftplug.errors.QueryFailed):
                node.read({"op": "no such"}, consistency=consistency)
        with pytest.raises(InvalidArgument):
            client.read(GET, consistency="for lunch")
