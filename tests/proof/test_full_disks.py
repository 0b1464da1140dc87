"""Runs a few seeds of full_disks.py, the search in which disks fill up.  `.ci/long` runs new seeds."""

import pytest

from full_disks import search, sustain

pytestmark = pytest.mark.sim


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 6, 10, 11, 13, 17, 207, 1072, 1079, 1148, 1163])
def test_writes_succeed_while_a_quorum_has_disk_space_for_the_log(seed, tmp_path):
    assert search(seed, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [3, 6, 12, 26, 27, 452])
def test_a_state_that_fits_keeps_accepting_writes_during_a_burst(seed, tmp_path):
    """The seeds have a single node, three nodes, and a large group beside a small one.

    Seeds 26 and 27 fill the disk if the log is slowed only once the disk is cramped.

    In the last seed, a snapshot needs the space of journal files that were just created or emptied.
    """
    assert sustain(seed, tmp_path)
