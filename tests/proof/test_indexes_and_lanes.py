"""Runs one seed of indexes_and_lanes.py.  `.ci/long` runs new seeds."""

import pytest

from indexes_and_lanes import search

pytestmark = pytest.mark.sim


@pytest.mark.slow
def test_find_agrees_with_an_export_and_lanes_keep_their_order_under_faults(tmp_path):
    counts = search(0, tmp_path)
    assert counts["searches"] and counts["messages handled"] and counts["snapshots installed"]
