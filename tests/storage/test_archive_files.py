"""Tests for the log archive's files, and for `ArchiveReader`, which merges the files of several writers."""

from itertools import pairwise
from pathlib import Path
from random import Random

import pytest

from raftplug.core import Log
from raftplug.storage.archive import files
from raftplug.storage.archive.files import Contents, Source, read_file, write_file
from raftplug.storage.archive.reader import ArchiveError, ArchiveReader

CLUSTER = bytes(range(16))
GROUP = "Orders"


@pytest.fixture(autouse=True)
def on_both_cores(core, monkeypatch):
    monkeypatch.setattr(files, "core", core)


def add(folder, first, last, writer="a", time_us=7, source=Source.LEADER, term=1):
    log = Log()
    for index in range(1, last + 1):
        log.append(term, 1, b"%d" % index)
    contents = Contents(first, last, log.checksum_at(first - 1), log.slice(first, last + 1), [(first, time_us, source)])
    return write_file(folder, CLUSTER, GROUP, writer, contents)


def read(*folders, **options):
    return list(ArchiveReader(folders).entries(CLUSTER, GROUP, **options))


@pytest.mark.parametrize("seed", range(10))
def test_archive_reader_returns_an_entry_if_and_only_if_some_file_has_an_intact_copy(tmp_path, seed):
    random = Random(seed)
    good = set()
    for writer in "abc":
        for first, end in pairwise([1, *sorted(random.sample(range(2, 31), 3)), 31]):
            path = Path(add(tmp_path / writer, first, end - 1, writer).path)
            path.with_name("f.tmp").write_bytes(b"unfinished")
            if random.random() < 0.4:
                path.write_bytes(path.read_bytes()[:-1])
            else:
                good.update(range(first, end))
    after = random.randrange(10)
    entries = ArchiveReader(tmp_path.iterdir()).entries(CLUSTER, GROUP, after)
    for index in range(after + 1, 31):
        if index not in good:
            with pytest.raises(ArchiveError, match=f"damaged.*no other file has entry {index}:"):
                next(entries)
            break
        assert next(entries).payload == b"%d" % index
    assert next(entries, None) is None


def test_read_file_detects_a_corrupt_byte_or_truncation_at_every_offset(tmp_path):
    file = add(tmp_path, 2, 3)
    data = Path(file.path).read_bytes()
    random = Random(0)
    for at, byte in enumerate(data):
        for damaged in (data[:at], data[:at] + bytes([byte ^ random.randrange(1, 256)]) + data[at + 1 :]):
            Path(file.path).write_bytes(damaged)
            with pytest.raises(ArchiveError, match="damaged"):
                read_file(file)


def test_read_file_rejects_a_file_whose_name_has_the_wrong_cluster_group_or_index(tmp_path):
    file = add(tmp_path, 2, 3)
    for other in ({"cluster": bytes(16)}, {"group": "orders"}, {"last": 4}):
        with pytest.raises(ArchiveError, match=r"another cluster|renamed"):
            read_file(file._replace(**other))


def test_archive_reader_reports_the_missing_index_range_of_a_gap(tmp_path):
    add(tmp_path, 1, 3)
    add(tmp_path, 6, 7)
    with pytest.raises(ArchiveError, match="entries 4 to 5"):
        read(tmp_path)
    assert [entry.index for entry in read(tmp_path, after=5)] == [6, 7]


@pytest.mark.parametrize("first", [1, 2, 4])
def test_archive_reader_rejects_files_from_conflicting_histories(tmp_path, first):
    add(tmp_path, 1, 3)
    add(tmp_path, first, 6, "b", term=2)
    with pytest.raises(ArchiveError, match="another history"):
        read(tmp_path)


def test_archive_reader_rejects_histories_that_differ_only_in_the_last_entry(tmp_path):
    add(tmp_path, 1, 1)
    add(tmp_path, 1, 1, "b", term=2)
    with pytest.raises(ArchiveError, match="they differ in entry 1"):
        read(tmp_path)


def test_archive_reader_takes_an_entrys_timestamp_from_the_leader_before_any_follower(tmp_path):
    add(tmp_path, 1, 1, "a", 30, Source.LEADER)
    add(tmp_path, 1, 2, "b", 20, Source.FOLLOWER)
    add(tmp_path, 1, 2, "c", 25, Source.FOLLOWER)
    add(tmp_path, 1, 3, "d", 10, Source.LATE)
    assert [(entry.time_us, entry.is_late) for entry in read(tmp_path)] == [(30, False), (20, False), (10, True)]
