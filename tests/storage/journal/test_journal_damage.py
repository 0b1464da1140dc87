"""Tests for corruption that the journal encounters during garbage collection, log truncation, commits or startup."""

import contextlib
import os
import sys
import time
from types import SimpleNamespace

import pytest

from raftplug.errors import Corrupt
from raftplug.storage import disk
from raftplug.storage.disk import DirectoryStorage
from raftplug.storage.interface import LostEntries, Piece, Write
from raftplug.storage.journal.files import Files


@pytest.fixture
def storage(tmp_path):
    with contextlib.closing(DirectoryStorage(tmp_path, "n1", bootstrap=True)) as storage:
        storage.create("g", b"the members")
        yield storage


@pytest.fixture
def log(storage, core):
    log = core.Log()
    for payload in (b"first", b"second", b"third"):
        index = log.append(1, 1, payload)
        storage.commit([Write("g", 1, "n2", index, log.slice(index, index + 1))])
    storage.commit([], [])
    return log


def flip(directory, text):
    for path in directory.glob("raftplug.journal.0*"):
        before = path.stat()
        path.write_bytes(path.read_bytes().replace(text, text.capitalize()))
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def assert_restorable(storage, log, directory):
    assert storage.damage
    for _ in range(10):
        storage.mend({LostEntries("g", 2, 2): (2, log.slice(2, 3))})
        storage.commit([])
    assert not storage.damage
    storage.close()
    with contextlib.closing(DirectoryStorage(directory, "n1")) as again:
        assert not again.rows.lost
        assert again.configuration("g") == b"the members"
        assert b"".join(again.load("g").blocks) == log.slice(1, 4)


def test_commit_keeps_no_reference_to_a_snapshot_piece(storage):
    data = os.urandom(1000)
    references = sys.getrefcount(data)
    storage.commit([Write("g", 1, None, pieces=(Piece(0, 0, data),))])
    left = sys.getrefcount(data)
    assert left == references


def test_corrupt_records_can_still_be_repaired_after_garbage_collection(storage, log, tmp_path):
    flip(tmp_path, b"the members")
    flip(tmp_path, b"second")
    while not storage.erase("g", 0):
        storage.commit([])
    assert_restorable(storage, log, tmp_path)


def test_corrupt_entry_stays_repairable_when_later_entries_are_truncated(storage, log, tmp_path):
    flip(tmp_path, b"second")
    log.truncate(3)
    log.append(2, 1, b"other")
    storage.commit([Write("g", 2, None, 3, log.slice(3, 4))])
    assert_restorable(storage, log, tmp_path)


@pytest.mark.slow_cases
@pytest.mark.parametrize("side", "ab")
@pytest.mark.parametrize("pair", [1, 2])
def test_truncated_file_prevents_startup_only_if_it_may_have_held_the_newest_record(storage, log, tmp_path, pair, side):
    storage._apply(None, lambda _: storage.rows.seal_off())  # A write that bypassed the storage would look external.
    storage.forget_founders(["g"], b"the members")
    storage.commit([Write("g", 2, "n3")], [])
    storage.commit([], [])
    storage.rows.close()
    storage._failed = "killed"
    storage.close()
    os.truncate(tmp_path / f"raftplug.journal.00000{pair}.{side}", 20_000)
    if pair == 2:
        with pytest.raises(Corrupt, match="a newer term, vote or identity"):
            DirectoryStorage(tmp_path, "n1", is_quick=True)
        return
    with contextlib.closing(DirectoryStorage(tmp_path, "n1", is_quick=True)) as again:
        stored = again.load("g", repair=True)
        assert (stored.term, stored.vote, stored.repair) == (2, "n3", (3, 2))


@pytest.mark.parametrize("is_during_a_commit", [False, True])
@pytest.mark.parametrize("side", "ab")
@pytest.mark.parametrize("pauses", [(0, 0), (1, 0)])
@pytest.mark.parametrize("earlier_commits", [1, 2])  # The next commit takes the general or the fast path.
def test_external_truncation_is_detected_even_if_later_commits_extend_the_file(
    storage, log, tmp_path, monkeypatch, earlier_commits, pauses, side, is_during_a_commit
):
    """A commit checks the files only if there was a pause before it."""
    now = [time.monotonic()]
    monkeypatch.setattr(disk, "time", SimpleNamespace(monotonic=lambda: now[0]))
    storage.survive_truncation()
    sync = Files.sync

    def commit(pause_s):
        now[0] += pause_s
        index = log.append(1, 1, b"another")
        storage.commit([Write("g", 1, "n2", index, log.slice(index, index + 1))])

    def truncate():
        monkeypatch.setattr(Files, "sync", sync)
        os.truncate(tmp_path / f"raftplug.journal.000001.{side}", 100)

    for _ in range(earlier_commits):
        commit(0)
    if is_during_a_commit:
        monkeypatch.setattr(Files, "sync", lambda files, name: (sync(files, name), truncate()))
    else:
        truncate()
    commit(1)
    for pause_s in pauses:
        commit(pause_s)
    storage.verify()
    assert "was cut off" in storage.damage
