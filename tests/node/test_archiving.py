"""Tests for `archive_dir`: nodes copy committed entries to an archive.  `cluster` runs three nodes on virtual time."""

import contextlib
import errno
import io
import os
import shutil
import tempfile
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftplug import Node, Settings, Snapshot, StateMachine
from raftplug.config.config import Config
from raftplug.errors import InvalidArgument, RaftplugError
from raftplug.node.archiving import archiver, spool, writer
from raftplug.runtime.threads import here
from raftplug.storage.archive.reader import ArchiveReader
from raftplug.storage.journal.pairs import Pairs
from raftplug.testing import VirtualCluster
from support.deployment import IDS, Deployment
from support.replays import back_up


class Counter(StateMachine):
    """A state machine without logged time."""

    count = 0

    def apply_transition(self, transition):
        self.count += 1

    def create_snapshot(self, index, term):
        return Snapshot(index, term, b"%d" % self.count)

    def set_snapshot(self, snapshot):
        self.count = int(snapshot.data)


@pytest.fixture
def folder():
    with tempfile.TemporaryDirectory() as parent:  # On the nodes' file system, which `tmp_path` need not be.
        yield Path(parent, "archive")


@pytest.fixture
def cluster(folder):
    # Without `strict_outcomes`, the first snapshot follows the 20th entry.
    settings = Settings(
        archive_dir=folder, snapshot_entries=20, keep_entries=2, max_backup_age_ms=600_000, strict_outcomes=0
    )
    with VirtualCluster(Counter, settings) as cluster:
        cluster.leader()
        yield cluster


@contextlib.contextmanager
def broken(how):
    repaired = here.clock.event()

    def write_file(*_):
        if how == "hangs":
            repaired.wait()
        raise OSError(errno.ENOSPC, "full")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(writer, "write_file", write_file)
        try:
            yield
        finally:
            repaired.set()
            here.clock.sleep(0.01)  # The threads of stopped nodes fail and end, as they would with their processes.


def write(cluster, numbers):
    for number in numbers:
        cluster.client.propose(f"call #{number}")


def calls(folder):
    reader = ArchiveReader([folder])
    (id,) = reader.clusters()
    return [entry for entry in reader.entries(id, "default", 0, 0) if b"call #" in entry.payload]


def archived(folder):
    return [int(entry.payload.rpartition(b"#")[2]) for entry in calls(folder)]


def problems(cluster):
    codes = (each["code"] for node in cluster.nodes.values() for each in node.status()["problem_details"])
    return {code for code in codes if code.startswith("archive")}


def test_each_entry_is_archived_with_a_time_between_its_request_and_its_response(cluster, folder):
    times = [here.clock.wall_us()]
    for number in range(50):
        write(cluster, [number])
        times.append(here.clock.wall_us())
    cluster.sleep(10)
    for entry, (called, answered) in zip(calls(folder), pairwise(times), strict=True):
        assert called <= entry.time_us < answered and not entry.is_late
    assert os.name != "posix" or not any(path.stat().st_mode & 0o077 for path in [folder, *folder.rglob("*")])


def test_an_idle_cluster_archives_without_waking_a_group_and_then_writes_nothing(cluster, folder):
    write(cluster, [0])
    cluster.sleep(5)
    drivers = [node._runtime.loop.drivers["default"] for node in cluster.nodes.values()]
    turns = [driver.turns for driver in drivers]
    cluster.sleep(10)
    assert archived(folder) == [0]
    files = set(folder.rglob("*"))
    cluster.sleep(10)
    assert set(folder.rglob("*")) == files
    assert [driver.turns for driver in drivers] == turns


def test_entries_written_after_a_snapshot_wait_for_the_regular_archive_interval(cluster, folder, monkeypatch):
    write_file = writer.write_file

    def write_slowly(*arguments):
        here.clock.sleep(2)
        return write_file(*arguments)

    monkeypatch.setattr(writer, "write_file", write_slowly)
    write(cluster, range(24))
    cluster.sleep(1)  # By now a snapshot has started a write, which is still in progress.
    write(cluster, [24])
    cluster.sleep(6)
    assert 0 in archived(folder) and 24 not in archived(folder)
    cluster.sleep(6)
    assert archived(folder) == list(range(25))


def test_backup_and_node_stop_flush_the_archive(cluster, folder):
    write(cluster, [0])
    cluster.client.backup(io.BytesIO())
    assert archived(folder) == [0]
    write(cluster, [1])
    cluster.nodes.pop(cluster.leader()).stop()
    assert archived(folder) == [0, 1]


@pytest.mark.slow
def test_an_entry_that_was_never_committed_is_not_archived(cluster, folder):
    write(cluster, [0])
    leader = cluster.leader()
    followers = set(cluster.nodes) - {leader}
    for id in followers:
        cluster.kill(id)
    with pytest.raises(RaftplugError):
        cluster.nodes[leader].propose("call #99", timeout=12).result()
    cluster.kill(leader)
    for id in followers:
        cluster.restart(id)
    write(cluster, [1])
    cluster.restart(leader)
    cluster.sleep(12)
    assert archived(folder) == [0, 1]


@pytest.mark.slow
def test_node_continues_archiving_after_installing_a_snapshot(cluster, folder):
    write(cluster, [0])
    leader = cluster.leader()
    cluster.kill(leader)
    write(cluster, range(1, 60))
    cluster.restart(leader)
    cluster.sleep(2)
    write(cluster, [60])
    cluster.sleep(10)
    assert archived(folder) == list(range(61))
    ends = [int(path.name.split("-")[1]) for path in folder.rglob("*.log")]
    assert ends.count(max(ends)) == 3
    assert not problems(cluster)


@pytest.mark.slow
@pytest.mark.skipif(os.name != "posix", reason="it needs a data directory")
@pytest.mark.parametrize("action", ["add", "witness"])
def test_a_new_member_archives_unless_it_is_a_witness(cluster, tmp_path, action):
    write(cluster, [0])
    own = tmp_path / "own"
    options = {"url": cluster.url, "data_dir": tmp_path / "n4", "settings": Settings(archive_dir=own)}
    with Node("n4", peers=list(cluster.nodes), join=True, state_machine=Counter(), **options):
        cluster.client.change_members(action, "n4")
        cluster.sleep(1)
        write(cluster, [1])
        cluster.sleep(10)
    if action == "witness":
        assert not own.exists()
    else:
        assert archived(own) == [0, 1]
        assert calls(own)[0].is_late


@pytest.mark.slow
@pytest.mark.parametrize("how", ["full", "hangs"])
def test_archive_failure_blocks_no_write_and_the_archive_catches_up_afterwards(cluster, folder, how):
    with broken(how):
        write(cluster, range(50))
        cluster.client.backup(io.BytesIO())
        cluster.sleep(21)
        assert problems(cluster) == {"archive_failed"}
        assert all(row["archive"]["lag_ms"] > 20_000 for row in cluster.client.status()["nodes"])
    cluster.sleep(3)
    assert archived(folder) == list(range(50))
    assert not problems(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["full", "hangs"])
@pytest.mark.parametrize("before", [0, 30])
def test_unarchived_entries_survive_snapshots_and_restarts(cluster, folder, how, before):
    write(cluster, range(before))
    cluster.sleep(10)
    with broken(how):
        write(cluster, range(before, 70))
        for id in list(cluster.nodes):
            cluster.restart(id)
        write(cluster, range(70, 100))
        for id in list(cluster.nodes):
            cluster.nodes.pop(id).stop()
    for id in ("n1", "n2", "n3"):
        cluster.restart(id)
    cluster.sleep(12)
    assert archived(folder) == list(range(100))
    assert [entry.is_late for entry in calls(folder)] == [number >= before for number in range(100)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("free", "limit", "is_kept"), [(1 << 20, 100, False), (1 << 20, 1 << 20, True), (100 << 20, 100, True)]
)
def test_large_backlog_leaves_a_cramped_disk_and_is_still_archived(cluster, folder, monkeypatch, free, limit, is_kept):
    def measure_space(pairs):
        pairs.scarce_bytes = free

    monkeypatch.setattr(Pairs, "measure_space", measure_space)
    monkeypatch.setattr(archiver, "_CRAMPED_BACKLOG_BYTES", limit)
    with broken("full"):
        write(cluster, range(100))
        cluster.sleep(1)
        for node in cluster.nodes.values():
            assert (node._runtime.storage.load("default").first < 20) == is_kept
    cluster.sleep(15)
    assert archived(folder) == list(range(100))


@pytest.mark.parametrize("is_cramped", [True, False])
@pytest.mark.parametrize("end", ["stop", "kill"])
def test_restart_that_loses_the_backlog_reports_archive_gap(tmp_path, monkeypatch, caplog, is_cramped, end):
    monkeypatch.setattr(Pairs, "measure_space", lambda pairs: setattr(pairs, "scarce_bytes", 0 if is_cramped else None))
    monkeypatch.setattr(archiver, "_CRAMPED_BACKLOG_BYTES", 500)
    settings = Settings(archive_dir=tmp_path / "archive", snapshot_entries=20, keep_entries=2, min_free_disk_bytes=0)
    with Deployment(tmp_path, peers=["n1"], settings=settings) as site:
        site.start("n1").client().propose("before the backup")
        site.client().record_backup(index=back_up(site, tmp_path / "a.backup")["a"])
        with broken("full"):
            for number in range(100):
                site.client().propose(number)
            site.sleep(1)
            getattr(site, end)("n1")
        site.start("n1").sleep(15)
        assert site.codes("n1") == ({"archive_gap"} if is_cramped else set())
    assert ("a restart has lost the archive's backlog" in caplog.text) == is_cramped


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_follower_that_restarts_just_after_installing_a_snapshot_reports_no_archive_gap(tmp_path, end):
    with Deployment(tmp_path, settings=Settings(keep_entries=2, min_free_disk_bytes=0)) as site:
        for id in IDS:  # With separate archives, the follower cannot see that the others have the entries.
            site.start(id, settings=replace(site.file["settings"], archive_dir=tmp_path / f"archive-{id}"))
        own = site.nodes["n3"].settings
        site.client().transfer_leadership("n1")
        site.sleep(15)
        site.stop("n3")
        for number in range(100):
            site.client().propose(number)
        site.sleep(15)
        index = site.client().snapshot("n1")["index"]
        site.start("n3", settings=own).until(lambda: site.nodes["n3"].status("a")["applied"] >= index)
        assert site.nodes["n3"]._runtime.storage.load("a").first == index + 1
        getattr(site, end)("n3")
        site.start("n3", settings=own).client().propose("after the restart")
        site.sleep(15)
        assert site.codes("n3") == set()


def test_restart_with_an_empty_archive_directory_reports_no_gap(tmp_path):
    settings = Settings(archive_dir=tmp_path / "archive", snapshot_entries=20, keep_entries=2, min_free_disk_bytes=0)
    with Deployment(tmp_path, peers=["n1"], settings=settings) as site:
        site.start("n1").client().propose("before the backup")
        site.client().record_backup(index=back_up(site, tmp_path / "a.backup")["a"])
        for number in range(50):
            site.client().propose(number)
        site.sleep(15)
        site.client().snapshot("n1")
        site.stop()
        (tmp_path / "archive").rename(tmp_path / "shipped")
        site.start("n1").sleep(15)
        assert site.codes("n1") == set() and any((tmp_path / "archive").rglob("*.log"))


@pytest.mark.slow
def test_hung_archive_and_full_data_disk_drop_entries_and_report_archive_gap(cluster, folder, monkeypatch):
    monkeypatch.setattr(archiver, "BACKLOG_BYTES", 2_000)
    monkeypatch.setattr(spool, "write_file", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    with broken("hangs"):
        write(cluster, range(150))
        cluster.sleep(1)
        for node in cluster.nodes.values():
            assert node._runtime.loop.archiver._size < 10_000
            assert node._runtime.storage.load("default").first > 100
    cluster.sleep(15)
    assert problems(cluster) == {"archive_gap"}
    reader = ArchiveReader([folder])
    (_, (_, last)) = reader.ranges(*reader.clusters(), "default")
    assert last > 150
    cluster.client.record_backup(index=last)
    cluster.wait_until(lambda: not problems(cluster))


@pytest.mark.slow
@pytest.mark.skipif(os.name != "posix", reason="the nodes have no data directory")
def test_archive_does_not_write_to_a_nearly_full_disk_that_it_shares_with_the_log(cluster, folder, monkeypatch):
    usage = shutil.disk_usage(folder.parent)._replace(total=100 << 30, free=3 << 30)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    write(cluster, range(30))
    cluster.sleep(1)
    assert problems(cluster) == {"archive_failed"}
    assert not folder.exists()


def test_archive_dir_is_resolved_and_validated_like_other_path_settings(tmp_path):
    file = tmp_path / "raftplug.toml"
    file.write_text('[raftplug]\narchive_dir = "old"')
    assert Settings.load(file, {"RAFTPLUG_ARCHIVE_DIR": ""}).archive_dir == str(tmp_path / "old")
    assert Settings.load(file, {"RAFTPLUG_ARCHIVE_DIR": "off"}) == Settings()
    assert Settings.load(environ={"RAFTPLUG_ARCHIVE_DIRS": "of another program"}) == Settings()
    file.write_text('[raftplug]\nid = "n1"\narchive_dir = "${id}"')
    assert Config(str(file), {}).archive_dir() == str(tmp_path / "n1")
    for invalid in (True, 5, "a\0"):
        with pytest.raises(InvalidArgument, match="archive_dir"):
            Settings.load(environ={}, archive_dir=invalid)
