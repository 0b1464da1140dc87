"""Tests for `RefusedKeys`, which notifies peers that this node refuses their cluster key."""

from types import SimpleNamespace

from raftplug.node.monitoring.refused_keys import RefusedKeys


def test_peers_are_notified_of_a_refused_cluster_key_in_a_deterministic_order():
    told = []
    refusals = SimpleNamespace(refuses_key=lambda now: True)
    keys = RefusedKeys(refusals, lambda id, note: told.append(id), timeout_us=500_000)
    keys.tell(["n3", 1, "n2"], now=0)
    keys.tell(["n2", "n3", 1], now=0)
    assert told == [1, "n2", "n3"] * 2
