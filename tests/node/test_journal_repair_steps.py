"""Unit tests for `JournalRepair.step`: what it reports to replicas, and which entries it restores from their memory."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftplug.node.journal_repair import JournalRepair
from raftplug.replica.damage import Damage
from raftplug.storage.interface import LostEntries


def replica(snapshot_index=10, stable=20, slot=1):
    """Return a driver whose log gives the bounds of a slice in place of its block."""
    log = SimpleNamespace(slice=lambda first, end: (first, end))
    return SimpleNamespace(
        raft=SimpleNamespace(snapshot_index=snapshot_index, stable=stable, log=log),
        snapshots=Mock(current=None if slot is None else SimpleNamespace(slot=slot)),
        damage=Damage("a", lambda: 0),
    )


@pytest.fixture
def storage():
    return Mock(damage="a flipped bit", lost_slots=[], lost_entries=[])


def test_intact_journal_is_not_repaired(storage):
    storage.damage = ""
    driver = replica()
    JournalRepair(storage, {"a": driver}, Mock()).step()
    storage.mend.assert_not_called()
    assert driver.damage.findings == 0


def test_creating_journal_repair_makes_the_storage_tolerate_truncated_files(storage):
    JournalRepair(storage, {}, Mock())
    storage.survive_truncation.assert_called_once()


def test_each_group_reports_journal_corruption_until_it_is_repaired(storage):
    drivers = {"a": replica(), "b": replica()}
    repair = JournalRepair(storage, drivers, Mock())
    for damage, problems, repairs in [("a flipped bit", 1, 0), ("", 0, 1), ("another", 1, 1)]:
        storage.damage = damage
        repair.step()
        repair.step()
        for driver in drivers.values():
            assert len(list(driver.damage.problems())) == problems
            assert driver.damage.repairs == repairs


@pytest.mark.parametrize(("slot", "is_replaced"), [(1, True), (2, False), (None, False)])
def test_journal_repair_reports_a_lost_snapshot_to_its_replica_only_if_it_is_the_current_one(
    storage, slot, is_replaced
):
    storage.lost_slots = [("removed", 1), ("a", 1)]
    driver, mark_ready = replica(slot=slot), Mock()
    JournalRepair(storage, {"a": driver}, mark_ready).step()
    assert driver.snapshots.report_damage.called is is_replaced
    assert mark_ready.called is is_replaced


@pytest.mark.parametrize(
    ("lost", "restored"),
    [
        pytest.param(LostEntries("a", 12, 15), (12, (12, 16)), id="in memory"),
        pytest.param(LostEntries("a", 12, 20), (12, (12, 21)), id="up to the last stable entry"),
        pytest.param(LostEntries("a", 5, 15), (11, (11, 16)), id="partly in the snapshot"),
        pytest.param(LostEntries("a", 5, 10), (11, b""), id="up to the snapshot"),
        pytest.param(LostEntries("a", 5, 7), (8, b""), id="in the snapshot"),
        pytest.param(LostEntries("a", 12, 21), None, id="being replaced"),
        pytest.param(LostEntries("removed", 12, 15), None, id="of a removed group"),
    ],
)
def test_repair_restores_only_stable_entries_that_no_snapshot_covers(storage, lost, restored):
    storage.lost_entries = [lost]
    JournalRepair(storage, {"a": replica()}, Mock()).step()
    storage.mend.assert_called_once_with({lost: restored} if restored else {})
