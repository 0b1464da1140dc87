"""Tests that an unreadable stored snapshot is not served, relied on or loaded, and that a new snapshot replaces it."""

from unittest.mock import Mock

import pytest

from raftplug import Settings, Snapshot, codec, core
from raftplug.errors import Corrupt, StateDamaged
from raftplug.replica.classes.patch_source import PatchSource
from raftplug.replica.damage import Damage
from raftplug.replica.snapshots.activity import WriteActivity
from raftplug.replica.snapshots.compaction import Compaction
from raftplug.replica.snapshots.snapshots import Snapshots
from raftplug.storage.interface import Discarded, StoredSnapshot
from raftplug.storage.records import RecordStorage
from raftplug.storage.rows import Put
from raftplug.storage.snapshot_transfer import encode_request
from support.world import GROUP, IDS, Counter, World

cases = pytest.mark.parametrize
OLD, NEW = (StoredSnapshot(5 + slot, 1, 0, 10, 1, bytes([slot]) * 32, slot) for slot in (0, 1))
HEADER, LAST = 0, -1

# -- single parts ------------------------------------------------------------------------------------------------------


def store_of(snapshot, read=None, damaged=None):
    stored = Mock(snapshot=snapshot, incoming=None, leftovers=(), damaged=damaged)
    store = Snapshots(stored=stored, settings=Settings(), send=Mock(), read=read)
    store.on_damage = Mock()
    return store


def test_snapshot_found_corrupt_by_a_piece_request_is_deleted_only_after_its_replacement():
    store = store_of(OLD, Mock(side_effect=Corrupt("a bad piece")))
    for member in ("n2", "n3"):
        store.on_request(member, encode_request(OLD, 0), 0)
    assert (store.is_damaged, store.on_damage.call_count, store.part().discard) == (True, 1, [])
    store.adopt(NEW, 0)
    assert (store.is_damaged, store.part().discard) == (False, [Discarded(OLD.slot, 0, 1)])


@cases(("damaged", "deleted"), [(OLD, [Discarded(OLD.slot, 0, 1)]), (NEW, [])])
def test_damage_to_one_of_two_snapshots_leaves_the_other_alone(damaged, deleted):
    store = store_of(OLD, lambda *_: b"piece")
    store.on_request("n2", encode_request(OLD, 0), 0)
    store.adopt(NEW, 0)
    for discarded in (deleted, []):
        store.report_damage(damaged, "a bad piece")
        assert (store.is_damaged, store.part().discard) == (damaged == NEW, discarded)


def test_a_repair_does_not_write_over_the_damaged_snapshot():
    assert store_of(None, damaged=OLD).new_slot() != OLD.slot


@cases("error", [StateDamaged, KeyError])
def test_patch_request_that_hits_damage_is_refused_and_triggers_a_file_check(error):
    context, applier = Mock(settings=Settings(), raft=Mock(now=0), damage=Damage(GROUP, int)), Mock()
    applier.keyed.patches.make.side_effect = error("a bad row")
    source = PatchSource(context, applier, store_of(OLD), Mock(), Mock())
    assert source.ask("n2", since=3, wanted=5, proven=5, can_save=True) == [3]
    assert context.damage.is_suspected == context.touch.called == (error is StateDamaged)


def test_member_abandons_sending_its_changed_rows_if_one_of_them_is_damaged():
    context, patch = Mock(settings=Settings(), damage=Damage(GROUP, int)), Mock(is_refused=False)
    PatchSource(context, Mock(), store_of(OLD), Mock(), Mock())._end_step(patch, StateDamaged("a bad row"))
    assert patch.is_refused and context.damage.is_suspected


@cases("repairing", [0, 5])
def test_a_log_that_damage_has_emptied_does_not_count_as_a_group_without_data(repairing):
    raft = Mock(log=core.Log(), term=1, snapshot_index=0, commit=0, repairing=repairing)
    assert WriteActivity(Mock(raft=raft), store_of(None), Mock(coming=None)).is_empty() == (not repairing)


@cases("is_damaged", [False, True])
def test_shutdown_requires_a_new_snapshot_instead_of_a_checkpoint_if_the_stored_snapshot_is_damaged(is_damaged):
    compaction = Mock(_store=Mock(is_damaged=is_damaged), _raft=Mock(snapshot_index=5), _pinned_index=0)
    compaction._replay.record.diverged = 0
    assert Compaction._ends_with_checkpoint(compaction) == (not is_damaged)


@cases(
    ("index", "facts", "is_kept"),
    [
        (6, {}, True),
        (5, {}, False),
        (5, {"_store.is_damaged": True}, True),
        (4, {"_store.is_damaged": True}, False),
        (6, {"_may_snapshot.return_value": False}, False),
        (6, {"_may_begin_snapshot.return_value": False}, False),
    ],
)
def test_captured_state_becomes_a_snapshot_only_if_the_stored_one_is_older_or_damaged(index, facts, is_kept):
    compaction = Mock(_store=store_of(OLD), _raft=Mock(snapshot_index=OLD.index), **facts)
    Compaction._end_capture(compaction, index, 1, 0, iter([b"state"]))
    assert (compaction._store.making is not None) == is_kept


# -- whole nodes -------------------------------------------------------------------------------------------------------


class Saved(World):
    """Each node has a snapshot in several pieces, of all that it has applied.  `one` is a follower."""

    def __init__(self):
        super().__init__(core, settings=Settings(snapshot_piece_bytes=1000, keep_entries=1))
        leader = self.elect()
        self.one = min({*IDS} - {leader})
        self.result(self.propose(leader, {"add": 7, "tag": bytes(3000)}))
        self.run(500)
        for id in IDS:
            driver = self.driver(id)
            self.nodes[id].call(driver, driver.compaction.want, driver.applied)
        self.until(lambda: all(self.raft(id).snapshot_index == self.driver(id).applied for id in IDS))

    def flip(self, piece):
        rows = self.rows[self.one]
        number, data = rows.scan("piece", GROUP)[piece]
        rows.apply([Put("piece", GROUP, number, data[:-1] + bytes([data[-1] ^ 1]))])


@pytest.fixture
def world():
    return Saved()


def test_idle_replica_recreates_its_damaged_snapshot(world):
    driver = world.driver(world.one)
    compaction, damaged = driver.compaction, driver.snapshots.current
    world.nodes[world.one].mark_ready(driver)
    driver.snapshots.report_damage(damaged, "a bad piece")
    assert not compaction.is_saved(damaged.index) and not compaction.ask(None, damaged.index)[1]
    world.until(lambda: driver.damage.repairs, 100)
    assert compaction.is_saved(damaged.index) and compaction.ask(None, damaged.index)[1]
    assert not compaction.is_saved(damaged.index + 1)
    assert driver.snapshots.current.index == damaged.index and driver.snapshots.current.slot != damaged.slot


class WithOwnSnapshot(Counter):
    def get_snapshot(self):
        return Snapshot(1, 1, [-1, []])


@cases("piece", [HEADER, LAST])
def test_node_with_a_damaged_snapshot_ignores_get_snapshot_and_loads_the_leaders_state(world, piece):
    world.flip(piece)
    with pytest.raises(Corrupt):
        world.restart(world.one, settings=Settings(repair_log=0))
    world.machine = WithOwnSnapshot
    world.restart(world.one)
    assert world.raft(world.one).repairing and world.raft(world.one).log.last_index == 0
    world.until(lambda: world.machines[world.one].value == 7, 2_000)


def test_joined_node_recovers_even_if_its_only_member_list_is_in_the_damaged_snapshot(world, monkeypatch):
    monkeypatch.setattr(RecordStorage, "configuration", lambda *_: codec.encode(core.Configuration([]).plain()))
    world.flip(HEADER)
    world.restart(world.one)
    world.until(lambda: world.machines[world.one].value == 7, 2_000)


def test_node_with_a_damaged_snapshot_and_no_known_peers_refuses_to_start(world):
    world.flip(HEADER)
    world.storages[world.one].heard = {}
    with pytest.raises(Corrupt, match="no other node is known: restore a backup"):
        world.boot(world.one)


def test_rebuild_copies_another_members_state_if_the_local_snapshot_is_damaged(world):
    def reset():
        machine.value = 0
        return True

    driver, machine = world.driver(world.one), world.machines[world.one]
    world.flip(HEADER)
    world.nodes[world.one].call(driver, driver.job.stop, StateDamaged("a bad page", reset))
    world.until(lambda: driver.damage.repairs == 2, 2_000)
    assert machine.value == 7
