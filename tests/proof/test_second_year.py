"""Runs a seed for each workload of second_year.py, which simulates a year of use.  `.ci/long` runs new seeds."""

import pytest

pytest.importorskip("celery")
pytest.importorskip("raftplug_kv")
pytest.importorskip("raftplug_primitives")
pytest.importorskip("raftplug_queue")
pytest.importorskip("raftplug_sqlite")

from second_year import search

pytestmark = pytest.mark.sim


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2, 3, 4, 167))])
@pytest.mark.every_commit
def test_workload_keeps_its_guarantees_through_a_simulated_year_with_faults(seed, tmp_path):
    counts = search(seed, tmp_path)
    assert counts["call: acknowledged"]
    assert counts["bound: log since the last snapshot"]
