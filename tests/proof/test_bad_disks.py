"""Runs a few seeds of bad_disks.py, the search in which disks corrupt files.  `.ci/long` runs new seeds."""

import sys

import pytest

pytest.importorskip("raftplug_kv")
pytest.importorskip("raftplug_sqlite")

from bad_disks import search

pytestmark = [pytest.mark.sim, pytest.mark.skipif(sys.platform != "linux", reason="it hooks SQLite's system calls")]


@pytest.mark.parametrize("seed", [3, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (0, 7, 8, 27, 56, 72))])
def test_one_corrupting_disk_harms_no_other_node_and_its_replica_is_repaired(seed, tmp_path):
    assert search(seed, tmp_path)


@pytest.mark.parametrize("seed", [25, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (26, 29, 30))])
def test_repair_without_a_healthy_member_keeps_acknowledged_values_if_replay_would_differ(seed, tmp_path):
    assert search(seed, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 5, 9, 13, 14, 17, 21])
def test_corrupt_state_files_are_kept_until_the_repair_succeeds(seed, tmp_path):
    assert search(seed, tmp_path)
