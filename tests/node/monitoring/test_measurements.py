"""Tests for a node's metrics (`Durations`, `CommitLatency`) and their place in the group's status."""

from __future__ import annotations

import random

import pytest

from raftplug import Client, StateMachine
from raftplug.core import CommitLatency, Durations
from raftplug.testing import ThreeNodes


class Sum(StateMachine):
    def __init__(self) -> None:
        self.value = 0

    def apply_transition(self, transition: int) -> int:
        self.value += transition
        return self.value


def test_durations_are_counted_in_power_of_two_buckets() -> None:
    durations = Durations()
    took = [0, 1, 2, 3, 4, 1023, 1024, 1 << 40]
    for us in took:
        durations.add(us)
    found = durations.plain()
    assert found["total_us"] == sum(took)
    assert sum(found["counts"]) == len(took)
    assert found["counts"][:4] == [1, 1, 2, 1] and found["counts"][10:12] == [1, 1] and found["counts"][-1] == 1


def test_a_negative_duration_is_counted_as_zero(core):
    durations = core.Durations()
    durations.add(-1, 3)
    assert (durations.total_us, durations.counts[0], sum(durations.counts)) == (0, 3, 3)


def test_the_total_duration_saturates_instead_of_overflowing(core):
    durations = core.Durations()
    durations.add(1 << 61, 3)
    assert durations.total_us == 3 << 61
    durations.add(1 << 61, 2)
    assert durations.total_us == (1 << 63) - 1


def test_commit_latency_counts_only_entries_committed_in_their_own_term() -> None:
    generator = random.Random(5)
    latency, expected = CommitLatency(), 0
    now, term, last, commit = 0, 1, 0, 0
    watched: tuple[int, int, int] | None = None
    for _ in range(1000):
        now += generator.randrange(1, 100)
        if generator.random() < 0.05:
            term, last = term + 1, commit
        last += generator.randrange(3)
        commit += generator.randrange(last - commit + 1)
        latency.look(now, term, last, commit)
        if watched is not None and watched[0] == term and commit < watched[1]:
            continue
        if watched is not None and watched[0] == term:
            expected += now - watched[2]
        watched = (term, last, now) if last > commit else None
    assert latency.total_us == expected > 0


@pytest.mark.slow
def test_group_status_includes_the_metrics_of_each_node() -> None:
    with ThreeNodes(Sum) as three:
        for _ in range(20):
            three.client.propose(1)
        for each in three.nodes.values():  # A follower may lag; it answers a read once it has applied the entries.
            assert each.read(lambda machine: machine.value) == 20
        options = three.nodes["n1"].client_options()
        with Client(**options) as client:
            status = client.status()
        for node in status["nodes"]:
            metrics = node["metrics"]
            assert sum(metrics["disk"]["counts"]) > 0 and sum(metrics["turn"]["counts"]) > 0
            assert metrics["peers"].keys() == {"n1", "n2", "n3"} - {node["id"]}
            assert all(min(traffic) > 0 for traffic in metrics["peers"].values())
            assert metrics["sessions"] > 0 and metrics["waiting"] == 0
            assert (sum(metrics["commit"]["counts"]) > 0) == (node["id"] == status["leader"])
