"""Tests for how `Observer` infers a node's liveness and clock skew from successive reads of its discovery record."""

import pytest

from raftplug.identity.facts import Life
from raftplug.identity.observer import Observer
from raftplug.node.registry.announcements import interval_us

BEGAN_S = 1_800_000_000


def observe(*readings):
    """Return the node's liveness and skew.  Each reading is the record's write time and read time, in seconds."""
    observer = Observer(["a"], (), 0, interval_us)
    for written_s, read_s in readings:
        record = {"id": "n1", "cluster": "11" * 16, "founded": "22" * 16, "groups": ["a"], "nonce": 1}
        record["at"] = 1000 * (BEGAN_S + written_s)
        observed = observer.read([record], read_s * 10**6, 1000 * (BEGAN_S + read_s))
    [(node, life)] = observed.nodes.items()
    return life, node.skew_ms


@pytest.mark.parametrize("cut_s", [10, 30, 500])
def test_record_written_before_a_disconnection_proves_neither_liveness_nor_clock_skew(cut_s):
    assert observe((0, 0), (0, 3), (3, cut_s)) == (Life.UNKNOWN, 0)


def test_record_renewed_during_a_disconnection_shows_a_running_node():
    assert observe((0, 0), (0, 3), (59, 60)) == (Life.RUNNING, 0)


def test_observer_still_measures_clock_skew_after_a_disconnection():
    assert observe((-3600, 0), (-3597, 60), (-3537, 63)) == (Life.RUNNING, 3_600_000)
