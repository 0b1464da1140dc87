"""Tests for the bookmark: after a graceful shutdown, startup skips a large journal's older files if none changed."""

import os
import random

import pytest

from raftplug.storage.journal import journal
from raftplug.storage.journal.bookmark import BOOKMARK
from raftplug.storage.journal.files import Files
from raftplug.storage.journal.journal import Journal
from raftplug.storage.journal.opening import Opened, name_of
from raftplug.storage.rows import Delete, Put


@pytest.fixture(autouse=True)
def any_size(monkeypatch):
    monkeypatch.setattr(journal, "_BOOKMARKED_BYTES", 0)


def files_of(path):
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return Files(descriptor)
    finally:
        os.close(descriptor)


def run(path, chance, count=30):
    """Start as a node does, write some rows, and stop cleanly."""
    files = files_of(path)
    if is_new := not files.names():
        Journal.make(files)
    rows = Journal(files, str(path), is_quick=True)
    rows.begin(is_new)
    assert BOOKMARK not in files.names()
    for _ in range(count):
        table, number = chance.choice(("piece", "log")), chance.randrange(20)
        change = Put(table, "g", number, chance.randbytes(60_000))
        change = chance.choice((change, change, Delete(table, "g", number, number + 9)))
        rows.apply([change, Put("state", chance.choice("gh"), 0, chance.randbytes(9))])
    rows.finish()
    rows.close()


def opened(path, is_quick):
    """Return the state that startup finds, and how many segment files it reads."""
    files, names = files_of(path), []
    read = files.read
    files.read = lambda name: names.append(name) or read(name)
    try:
        found = Opened(files, str(path), is_quick=is_quick)
    finally:
        files.close()
    live, large, small = found.index.plain()
    rows = sorted(each for each in large if each[2]), sorted(small), live, found.index.digest
    state = {
        name: getattr(found, name) for name in ("last", "pair", "first_sequence", "ends", "headers", "held", "lost")
    }
    return (rows, state), sum(name.endswith((".a", ".b")) for name in names)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_startup_after_a_clean_shutdown_reads_only_two_files_and_matches_a_full_scan(tmp_path, seed):
    chance = random.Random(seed)
    for count in (60, 0, 1, 60, 60):
        run(tmp_path, chance, count)
        (quick, few), (whole, many) = opened(tmp_path, True), opened(tmp_path, False)
        assert quick == whole and few == 2 < many


@pytest.mark.parametrize("damaged", ["oldest", "newest", "bookmark", "empty bookmark"])
def test_startup_scans_the_whole_journal_if_a_file_was_modified_after_a_clean_shutdown(tmp_path, damaged):
    run(tmp_path, random.Random(0))
    begins = opened(tmp_path, True)[0][1]["first_sequence"]
    file = tmp_path / {"oldest": name_of(min(begins), 0), "newest": name_of(max(begins), 0)}.get(damaged, BOOKMARK)
    before, data = file.stat(), file.read_bytes()
    file.write_bytes(b"" if damaged == "empty bookmark" else data[:-1] + bytes([data[-1] ^ 1]))
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns + 1))
    assert opened(tmp_path, True) == opened(tmp_path, False)
