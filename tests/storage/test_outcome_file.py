"""Tests for when the outcome file, with the checksums of applied entries' results, is trusted, rewritten or synced."""

import os
from array import array
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftplug.base.constants import CLAIM
from raftplug.base.ids import group_number
from raftplug.storage import outcome_file
from raftplug.storage.outcome_file import DirectoryOutcomeFile, OutcomeFile
from raftplug.storage.outcomes import _ROW_CLAIM, Outcomes, _row


@pytest.fixture
def file():
    file = OutcomeFile()
    file.replace = Mock(wraps=file.replace)
    return file


def begun(file):
    outcomes = Outcomes(file, None)
    outcomes.of("g").is_complete = True
    outcomes.begin(7)
    return outcomes.of("g")


@pytest.mark.parametrize(("index", "added", "kept"), [(2, [6], [5, 6]), (3, [6], [6]), (2, [], []), (1, [], [])])
def test_gap_in_applied_indexes_drops_the_earlier_result_checksums(file, index, added, kept):
    record = begun(file)
    record.append(1, 1, 0, array("I", [5]))
    record.append(index, index, 0, array("I", added))
    assert [*record.checksums] == [*Outcomes(file, 7).of("g").checksums] == kept


def test_trim_drops_result_checksums_only_up_to_the_given_index(file):
    (record := begun(file)).append(5, 7, 0, array("I", [5, 6, 7]))
    record.trim(3)
    record.trim(5)
    assert [*record.checksums] == [6, 7]


@pytest.mark.parametrize(("kind", "size"), [(_ROW_CLAIM, 4), (99, CLAIM.size)])
def test_loading_the_result_checksum_file_skips_a_truncated_row_or_one_of_unknown_kind(file, kind, size):
    begun(file)
    file.append(_row(kind, bytes(size), group_number("g"), 9))
    assert (record := Outcomes(file, 7).of("g")).is_complete and not record.last


@pytest.mark.parametrize("boot", [b"", b"known"])
def test_unclosed_result_checksum_file_is_trusted_only_if_a_boot_id_rules_out_a_host_reboot(file, boot):
    file.host_boot = boot
    begun(file)
    assert Outcomes(file, 7).of("g").is_complete == bool(boot)


def test_result_checksum_file_with_an_unknown_format_version_is_ignored(file):
    begun(file).append(1, 1, 0, array("I"))
    file.data = file.data.replace(b"outcomes 1", b"outcomes 2")
    assert not Outcomes(file, 7).of("g").last


def test_reopening_and_restarting_leave_the_result_checksum_file_unchanged(file):
    begun(file)
    before = file.read()
    Outcomes(file, 7).close()
    assert file.read() == before
    Outcomes(file, 7).store(7)
    Outcomes(file, 7).begin(7)
    assert file.read() == before


def test_result_checksum_file_is_synced_only_for_a_new_divergence_or_an_entry_marked_to_skip(file):
    record = begun(file)
    for index in (5, 5, 0):
        record.set_diverged(index)
    record.marks[1] = 1
    record.rewrite()
    assert [call.args[1] for call in file.replace.call_args_list] == [False, True, False, True]


def test_repeated_write_errors_are_retried_rarely_and_logged_once(file, caplog):
    record = begun(file)
    file.append, file.replace.side_effect = lambda _: 1, OSError
    for _ in range(600):
        record.save()
    assert (file.replace.call_count, len(caplog.records)) == (3, 1)


@pytest.mark.parametrize("durably", [False, True])
def test_replacing_the_result_checksum_file_syncs_it_and_its_directory_only_on_request(
    tmp_path, monkeypatch, request, durably
):
    place, synced = os.open(tmp_path, os.O_RDONLY), []
    request.addfinalizer(lambda: os.close(place))
    monkeypatch.setattr(outcome_file, "sync_all", synced.append)
    (file := DirectoryOutcomeFile(SimpleNamespace(descriptor=place))).replace(b"x", durably)
    (descriptor,) = file.append.args
    monkeypatch.setattr(outcome_file, "os", watched := Mock(wraps=os))
    file.close()
    file.close()
    watched.close.assert_called_once_with(descriptor)
    assert synced == [descriptor, place] * durably


@pytest.mark.parametrize("platform", ["darwin", "linux"])
def test_reading_the_hosts_boot_id_uses_a_subprocess_only_on_macos(monkeypatch, platform):
    monkeypatch.setattr(outcome_file, "sys", SimpleNamespace(platform=platform))
    monkeypatch.setattr("subprocess.run", lambda *_, **__: SimpleNamespace(stdout=b"id\n"))
    assert (outcome_file.boot_of_host.__wrapped__() == b"id") == (platform == "darwin")
