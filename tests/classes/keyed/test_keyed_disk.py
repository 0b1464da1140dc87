"""Tests for the file of keyed objects: its size, and the record of changed keys from which patches are built."""

import sqlite3
from contextlib import closing
from random import Random

import pytest

import raftplug
from raftplug.classes import calls
from raftplug.classes.store import changes, store
from raftplug.classes.store.store import FILE, damage_of
from support.carts import Cart, Driven

MB = 1 << 20


class Blob(raftplug.Replicated):
    data = b""

    @raftplug.replicated
    def put(self, data):
        self.data = data

    def get(self):
        return self.data


def size(directory):
    return sum(each.stat().st_size for each in directory.iterdir())


def save(driven):
    driven.machine.checkpoint(driven.at.index, 1, b"note")
    return driven.at.index


def empty_out(driven):
    for number in range(1, 24):
        driven.apply({calls.DELETE: str(number)})
    save(driven)


@pytest.fixture
def blobs(tmp_path):
    blobs = Driven(Blob, tmp_path)
    for number in range(24):
        blobs.call(str(number), "put", Random(number).randbytes(MB // 2))
    save(blobs)
    assert 12 * MB < size(tmp_path) < 17 * MB
    yield blobs
    blobs.machine.close()


def test_file_shrinks_at_the_next_checkpoint_after_objects_are_deleted(blobs, tmp_path):
    empty_out(blobs)
    assert size(tmp_path) < MB
    assert blobs.read("0", "get") == Random(0).randbytes(MB // 2)


@pytest.mark.slow
def test_open_snapshot_stream_stays_complete_and_the_file_shrinks_afterwards(blobs, tmp_path):
    stream = blobs.machine.stream_snapshot(blobs.at.index, 1)
    empty_out(blobs)
    pieces = list(stream)
    save(blobs)
    assert size(tmp_path) < MB
    blobs.restart(pieces=pieces)
    assert blobs.read("7", "get") == Random(7).randbytes(MB // 2)


@pytest.mark.slow
def test_a_file_of_an_earlier_release_shrinks_and_keeps_its_rows(blobs, tmp_path, monkeypatch):
    pieces = blobs.snapshot()
    blobs.machine.close()
    with closing(sqlite3.connect(tmp_path / FILE)) as db:
        db.executescript("DROP TABLE changes; DROP INDEX objects_tag; PRAGMA auto_vacuum=NONE; VACUUM;")
        db.execute("ALTER TABLE saved DROP COLUMN row_sum")
    monkeypatch.delattr(store.Store, "_replace")
    blobs.restart(pieces=pieces)
    empty_out(blobs)
    assert size(tmp_path) < MB
    assert blobs.read("0", "get") == Random(0).randbytes(MB // 2)
    blobs.machine.close()
    assert damage_of(tmp_path / FILE) is None


def test_listing_the_distinct_row_tags_of_a_table_does_not_scan_every_row(tmp_path):
    carts, steps = Driven(Cart, tmp_path), []
    for number in range(300):
        carts.call(str(number), "add", "tea")
    carts.machine.store.run("SELECT 1")  # Writes the buffered rows to the file.
    carts.machine.store.file._db.set_progress_handler(lambda: steps.append(1), 1)
    assert len(carts.machine._table.tags()) == 1
    assert len(steps) < 100


def test_list_of_keys_changed_since_a_checkpoint_is_available_only_for_recent_checkpoints(tmp_path, monkeypatch):
    monkeypatch.setattr(changes, "_MAX_BYTES", 1_000)
    blobs, saved = Driven(Blob, tmp_path), []
    for number in range(100):
        blobs.call(str(number), "put", b"x")
        saved.append(save(blobs))
    assert blobs.machine.patches.doubtful(saved[0]) is None
    assert blobs.machine.patches.doubtful(saved[-3]).keys == {"objects": {b"98", b"99"}}


def test_incremental_snapshot_cannot_start_from_a_checkpoint_with_rows_that_lack_a_schema(tmp_path):
    blobs = Driven(Blob, tmp_path, logs_schemas=False)
    blobs.call("a", "put", b"x")
    early = [save(blobs)]
    blobs.apply_schema(blobs.machine.own_schema())
    blobs.call("b", "put", b"x")
    early.append(save(blobs))
    blobs.sleep(1)
    after = save(blobs)
    assert [*map(blobs.machine.patches.doubtful, early)] == [None, None]
    assert blobs.machine.patches.doubtful(after).low == after


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_incremental_snapshot_makes_a_randomly_diverged_replica_equal_to_the_sender(tmp_path, seed):
    chance, keys = Random(seed), [f"key {number}" for number in range(12)]
    one, donor = Driven(Cart, tmp_path / "one", cache_objects=2), Driven(Cart, tmp_path / "donor")

    def act(*machines):
        for _ in range(chance.randrange(1, 8)):
            key, call = chance.choice(keys), chance.choice([["add", "tea"], ["checkout"], ["checkout_in", 1], None])
            once = {calls.ONCE: [str(chance.random()), 2, call]}
            transition = {"key": key, "call": chance.choice([call, once])} if call else {calls.DELETE: key}
            for each in machines:
                each.outcome("apply", transition)
                each.sleep(0.4)

    def state(driven):
        query = "SELECT key, due, size, body FROM {} ORDER BY key".format
        tables = [driven.machine.store.run(query(name)) for name in ("receipts", "messages")]
        return [driven.read(key, "whole") for key in keys], tables, driven.machine.digest(), driven.machine.due()

    save(donor)
    for _ in range(5):
        act(one, donor)
        sure = save(one)
        act(one)
        if chance.random() < 0.5:
            one.machine.store.run("SELECT 1")  # Spills the changed rows into the file's open transaction.
            act(one)
        for _ in range(chance.randrange(1, 3)):
            act(donor)
            save(donor)
        patch = list(donor.machine.patches.make(one.machine.patches.doubtful(sure).low, verifies=False)[1])
        assert one.machine.patches.fit(sure, iter(patch)).has_same_rows
        one.machine.load_snapshot(donor.at.index, 1, iter(patch))
        one.at.index, one.at.time_us = donor.at.index, donor.at.time_us
        assert state(one) == state(donor)


@pytest.mark.parametrize("verifies", [False, True])
def test_patch_that_would_leave_other_rows_than_the_sources_must_be_verified(tmp_path, verifies):
    one, donor = (Driven(Blob, tmp_path / name) for name in ("one", "donor"))
    for each, data in (one, b"one"), (donor, b"two"):
        each.call("old", "put", data)
        sure = save(each)
    donor.call("new", "put", b"new")
    save(donor)
    fit = one.machine.patches.fit(sure, donor.machine.patches.make(sure, verifies)[1])
    assert (fit.is_partial, fit.has_same_rows, fit.may_apply) == (False, False, verifies)


def test_rows_of_old_and_new_schemas_are_readable_after_an_incremental_snapshot(tmp_path):
    edited = type(Blob)("Blob", (Blob,), {"__module__": __name__, "__init__": lambda self: setattr(self, "added", 7)})
    one, donor = (Driven(Blob, tmp_path / name) for name in ("one", "donor"))
    for each in (one, donor):
        each.call("old", "put", b"old")
        sure = save(each)
    donor.restart(edited)
    donor.call("new", "put", b"new")
    save(donor)
    one.machine.load_snapshot(donor.at.index, 1, donor.machine.patches.make(sure)[1])
    assert [one.read(key, "get") for key in ("old", "new", "none")] == [b"old", b"new", b""]
    for each in (one, donor):
        each.sleep(1)
    assert one.machine.digest() == donor.machine.digest()
