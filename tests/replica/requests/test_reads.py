"""Tests for reads at each consistency level, on whole nodes.  The underlying Raft rules are tested elsewhere."""

from __future__ import annotations

from pathlib import Path

import pytest

import raftplug
from raftplug import Client, Node, Settings
from raftplug.errors import InvalidArgument, NotLeader, QueryFailed, RaftplugError, Unavailable
from support.leaders import put, virtually_leading
from support.servers import inside
from support.world import World

GET = {"op": "get", "key": "k"}


def test_learner_reads_are_linearizable(tmp_path: Path) -> None:
    with (
        virtually_leading() as (cluster, _),
        Node("n4", url=cluster.url, data_dir=tmp_path, machine="kv", join=True) as learner,
    ):
        client = cluster.client
        client.change_members("learn", "n4")
        for value in range(50):
            client.propose(put(value))
            assert learner.read(GET) == value
        assert client.members()["learners"] == ["n4"]


@pytest.mark.slow
def test_concurrent_reads_share_read_index_rounds() -> None:
    with virtually_leading() as (_, node):
        node.read(GET)
        loop = inside(node).loop
        before = loop.inspect().frames
        answers = [node.read_async(GET) for _ in range(2_000)]
        assert [answer.result() for answer in answers] == [0] * 2_000
        # A round per read would take 4,000 frames.  The count includes heartbeats and announcements.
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


@pytest.mark.slow_cases
def test_quiesced_group_holds_no_lease_and_wakes_on_a_read(core) -> None:
    world = World(core, settings=Settings(lease_ms=400))
    leader = world.elect()
    world.until(lambda: world.driver(leader).status()["quiesced"])
    assert world.result(world.read(leader, consistency="lease")) == 0
    world.until(lambda: world.driver(leader).status()["quiesced"])
    world.cut = {leader}
    with pytest.raises((Unavailable, NotLeader)):  # With a leftover lease, the read would succeed.
        world.result(world.read(leader, 300, "lease"))


@pytest.mark.slow
def test_lease_read_sees_the_latest_write_after_a_leadership_transfer() -> None:
    """The former leader must drop its lease, and return the writes that its successor acknowledged."""
    with virtually_leading(Settings(lease_ms=400)) as (cluster, node):
        client = cluster.client
        for value in range(1, 11):
            target = "n2" if node.leader == "n1" else "n1"
            client.transfer_leadership(target)
            client.propose(put(value))
            assert node.read(GET, consistency="lease") == value


@pytest.mark.slow
def test_query_exception_raises_query_failed_at_every_consistency_level() -> None:
    with virtually_leading(Settings(lease_ms=400)) as (cluster, node):
        client = cluster.client
        for consistency in ("linearizable", "lease", "stale"):
            with pytest.raises(QueryFailed):
                client.read({"op": "no such"}, consistency=consistency)
            with pytest.raises(raftplug.errors.QueryFailed):
                node.read({"op": "no such"}, consistency=consistency)
        with pytest.raises(InvalidArgument):
            client.read(GET, consistency="for lunch")
