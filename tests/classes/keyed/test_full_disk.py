"""A quota or a limit on file sizes counts as a full disk, and any other I/O error does not."""

import errno
import os
import resource
import sqlite3
from contextlib import closing, contextmanager

import pytest

from raftplug import errors, space
from raftplug.classes.store.row_file import RowFile
from support.carts import Cart, Driven


@contextmanager
def files_limited_to(size):
    """Writes beyond this size fail with EFBIG, which SQLite reports as it does EDQUOT."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_file_size_limit_raises_out_of_space_and_reset_succeeds_once_it_is_lifted(tmp_path):
    carts = Driven(Cart, tmp_path)
    carts.call("a", "add", "tea")
    pieces = carts.snapshot()
    carts.call("b", "annotate", "x", 500_000)
    with files_limited_to(200_000):
        with pytest.raises(errors.OutOfSpace) as caught:
            carts.snapshot()
        assert not caught.value.reset()
    assert caught.value.reset()
    carts.machine.load_snapshot(1, 1, iter(pieces))
    assert carts.call("a", "add", "tea") == 2


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO])
def test_sqlite_io_error_counts_as_a_full_disk_only_if_a_probe_write_lacks_space(number, tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(number, os.strerror(number))

    assert not space.sqlite_lacks_space(sqlite3.SQLITE_IOERR_WRITE, tmp_path)
    monkeypatch.setattr(os, "pwrite", refuse)
    assert space.sqlite_lacks_space(sqlite3.SQLITE_IOERR_WRITE, tmp_path) == (number != errno.EIO)
    assert not space.sqlite_lacks_space(sqlite3.SQLITE_CORRUPT, tmp_path)
    assert not any(tmp_path.iterdir())


def test_row_file_enables_fullfsync_for_macos(tmp_path):
    with closing(RowFile(tmp_path / "rows.db")) as store:
        assert store.run("PRAGMA fullfsync") == store.run("PRAGMA checkpoint_fullfsync") == [(1,)]
