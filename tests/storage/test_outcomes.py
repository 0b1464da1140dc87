"""Tests that the record of applied entries' outcome checksums is bounded, and is trusted only where it is intact."""

from __future__ import annotations

import errno
import random
from array import array

import pytest

from raftplug.storage.outcome_file import OutcomeFile
from raftplug.storage.outcomes import Outcomes


def written(file: OutcomeFile, count: int) -> Outcomes:
    """Return a record of `count` entries, in which entry i has the checksum i."""
    outcomes = Outcomes(file, None)
    outcomes.of("g").is_complete = True
    outcomes.begin(7)
    for index in range(1, count + 1):
        outcomes.of("g").append(index, index, index, array("I", [index]))
    return outcomes


@pytest.mark.parametrize("seed", range(5))
def test_corrupt_result_checksum_file_loads_as_a_correct_prefix_marked_incomplete(seed: int) -> None:
    chance = random.Random(seed)
    for _ in range(100):
        file = OutcomeFile()
        written(file, 20)
        assert Outcomes(file, 7).of("g").is_complete
        at = chance.randrange(len(file.data))
        if chance.random() < 0.5:
            file.data[at] ^= 1 << chance.randrange(8)
        else:
            file.data[at:] = chance.randbytes(chance.randint(2, 60))
        record = Outcomes(file, 7).of("g")
        assert list(record.checksums) == list(range(1, record.last + 1)) and not record.is_complete


def test_result_checksum_file_stays_bounded_when_old_checksums_are_trimmed() -> None:
    file = OutcomeFile()
    record = written(file, 0).of("g")
    for first in range(1, 2_000_000, 1_000):
        record.append(first, first + 999, 0, array("I", range(1_000)))
        record.trim(first - 1)
        assert len(file.data) < 1_100_000
    assert Outcomes(file, 7).of("g").last == record.last


def test_result_checksums_that_a_full_disk_kept_from_being_appended_are_written_at_close() -> None:
    class Full(OutcomeFile):
        def append(self, data: bytes) -> int:
            raise OSError(errno.ENOSPC, "full")

    file = Full()
    outcomes = written(file, 3)
    assert not Outcomes(file, 7).of("g").is_complete
    outcomes.close()
    file.host_boot = b"another"
    record = Outcomes(file, 7).of("g")
    assert record.is_complete and list(record.checksums) == [1, 2, 3]
