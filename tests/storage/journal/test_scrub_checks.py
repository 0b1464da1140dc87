"""Tests that scrubbing an open journal detects corruption in any record, and reports no false positives."""

import errno
import os
import random
from contextlib import closing
from unittest.mock import Mock

import pytest

from raftplug import system
from raftplug.storage import scrub
from raftplug.storage.disk import DirectoryStorage
from raftplug.storage.journal.opening import FILE_NAME, name_of
from raftplug.storage.journal.segment import records
from raftplug.storage.rows import Put


@pytest.fixture
def storage(tmp_path):
    opened = DirectoryStorage(tmp_path / "n1", "n1", cluster=bytes(16), bootstrap=True)
    with closing(opened):
        for number in range(30):
            opened.rows.apply([Put("log", "a", number, b"x" * 30_000)])
        yield opened
        opened.forked()  # Otherwise closing it would report the test's writes.


def damaged(storage, between_steps=lambda: None):
    names = []
    for _ in scrub.check_journal(storage, lambda name, text: names.append(name)):
        between_steps()
    return names


@pytest.mark.slow
def test_scrub_detects_a_flipped_bit_in_any_record_or_header(storage, tmp_path):
    draw = random.Random(1)
    spans = [(FILE_NAME, 0, 30)]
    for header in storage.durable_records():
        name = name_of(header.number, header.side)
        spans.append((name, 0, 48))
        spans += [(name, each.start, each.end) for each in records((tmp_path / "n1" / name).read_bytes(), header.seed)]
    assert len(spans) > 30
    for name, start, end in spans:
        with open(tmp_path / "n1" / name, "r+b") as file:
            at = draw.randrange(start, end)
            good = os.pread(file.fileno(), 1, at)
            os.pwrite(file.fileno(), bytes([good[0] ^ 1 << draw.randrange(8)]), at)
            assert damaged(storage) == [name]
            os.pwrite(file.fileno(), good, at)
    assert not damaged(storage)


@pytest.mark.parametrize(
    "harm", [os.unlink, lambda path: os.truncate(path, 5000), lambda path: os.truncate(path, 1 << 30)]
)
def test_scrub_detects_a_missing_or_resized_journal_file(storage, tmp_path, harm):
    harm(tmp_path / "n1" / name_of(1, 0))
    assert damaged(storage) == [name_of(1, 0)]


def test_scrub_detects_a_lost_write_of_the_newest_record(storage, tmp_path):
    file = tmp_path / "n1" / storage.rows.written[1]
    before = file.read_bytes()
    for number in (30, 31):
        storage.rows.apply([Put("log", "a", number, b"x")])
    file.write_bytes(before)
    assert damaged(storage) == [file.name]


def test_scrub_reports_no_corruption_during_commits_and_file_removals(storage):
    draw = random.Random(1)
    before = storage.durable_records().keys()

    def overwrite_rows():
        storage.rows.apply([Put("log", "a", draw.randrange(30), b"y" * 30_000) for _ in range(3)])
        storage.rows.purge(1)

    assert not damaged(storage, overwrite_rows)
    assert before - storage.durable_records().keys()
    assert not damaged(storage)


def test_scrub_reports_eio_as_corruption_but_raises_on_emfile(storage, monkeypatch):
    def fail(path):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(scrub, "read_uncached", fail)
    code = errno.EIO
    assert name_of(1, 0) in damaged(storage)
    code = errno.EMFILE
    with pytest.raises(OSError, match="open files"):
        damaged(storage)


@pytest.mark.parametrize("size", [0, 1, 4096, 256 << 10, 300_001])
def test_read_uncached_returns_the_whole_file_at_any_size(tmp_path, size):
    data = random.Random(size).randbytes(size)
    (tmp_path / "file").write_bytes(data)
    assert b"".join(system.read_uncached(tmp_path / "file")) == data


def test_read_scrub_time_returns_none_for_a_corrupt_file_until_it_is_rewritten(tmp_path):
    draw = random.Random(1)
    for size in range(40):
        (tmp_path / "scrubbed").write_bytes(draw.randbytes(size))
        assert scrub.read_scrub_time(str(tmp_path)) is None
        scrub.write_scrub_time(str(tmp_path), size)
        assert scrub.read_scrub_time(str(tmp_path)) == size


def test_read_scrub_time_returns_none_for_a_truncated_file(tmp_path):
    scrub.write_scrub_time(str(tmp_path), 1_800_000_000_000)
    os.truncate(tmp_path / "scrubbed", 9)
    assert scrub.read_scrub_time(str(tmp_path)) is None


def test_check_journal_counts_every_byte_and_yields_after_each_record(storage, tmp_path):
    durable = storage.durable_records()
    names = [FILE_NAME, *(name_of(header.number, header.side) for header in durable)]
    steps = list(scrub.check_journal(storage, lambda name, text: pytest.fail(text)))
    assert sum(steps) == sum((tmp_path / "n1" / name).stat().st_size for name in names)
    assert steps.count(0) >= sum(map(len, durable.values())) >= 30


@pytest.mark.parametrize("error", [OSError(errno.EIO, "a bad sector"), OSError("a bad sector")])
def test_check_journal_reports_a_read_error_with_its_reason(storage, monkeypatch, error):
    monkeypatch.setattr(scrub, "read_uncached", Mock(side_effect=error))
    reports = {}
    list(scrub.check_journal(storage, reports.__setitem__))
    assert reports[FILE_NAME].endswith(f"{FILE_NAME} could not be read (a bad sector)")


def test_check_snapshot_yields_a_byte_count_for_each_piece(monkeypatch):
    monkeypatch.setattr(scrub.snapshot_format, "verify", lambda snapshot, pieces: pieces)
    assert list(scrub.check_snapshot(Mock(), "a", Mock(size=300, count=3))) == [100] * 3
