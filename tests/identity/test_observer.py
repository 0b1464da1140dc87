"""What successive readings of a node's record say about its life and its clock."""

import pytest

from raftplug.identity.facts import Life
from raftplug.identity.observer import Observer
from raftplug.node.registry.announcements import interval_us

BEGAN_S = 1_800_000_000


def observe(*readings):
    """Each reading is the second at which the record was written, and that at which it is read."""
    observer = Observer(["a"], (), 0, interval_us)
    for written_s, read_s in readings:
        record = {"id": "n1", "cluster": "11" * 16, "founded": "22" * 16, "groups": ["a"], "nonce": 1}
        record["at"] = 1000 * (BEGAN_S + written_s)
        observed = observer.read([record], read_s * 10**6, 1000 * (BEGAN_S + read_s))
    [(node, life)] = observed.nodes.items()
    return life, node.skew_ms


@pytest.mark.parametrize("cut_s", [10, 30, 500])
def test_a_record_from_before_a_cut_shows_neither_a_running_node_nor_another_clock(cut_s):
    assert observe((0, 0), (0, 3), (3, cut_s)) == (Life.UNKNOWN, 0)


def test_a_record_that_was_renewed_during_a_cut_shows_a_running_node():
    assert observe((0, 0), (0, 3), (59, 60)) == (Life.RUNNING, 0)


def test_a_clock_that_is_behind_is_still_measured_after_a_cut():
    assert observe((-3600, 0), (-3597, 60), (-3537, 63)) == (Life.RUNNING, 3_600_000)
