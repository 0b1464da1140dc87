"""A few seeds of the search in which groups fail among crashes; `.ci/long` runs new ones."""

import pytest

from group_failures import search

pytestmark = pytest.mark.sim


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_failing_groups_lose_no_write_and_stop_no_node(seed, tmp_path):
    assert search(seed, tmp_path)["failed"]
