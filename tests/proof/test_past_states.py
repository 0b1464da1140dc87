"""One seed of the search that restores to points in time; `.ci/long` runs new ones."""

import pytest

pytest.importorskip("raftplug_kv")
pytest.importorskip("raftplug_queue")
pytest.importorskip("raftplug_sqlite")

from past_states import search

pytestmark = pytest.mark.sim


def test_a_restore_to_a_point_has_the_state_that_was_recorded_there(tmp_path):
    acts = search(0, tmp_path)
    assert all(acts[f"restore of {name}"] for name in ("kv", "sql", "queue", "keyed", "all"))
