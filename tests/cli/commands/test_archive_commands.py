"""`raftplug log`, `verify` and `prune` on an archive, and the backup script's pruning."""

import json
import os
import random
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftplug import codec, core
from raftplug.base.constants import SESSION_TRANSITION, TRANSITION
from raftplug.classes import calls
from raftplug.cli import main, output
from raftplug.offline.points import shown_time
from raftplug.storage import snapshot_format
from raftplug.storage.archive.files import Contents, Source, write_file
from raftplug.storage.archive.reader import ArchiveReader
from raftplug.storage.backup_format import Writer
from raftplug.storage.log_blocks import split_block
from support.processes import invoke, succeeded

OURS = b"\x11" * 16
THEIRS = b"\x22" * 16


def time_us(index):
    return (1_800_000_000 + index) * 1_000_000


def time_of(index):
    return shown_time(time_us(index))


class History:
    """A log with one entry per second, from which the tests build archives and backups."""

    def __init__(self, transitions=range(1, 41), kind=TRANSITION, encode=codec.encode):
        self.log = core.Log()
        for transition in transitions:
            self.log.append(1, kind, encode(transition))
        entries = split_block(self.log.slice(1, self.log.last_index + 1), 1)
        self.checksums = [0, *(checksum for *_, checksum in entries)]

    def archive(self, directory, *ranges, cluster=OURS, group="g", source=Source.LEADER):
        paths = []
        for first, last in ranges or [(1, self.log.last_index)]:
            stamps = [(index, time_us(index), source) for index in range(first, last + 1)]
            contents = Contents(first, last, self.checksums[first - 1], self.log.slice(first, last + 1), stamps)
            paths.append(Path(write_file(directory, cluster, group, "a1", contents).path))
        return paths

    def backup(self, path, index, cluster=OURS):
        configuration = core.Configuration(["n1"], cluster_id=cluster).plain()
        state = [codec.encode(None)]
        stream = snapshot_format.contents(configuration, core.Sessions().snapshot(), snapshot_format.PLAIN, state)
        builder = snapshot_format.SnapshotBuilder(index, 1, self.checksums[index], 0, stream, 100_000)
        data = b"".join(piece.data for piece in iter(builder.next, None))
        writer = Writer(path, "g", builder.made())
        writer.write(data)
        writer.finish()
        return path


def run(*words, **environment):
    return invoke(*map(str, words), **environment)


def listed(*words, code=0):
    done = run("log", *words, "--json")
    assert done.returncode == code, done.stderr
    return [entry["index"] for entry in json.loads(done.stdout)["entries"]]


def damage(path):
    data = bytearray(path.read_bytes())
    data[-9] ^= 1
    path.write_bytes(data)


def test_log_selects_entries_by_time_and_index_across_the_archives_of_two_nodes(tmp_path):
    both = tmp_path / "a", tmp_path / "b"
    History().archive(both[0], (1, 10), (25, 40))
    History().archive(both[1], (5, 12), (13, 30))
    for first in range(1, 38):
        assert listed(*both, "--since", time_of(first), "--before", time_of(first + 2)) == [first, first + 1]
    assert listed(*both, "--from", 9, "--before", 12) == [9, 10, 11]
    assert f"   40  {time_of(40)}  transition     40\n" in run("log", *both).stdout
    assert "1 to 40" in succeeded(run("log", *both, "--since", time_of(41))).stderr
    succeeded(run("verify", *both))


@pytest.mark.parametrize("spoil", [damage, os.unlink])
def test_log_fails_on_missing_entries_only_if_the_selection_may_include_them(tmp_path, spoil):
    spoil(History().archive(tmp_path, (1, 10), (11, 20), (21, 30), (31, 40))[1])
    assert listed(tmp_path, code=1) == [*range(1, 11), *range(21, 41)]
    assert listed(tmp_path, "--since", time_of(15), code=1) == [*range(21, 41)]
    assert listed(tmp_path, "--since", time_of(22)) == [*range(22, 41)]
    assert listed(tmp_path, "--before", 11) == [*range(1, 11)]


def test_log_key_filter_matches_every_request_form_but_not_call_arguments(tmp_path):
    def forms(key, other):
        call = {"key": key, "call": ["pay", {"key": other, "call": []}]}
        transaction = {calls.ATOMICALLY: [{"key": "third", "call": ["pay"]}, call]}
        correction = {calls.CORRECT: {"reason": other, "revision": "1", "set": {}}}
        return [
            call,
            {"key": key, "call": {calls.ONCE: [other, 60, ["pay"]]}},
            {calls.DELETE: key},
            transaction,
            {calls.ATOMICALLY: [{calls.DELETE: key}]},
            {calls.HANDLING: [other, {calls.ONCE: [other, 60, transaction, False], calls.MARKS: []}]},
            {"key": key, "call": correction},
            {"key": key, calls.UNMIGRATED: correction},
        ]

    malformed = [{calls.ATOMICALLY: "al"}, {calls.ONCE: ["al"]}, {"key": ["al"], "call": 1}, "al", None]
    History([*forms("al", "alice"), *forms("alice", "al"), *malformed]).archive(tmp_path)
    assert listed(tmp_path, "--key", "al") == [*range(1, 9)]


@pytest.mark.parametrize("is_terminal", [False, True])
def test_log_prints_utf8_bytes_as_text_and_escapes_control_characters(tmp_path, monkeypatch, is_terminal):
    monkeypatch.setattr(output, "is_terminal", lambda: is_terminal)
    text = "\x1b]0;title\x07\x9b\x7f\u202e\r\n{0}"
    History([{text: [text.encode(), b"cfg/", b"\xff"]}]).archive(tmp_path)
    _, line = succeeded(run("log", tmp_path)).stdout.splitlines()
    assert line.isprintable()
    assert json.loads(line.partition("transition")[2]) == {text: [text, "cfg/", {"base64": "/w=="}]}


def test_log_marks_retried_requests_and_inexact_timestamps(tmp_path):
    def request(sequence):
        return core.encode_transition(0, 7, sequence, 0, codec.encode("debit"))

    History([1, 2, 1], SESSION_TRANSITION, request).archive(tmp_path, source=Source.LATE)
    _, *lines = run("log", tmp_path).stdout.splitlines()
    assert ["retry of entry 1" in line for line in lines] == [False, False, True]
    assert all("or earlier" in line for line in lines)
    assert "no exact time" in run("log", tmp_path, "--before", time_of(2)).stderr


def test_log_rejects_an_ambiguous_or_invalid_selection(tmp_path):
    History().archive(tmp_path)
    History().archive(tmp_path, (3, 4), cluster=THEIRS)
    theirs = tmp_path / THEIRS.hex()
    assert listed(theirs) == [3, 4]
    for *words, reason in [
        (tmp_path, f"{THEIRS.hex()} ({time_of(3)} to {time_of(4)})"),
        (theirs, "--group", "h", "it has g"),
        (theirs, "--since", "noon", "not a time"),
        (theirs, "--since", time_of(4), "--before", time_of(3), "must be earlier"),
        (theirs / "group-g", "--since", time_of(4), "archive_dir"),
        (theirs / "group-g", "one group's folder"),
    ]:
        done = run("log", *words)
        assert (done.returncode, done.stdout) == (2, "") and reason in done.stderr, done


def test_verify_reports_each_fault_once_even_if_another_copy_is_good(tmp_path):
    _, copy, only, _, _ = History().archive(tmp_path, (1, 10), (2, 9), (11, 15), (16, 20), (25, 30))
    History(range(40)).archive(tmp_path, (31, 40))
    damage(copy)
    damage(only)
    done = run("verify", tmp_path, "--json")
    assert done.returncode == 1
    expected = [copy.name, only.name, "21 to 24", "another history"]
    for text, problem in zip(expected, json.loads(done.stdout)["problems"], strict=True):
        assert text in problem


def test_verify_reports_whether_other_files_cover_a_corrupt_archive_file(tmp_path):
    for path, is_covered in zip(History().archive(tmp_path, (2, 9), (1, 10)), [True, False], strict=True):
        damage(path)
        done = run("verify", tmp_path)
        assert done.returncode == 1 and ("other files have all" in done.stderr) == is_covered


def test_verify_and_log_report_unread_gzipped_files_and_nested_archives(tmp_path):
    _, newest = History().archive(tmp_path, (1, 10), (11, 20))
    History().archive(tmp_path / "copy")
    succeeded(run("verify", tmp_path, tmp_path / "copy"))
    newest.rename(f"{newest}.gz")
    for command, code in [("verify", 1), ("log", 0)]:
        done = run(command, tmp_path)
        assert done.returncode == code and ".log.gz and 1 more are not read" in done.stderr


def test_log_warns_if_the_selection_starts_before_the_oldest_archived_entry(tmp_path):
    History().archive(tmp_path, (11, 20))
    for words in [("--since", time_of(5)), ("--since", time_of(5), "--before", time_of(7)), ("--from", 5)]:
        assert f"begins only with entry 11 at {time_of(11)}" in run("log", tmp_path, *words).stderr
    for words in [(), ("--since", time_of(12)), ("--from", 11)]:
        assert not run("log", tmp_path, *words).stderr


def test_restore_does_not_replay_an_archive_that_may_belong_to_another_cluster(tmp_path):
    History().archive(tmp_path, (21, 40), cluster=THEIRS)
    backup = History().backup(tmp_path / "backup", 20, cluster=b"")
    words = "restore", backup, "--archive", tmp_path, "--id", "n1", "--peers", "n1", "--data-dir", tmp_path / "n1"
    assert "may be from another cluster" in run(*words).stderr
    History().archive(tmp_path, (1, 20))
    assert "has later entries than the backup" in run(*words).stderr
    assert "up to entry 20 " in succeeded(run(*words, "--allow-incomplete")).stdout


@pytest.mark.parametrize("seed", range(5))
def test_prune_deletes_only_files_before_the_oldest_backup_of_the_same_cluster_and_group(tmp_path, seed):
    chance, history = random.Random(seed), History()
    for _node in range(3):
        ends = sorted(chance.sample(range(1, 40), 5))
        history.archive(tmp_path, *zip([1, *(end + 1 for end in ends)], [*ends, 40], strict=True))
    others = history.archive(tmp_path, (1, 1), cluster=THEIRS) + history.archive(tmp_path, (1, 1), group="h")
    indexes = chance.sample(range(5, 41), 3)
    succeeded(run("prune", *(history.backup(tmp_path / str(index), index) for index in indexes), "--archive", tmp_path))
    reader = ArchiveReader([tmp_path])
    for index in indexes:
        assert len(list(reader.entries(OURS, "g", index, history.checksums[index]))) == 40 - index
    assert all(file.last >= min(indexes) for file in reader.files(OURS, "g"))
    assert all(path.exists() for path in others)
    succeeded(run("verify", tmp_path))


def test_prune_keeps_the_archive_file_that_ends_at_the_backup_index(tmp_path):
    older, last = History().archive(tmp_path, (1, 19), (20, 20))
    succeeded(run("prune", History().backup(tmp_path / "backup", 20), "--archive", tmp_path))
    assert last.exists() and not older.exists()


@pytest.mark.parametrize(("index", "text"), [(5, "0 files"), (15, "1 file"), (25, "2 files")])
def test_prune_counts_the_deleted_files_in_correct_english(tmp_path, index, text):
    History().archive(tmp_path, (1, 10), (11, 20), (21, 30))
    done = succeeded(run("prune", History().backup(tmp_path / "backup", index), "--archive", tmp_path))
    assert f"deleted {text} with" in done.stdout


@pytest.mark.parametrize("first", [21, 22])
def test_prune_warns_of_a_gap_between_the_backup_and_the_archive(tmp_path, first):
    History().archive(tmp_path, (first, 40))
    done = succeeded(run("prune", History().backup(tmp_path / "backup", 20), "--archive", tmp_path))
    assert ("cannot bring" in done.stderr) == (first == 22)


def test_prune_reads_a_backup_from_stdin_and_uses_the_configured_archive_dir(tmp_path):
    History().archive(tmp_path / "n2", (1, 10), (11, 40))
    (config := tmp_path / "raftplug.toml").write_text("[raftplug]\narchive_dir = './${id}'")
    backup = History().backup(tmp_path / "backup", 20).read_bytes()
    done = CliRunner().invoke(main, ["prune", "-", "--id", "n2", "--config", str(config)], backup)
    assert done.exit_code == 0 and listed(tmp_path / "n2")[0] == 11, done.output


@pytest.mark.parametrize("is_ambiguous", [False, True])
def test_prune_matches_a_backup_without_a_cluster_id_by_checksum_unless_ambiguous(tmp_path, is_ambiguous):
    ours, _ = History().archive(tmp_path, (1, 10), (11, 40))
    theirs, _ = (History() if is_ambiguous else History(range(40))).archive(tmp_path, (1, 10), (11, 40), cluster=THEIRS)
    succeeded(run("prune", History().backup(tmp_path / "backup", 20, cluster=b""), "--archive", tmp_path))
    assert theirs.exists() and ours.exists() == is_ambiguous


def test_prune_deletes_nothing_if_a_backup_is_corrupt_missing_or_unrelated(tmp_path):
    history = History()
    files = history.archive(tmp_path, (1, 10), (11, 40))
    good = history.backup(tmp_path / "good", 30)
    damage(damaged := history.backup(tmp_path / "damaged", 20))
    for *backups, code in [
        (good, damaged, 1),
        (good, History(range(40)).backup(tmp_path / "early", 2, cluster=b""), 0),
        (History(range(40)).backup(tmp_path / "unknown", 30, cluster=b""), 0),
        (history.backup(tmp_path / "foreign", 30, cluster=THEIRS), 0),
        (History(range(40)).backup(tmp_path / "forked", 30), 2),
        (2,),
    ]:
        assert run("prune", *backups, "--archive", tmp_path).returncode == code
        assert all(path.exists() for path in files)
    assert "no archive to prune" in succeeded(run("prune", damaged)).stderr


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize(
    ("older", "keep", "oldest_entry"),
    [
        ("raftplug-20200101T030000Z.backup", 1, 21),
        ("raftplug-20200101T030000Z.backup", 2, 11),
        ("raftplug-20200101T030000Z.backup", 3, 1),
        ("before upgrade.backup", 1, 11),
    ],
)
def test_backup_script_prunes_the_archive_up_to_the_oldest_retained_backup(tmp_path, older, keep, oldest_entry):
    history, archive = History(), tmp_path / "archive"
    history.archive(archive, (1, 10), (11, 20), (21, 40))
    history.backup(tmp_path / older, 15)
    history.backup(tmp_path / "new", 30)
    (tmp_path / "raftplug.toml").write_text(f"[raftplug]\narchive_dir = '{archive}'")
    program = tmp_path / "raftplug"
    real = f'exec {shlex.quote(sys.executable)} -m raftplug "$@"'
    program.write_text(f'#!/bin/sh\ncase $1 in backup) cp new "$2" ;; prune) {real} ;; esac\n')
    program.chmod(0o755)
    command = [Path(__file__).parents[3] / "deploy/raftplug-backup", tmp_path, str(keep), "--config", "raftplug.toml"]
    subprocess.run(command, cwd=tmp_path, env={**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"}, check=True)
    assert listed(archive)[0] == oldest_entry


def test_piped_log_output_keeps_unicode_and_escapes_control_characters(tmp_path):
    History(["Zürich", "東京".encode(), "\x1b\x9b\u202e"]).archive(tmp_path)
    values = [line.split()[-1] for line in run("log", tmp_path).stdout.splitlines()[1:]]
    assert values == ['"Zürich"', '"東京"', r'"\u001b\u009b\u202e"']
    assert run("log", tmp_path, "--json").stdout.isascii()
