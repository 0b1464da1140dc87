"""Runs a few seeds of full_disks.py, the search in which disks fill up.  `.ci/long` runs new seeds."""

import pytest

from full_disks import search

pytestmark = pytest.mark.sim


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 6, 10, 11, 13, 17, 207, 1072, 1079, 1148, 1163])
def test_writes_succeed_while_a_quorum_has_disk_space_for_the_log(seed, tmp_path):
    assert search(seed, tmp_path)
