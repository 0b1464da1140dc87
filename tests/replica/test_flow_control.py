"""Tests on whole nodes that the data in flight to a follower, and a leader's pending proposals, stay bounded."""

from __future__ import annotations

import contextlib
from typing import Any

import pytest
import redis

from raftplug import Client, Node, Settings
from raftplug.errors import OutcomeUnknown, Overloaded, TooLarge
from support.leaders import leading, virtually_leading
from support.processes import Cluster, cluster, server
from support.servers import inside
from support.waiting import wait_until

__all__ = ["cluster", "server"]


def put(number: int, size: int = 1_000) -> dict[str, Any]:
    return {"op": "put", "key": f"k{number}", "value": "v" * size}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "most"),
    [
        (Settings(max_uncommitted_bytes=100_000), 150),
        (Settings(max_pending=50), 60),
    ],
    ids=["bytes", "proposals"],
)
def test_leader_without_a_quorum_rejects_proposals_over_its_limits_and_recovers_later(
    settings: Settings, most: int
) -> None:
    with virtually_leading(settings) as (cluster, node):
        cluster.kill("n2")
        cluster.kill("n3")
        futures, refused = {}, 0
        for number in range(500):
            try:
                futures[number] = node.propose(put(number))
            except Overloaded:  # Before the loop has even seen it.
                refused += 1
            if number % 25 == 24:
                cluster.sleep(0.005)  # Let the loop take the queued proposals.
        assert refused + sum(each.done() for each in futures.values()) >= 500 - most
        errors = [each.exception(0) for each in futures.values() if each.done()]
        assert all(isinstance(error, Overloaded) for error in errors)
        accepted = {number: each for number, each in futures.items() if not each.done()}
        assert 0 < len(accepted) <= most
        cluster.restart("n2")
        cluster.restart("n3")
        outcomes = {number: each.exception() for number, each in accepted.items()}
        acknowledged = {number for number, error in outcomes.items() if error is None}
        unknown = {number for number, error in outcomes.items() if isinstance(error, OutcomeUnknown)}
        cluster.client.propose(put(1_000))
        stored = node.read(lambda kv: {n for n in range(500) if kv.query({"op": "get", "key": f"k{n}"})}, timeout=60)
        assert acknowledged <= stored <= acknowledged | unknown


def test_transition_over_max_transition_bytes_raises_too_large_on_nodes_and_clients() -> None:
    small = Settings(max_transition_bytes=10_000)
    with virtually_leading(small) as (cluster, node):
        with pytest.raises(TooLarge):
            node.propose(put(1, 10_001))
        with Client(cluster.url) as client, pytest.raises(TooLarge):
            client.propose(put(1, 10_001))


@pytest.mark.parametrize(
    "settings",
    [Settings(window_bytes=64 << 10), Settings(window_appends=8, max_append_bytes=8 << 10)],
    ids=["bytes", "messages"],
)
@pytest.mark.slow
def test_data_sent_to_a_paused_follower_is_bounded_by_the_replication_window(
    cluster: Cluster, settings: Settings
) -> None:
    with leading(cluster, settings) as node, contextlib.closing(redis.Redis.from_url(cluster.server.url)) as looking:
        (inbox,) = [key for key in looking.keys("*") if b"n3" in key and looking.type(key) == b"stream"]
        with cluster.held("n3"):
            before = looking.memory_usage(inbox)
            for number in range(0, 4_000, 200):
                for each in [node.propose(put(number + n), timeout=60) for n in range(200)]:
                    each.result(60)
            grown = looking.memory_usage(inbox) - before
        # 4 MB were written.  The follower got one window, the data in flight, and a few hundred bytes per heartbeat.
        assert grown < 1 << 20, grown
        wait_until(lambda: caught_up(cluster), "it has caught up")


def test_a_follower_that_is_a_little_behind_needs_no_snapshot_and_one_that_is_far_behind_does() -> None:
    with virtually_leading(Settings(snapshot_entries=50, keep_entries=200)) as (cluster, node):
        for count, installs in ((150, False), (600, True)):
            cluster.kill("n3")
            node.propose_many([put(number, 10) for number in range(count)])
            cluster.wait_until(lambda: is_compacted(node))
            cluster.restart("n3")
            with cluster.nodes["n3"].subscribe("snapshot") as events:
                cluster.wait_until(lambda: cluster.nodes["n3"].status()["applied"] == node.status()["commit"])
            assert ("installed" in [event.details["kind"] for event in events]) is installs, count


def is_compacted(node: Node) -> bool:
    log = inside(node).loop.drivers["default"].raft.log
    return bool(log.base_index > log.last_index - 300)


def caught_up(cluster: Cluster) -> bool:
    rows = {row["id"]: row for row in cluster.status()["nodes"]}
    return bool(rows["n3"]["applied"] and rows["n3"]["applied"] == rows["n1"]["commit"])
