"""A vacuum leaves no byte of a deleted row in a store's files, and never says so too early."""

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


def test_it_ends_only_after_a_reader_of_the_old_pages(store, tmp_path):
    with closing(store.file.open_reader()):
        assert not attempt(store)
        assert "still reads" in store.file.vacuum.obstacle
        assert has_key(tmp_path)
    assert attempt(store)
    assert not has_key(tmp_path)


def test_it_waits_for_room_on_the_disk(store, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1 << 20))
        assert not attempt(store)
    assert "free bytes" in store.file.vacuum.obstacle
    assert attempt(store)
    assert not has_key(tmp_path)


@pytest.mark.parametrize("piece_bytes", [1, 7, 100])
def test_the_search_finds_a_text_that_spans_pieces(piece_bytes):
    data = b"a single instance with " + KEY.encode()
    remnants = Remnants([KEY.encode()])
    remnants.search((data[start : start + piece_bytes] for start in range(0, len(data), piece_bytes)), now_us=0)
    assert remnants.first == [Remnant(Part.INSTANCE)]
