"""One seed for each workload of the virtual year; `.ci/long` runs new ones."""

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
def test_a_cluster_works_after_a_year_as_on_its_first_day(seed, tmp_path):
    counts = search(seed, tmp_path)
    assert counts["call: acknowledged"]
    assert counts["bound: log since the last snapshot"]
