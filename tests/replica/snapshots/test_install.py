"""Tests that a download's disk writes are merged with those of the replica's own snapshot."""

from unittest.mock import Mock

from raftplug.base.settings import Settings
from raftplug.replica.snapshots.install import Installer
from raftplug.replica.snapshots.snapshots import Snapshots
from raftplug.storage.snapshot_format import SnapshotBuilder


def test_snapshot_being_written_keeps_its_pieces_while_a_patch_is_downloaded():
    stored, settings = Mock(snapshot=None, incoming=None, leftovers=(), damaged=None), Settings()
    store = Snapshots(stored=stored, settings=settings, send=Mock(), read=Mock())
    installer = Installer(Mock(settings=settings, raft=Mock(now=0)), stored, store, Mock())
    making = store.make(5, 1, 0, iter([b"own"]))
    making.hand_over(making.step(bool))
    patch = SnapshotBuilder(9, 1, 0, 0, iter([b"rows"]), 100)
    piece = patch.next()
    installer.copy(patch.made(), "n2", is_patch=True)
    installer.download.wanted(0)
    installer.download.take(piece.number, piece.data, 0)
    writes = store.part()
    installer.add_to(writes)
    assert writes.made.index == 5
    assert [each.data for each in writes.pieces] == [b"own", b"rows"]
