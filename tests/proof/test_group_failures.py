"""Runs a few seeds of group_failures.py, in which state machines fail amid crashes.  `.ci/long` runs new seeds."""

import pytest

from group_failures import search

pytestmark = pytest.mark.sim


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_state_machine_failures_in_some_groups_lose_no_write_and_stop_no_node(seed, tmp_path):
    assert search(seed, tmp_path)["failed"]
