"""A vacuum erases every byte of a deleted row from a store's files, and reports success only after that."""

import shutil
from contextlib import closing
from types import SimpleNamespace

import pytest

from raftplug import codec
from raftplug.classes.remnants import Part, Remnant, Remnants
from raftplug.classes.store.row_file import FILE, RowFile
from raftplug.classes.store.store import Store, Table

KEY = "alice@example.com"
HEAD = codec.encode({"index": 1})


@pytest.fixture
def store(tmp_path):
    """A store from which a row was deleted."""
    with closing(Store(RowFile(tmp_path / FILE))) as store:
        table = Table(store, "objects")
        table.put("bob", None, 0, 0, b"stays")
        table.put(KEY, None, 0, 0, KEY.encode() * 500)
        store.commit(HEAD)
        table.delete(KEY)
        store.commit(HEAD)
        yield store
        assert table.get("bob").body == b"stays"


def attempt(store):
    store.file.vacuum.request(1)
    store.commit(HEAD)
    return store.file.vacuum.request(1)


def has_key(directory):
    return any(KEY.encode() in file.read_bytes() for file in directory.iterdir())


def test_vacuum_erases_a_deleted_key_only_after_old_readers_close(store, tmp_path):
    with closing(store.file.open_reader()):
        assert not attempt(store)
        assert "still reads" in store.file.vacuum.obstacle
        assert has_key(tmp_path)
    assert attempt(store)
    assert not has_key(tmp_path)


def test_vacuum_waits_for_free_disk_space(store, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1 << 20, total=1 << 40))
        assert not attempt(store)
    assert "free bytes" in store.file.vacuum.obstacle
    assert attempt(store)
    assert not has_key(tmp_path)


@pytest.mark.parametrize("piece_bytes", [1, 7, 100])
def test_search_for_erased_data_finds_a_string_that_spans_snapshot_pieces(piece_bytes):
    data = b"a single instance with " + KEY.encode()
    remnants = Remnants([KEY.encode()])
    remnants.search((data[start : start + piece_bytes] for start in range(0, len(data), piece_bytes)), now_us=0)
    assert remnants.first == [Remnant(Part.INSTANCE)]
