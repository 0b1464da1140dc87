"""Tests for `archive_retention_ms`: which archive files are deleted, and when.  `site` has one node and some files."""

import errno
import io
import json
import os
import shutil
import threading
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftplug import Settings
from raftplug.cli import main
from raftplug.errors import InvalidArgument
from raftplug.offline.recovery import recover
from raftplug.storage.archive.files import Source, read_file, write_file
from raftplug.storage.archive.reader import ArchiveReader
from raftplug.storage.backup_format import Backup
from support.deployment import Deployment
from support.processes import invoke, refused, succeeded
from support.replays import back_up, restore

pytestmark = pytest.mark.sim
HOUR = 3600
DAY = 24 * HOUR


class Site(Deployment):
    """Nodes that share an archive, and keep its files for a day."""

    def __init__(self, root, groups=None, peers=("n1",), settings=None):
        self.archive = root / "archive"
        settings = settings or Settings(archive_dir=self.archive, archive_retention_ms=1000 * DAY)
        super().__init__(root, groups, peers=peers, settings=settings)
        self.clock.settle_us = 2_000_000

    def write(self, count):
        """Add `count` files to the archive."""
        for number in range(count):
            self.client().propose(number)
            self.sleep(11)

    def wait(self, seconds):
        self.sleep(seconds)
        self.sleep(1)  # The clock has jumped, so the nodes only check now.

    def record(self):
        return self.client().backup(self.root / "last.backup", overwrite=True)["index"]

    def files(self):
        reader = ArchiveReader([self.archive])
        return [file for cluster in reader.clusters() for file in reader.files(cluster, "a")]

    def asks_for_backup(self):
        return any("raftplug backup" in str(node.get("notes")) for node in self.client().status()["nodes"])


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        site.start("n1").write(3)
        yield site


def test_file_is_deleted_only_when_it_is_old_and_the_last_backup_does_not_need_it(site):
    index = site.record()
    site.write(2)
    files = site.files()
    site.wait(DAY - HOUR)
    assert site.files() == files
    site.wait(300 * DAY)
    assert site.files() == [file for file in files if file.last >= index] != files


def test_no_archive_file_is_deleted_until_a_backup_is_recorded_with_its_log_index(site):
    index = site.client().backup(io.BytesIO(), record=False)["index"]
    site.client().record_backup()  # As a client of 0.8.0 does.
    assert not site.client().record_backup(index=10**9)
    with pytest.raises(InvalidArgument, match="index"):
        site.client().record_backup(index="7")
    site.wait(2 * DAY)
    assert site.files()[0].first == 1
    assert site.asks_for_backup()

    site.write(3)  # During a slow upload.
    site.client().record_backup(index=index)
    site.wait(2 * DAY)
    assert 1 < site.files()[0].first <= index
    assert not site.asks_for_backup()


def test_archive_retention_trusts_a_backup_without_a_cluster_id_only_if_its_checksum_matches(site):
    index = back_up(site, site.root / "own.backup")["a"]
    with Backup(site.root / "own.backup") as backup:
        checksum = backup.snapshot.checksum
    with pytest.raises(InvalidArgument, match="not from this cluster"):
        site.client()._admin().record_backup(10, index, "", checksum ^ 1)
    assert site.asks_for_backup()
    site.client()._admin().record_backup(10, index, "", checksum)
    assert not site.asks_for_backup()


def test_streamed_backup_counts_only_once_it_is_confirmed(site):
    site.client().backup(io.BytesIO())
    streamed = CliRunner().invoke(main, ["backup", "-", "--redis", site.url])
    assert streamed.exit_code == 0 and "--record-only" in streamed.stderr
    site.wait(2 * DAY)
    assert site.asks_for_backup() and site.files()[0].first == 1
    words = ["backup", "-", "--record-only", "--redis", site.url]
    assert CliRunner().invoke(main, words, input=streamed.stdout_bytes).exit_code == 0
    assert not site.asks_for_backup()


def test_file_backdated_by_a_wrong_clock_causes_no_deletion_of_recent_files(site):
    *_, last = site.files()
    stamps = [(last.first, 0, Source.LEADER)]
    write_file(site.archive, last.cluster, "a", "00", read_file(last)._replace(stamps=stamps))
    site.write(1)
    site.record()
    site.wait(2 * HOUR)
    assert site.files()[0].first == 1


def test_node_stop_ends_the_retention_thread(site):
    site.stop()
    assert "raftplug-retention" not in [each.name for each in threading.enumerate() if each.is_alive()]


def test_no_archive_file_is_deleted_by_default(site):
    site.restart("n1", settings=Settings(archive_dir=site.archive))
    site.write(1)
    assert not site.asks_for_backup()
    site.record()
    site.wait(300 * DAY)
    assert site.files()[0].first == 1


@pytest.mark.parametrize("oddity", ["damaged", "future", "late"])
def test_archive_file_of_unknown_age_is_deleted_when_the_next_file_expires(site, oddity):
    index = site.record()
    site.wait(DAY / 2)
    first = site.files()[0]
    now_us = site.clock.wall_us()
    stamp = (1, now_us, Source.LATE) if oddity == "late" else (1, 2 * now_us, Source.LEADER)
    odd = write_file(site.archive, first.cluster, "a", "00", read_file(first)._replace(stamps=[stamp]))
    if oddity == "damaged":
        os.truncate(odd.path, 10)
    site.wait(2 * HOUR)
    assert odd in site.files()
    site.wait(DAY / 2)
    assert min(file.last for file in site.files()) >= index


def test_failed_deletion_is_reported_as_archive_failed_until_it_succeeds(site, caplog):
    def refuse(path):
        raise OSError(errno.EACCES, "Permission denied")

    site.record()
    site.wait(20)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "unlink", refuse)
        site.wait(2 * DAY)
        site.wait(2 * HOUR)
    assert site.codes("n1") == {"archive_failed"}
    assert caplog.text.count("old files of the archive are not deleted") == 1
    site.wait(2 * HOUR)
    assert site.codes("n1") == set()


def test_shared_archive_also_deletes_the_old_files_of_a_replaced_node(tmp_path):
    with Site(tmp_path, peers=("n1", "n2", "n3")) as site:
        site.start().write(3)
        index = site.record()
        site.write(2)
        needed = {file for file in site.files() if file.last >= index}
        site.replace_volume("n3")
        site.until(lambda: site.has_caught_up("n3"))
        site.wait(2 * DAY)
        assert needed <= set(site.files())
        assert min(file.last for file in site.files()) >= index


@pytest.mark.parametrize("how", ["restore", "recover"])
def test_archive_retention_needs_a_new_backup_after_a_restore_or_recovery(site, how):
    def record(file):
        words = ["backup", "-", "--record-only", "--redis", site.url]
        return CliRunner().invoke(main, words, input=file.read_bytes())

    site.client().backup(site.root / "old.backup")
    site.forget_clients()
    site.stop()
    old_files = set(site.files())
    if how == "restore":
        shutil.rmtree(site.root / "n1")
        restore(site, "n1", site.root / "old.backup", id="n1", peers="n1")
    else:
        recover(site.root / "n1", "n1")
    site.start("n1", settings=Settings(archive_dir=site.archive)).write(3)
    refusal = record(site.root / "old.backup")
    assert refusal.exit_code == 2 and "not a backup of this cluster" in refusal.stderr
    assert site.asks_for_backup()

    site.restart("n1")
    index = back_up(site, site.root / "new.backup")["a"]
    assert record(site.root / "new.backup").exit_code == 0
    assert not site.asks_for_backup()
    site.wait(2 * DAY)
    assert old_files <= set(site.files())
    assert min(file.last for file in set(site.files()) - old_files) >= index


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_deploy_settings_keep_the_archive_bounded_and_restorable_for_400_days(tmp_path):
    primitives = pytest.importorskip("raftplug_primitives")
    settings = Settings.load(Path(__file__).parents[2] / "deploy/raftplug.toml", {}, archive_dir=tmp_path / "archive")
    failing_days = range(200, 210)
    kept, counts, sizes = [], [], []
    with Site(tmp_path, {"a": "primitives"}, settings=settings) as site:
        site.start("n1")
        # Each renewal makes a file.  With a TTL of seconds there would be 3.5 million of them.
        with primitives.Lock(site.client(), "job", ttl=DAY):
            for day in range(400):
                site.wait(DAY)
                applied = site.nodes["n1"].status()["applied"]
                site.sleep(11)
                for backup in {*kept[:1], *kept[-1:]}:  # The oldest one that is kept, and the last.
                    result = restore(site, "past", backup, "--archive", site.archive, "--json")
                    assert result.exit_code == 0, result.output
                    assert json.loads(result.stdout)["index"] >= applied
                    shutil.rmtree(tmp_path / "past")
                if day not in failing_days:
                    kept = [*kept[-6:], tmp_path / f"{day}.backup"]
                    site.client().record_backup(index=back_up(site, kept[-1])["a"])
                counts.append(len(site.files()))
                sizes.append(sum(os.path.getsize(file.path) for file in site.files()))
        assert site.codes("n1") == set()
    for series in counts, sizes:
        assert series[20] > 1.5 * series[10]  # It grows for the 21 days of the retention,
        assert max(series) < 1.1 * series[21]  # and then no more.


@pytest.mark.parametrize("writer", ["command", "client"])
def test_record_only_refuses_a_stale_backup(tmp_path, writer):
    file = tmp_path / "stale.backup"
    with Site(tmp_path, {"a": "kv"}) as site:
        site.start("n1").sleep(5)
        if writer == "client":
            site.client("a").backup(file, stale=True)
        else:
            succeeded(invoke("backup", str(file), "--stale", "--redis", site.url))
        refused(invoke("backup", str(file), "--record-only", "--redis", site.url), 2, "not recorded", "--stale")
        site.sleep(1)
        assert not site.nodes["n1"]._runtime.loop.drivers["a"].membership.backups.last_index()


@pytest.mark.parametrize(("has_archive", "more"), [(True, []), (False, []), (True, ["--stale"])])
def test_backup_command_with_record_only_lists_the_groups_that_recorded_the_backup(tmp_path, has_archive, more):
    is_recorded = has_archive and not more
    with Site(tmp_path, {"a": "kv", "b": "kv"}, settings=None if has_archive else Settings()) as site:
        site.start("n1").sleep(5)
        back_up(site, tmp_path / "all.backup", "ab")
        words = ["backup", str(tmp_path / "all.backup"), "--record-only", "--redis", site.url, *more]
        said = succeeded(invoke(*words)).stdout
        assert ("recorded by a, b" if is_recorded else "not recorded") in said
        assert ("not recorded" in said) != is_recorded
        assert json.loads(invoke(*words, "--json").stdout)["recorded"] == (["a", "b"] if is_recorded else [])
