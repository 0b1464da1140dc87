"""Runs one seed of past_states.py, the search over point-in-time restores.  `.ci/long` runs new seeds."""

import pytest

pytest.importorskip("raftplug_kv")
pytest.importorskip("raftplug_queue")
pytest.importorskip("raftplug_sqlite")

from past_states import search

pytestmark = pytest.mark.sim


def test_point_in_time_restore_reproduces_the_state_recorded_at_that_point(tmp_path):
    acts = search(0, tmp_path)
    assert all(acts[f"restore of {name}"] for name in ("kv", "sql", "queue", "keyed", "all"))
    assert acts["restore of the lost cluster leaves out writes"] and acts["restore of the stopped cluster"]
