"""Tests that `raftplug restore --archive` ends several groups at a consistent cut, or refuses.

A worker writes the numbers 0, 1, 2, … to the groups in turn, each after the previous one was acknowledged.  So a
restored cluster has no effect without its cause exactly if it has the numbers up to some point, and no others.
"""

import errno
import itertools
import json
import re
import shutil
from unittest import mock

import pytest

from raftplug import Settings
from raftplug.node.archiving import writer
from raftplug.storage.archive.reader import ArchiveReader
from support.deployment import IDS, Deployment, Ledger
from support.processes import invoke, succeeded
from support.replays import back_up, restore, started

pytestmark = pytest.mark.sim


class Site(Deployment):
    """Each node has its own archive.  n1 leads the group a, n2 leads b, and the group idle is never written."""

    def __init__(self, root, ids=IDS):
        super().__init__(root, dict.fromkeys(("a", "b", "idle"), Ledger), peers=ids)
        self.count = 0
        self.names = map("restored-{}".format, itertools.count())

    def settings_of(self, id):
        return Settings(archive_dir=self.root / "archives" / id, min_free_disk_bytes=0)

    def begin(self, skews_us=()):
        wall_us, ids = self.clock.wall_us, self.file["peers"]
        for id in ids:
            skew_us = dict(skews_us).get(id, 0)
            with mock.patch.object(self.clock, "wall_us", new=lambda skew_us=skew_us: wall_us() + skew_us):
                self.start(id, settings=self.settings_of(id))
        for group, id in zip("ab", itertools.cycle(ids)):
            self.client(group).transfer_leadership(id)
        back_up(self, self.root / "all.backup", self.file["groups"])
        self.sleep(10)
        return self

    def work(self, writes, pause_s=0.0):
        for _ in range(writes):
            self.client("ab"[self.count % 2]).propose(self.count, 30)
            self.count += 1
            self.sleep(pause_s)

    def archive_early(self, group):
        for id in self.nodes:
            self.client(group).snapshot(id)
        self.sleep(0.2)

    def crash(self):
        """Keep the archives as they are now.  Killing a node would not do, since that lets it archive the rest."""
        shutil.rmtree(self.root / "left", ignore_errors=True)
        return shutil.copytree(self.root / "archives", self.root / "left")

    def restore(self, *options, ids=None):
        self.name = next(self.names)
        archives = [f"--archive={self.root / 'left' / id}" for id in ids or self.file["peers"]]
        machine = "--machine=support.deployment:Ledger"
        self.result = restore(self, self.name, self.root / "all.backup", *archives, machine, *options)
        return self.result

    def restored(self, *options, ids=None):
        assert self.restore(*options, ids=ids).exit_code == 0, self.result.output
        with started(self, self.name, self.file["groups"]) as node:
            return sorted(number for group in "ab" for number in node.read(None, group=group))

    def refusal(self, ids=None):
        assert self.restore(ids=ids).exit_code == 1, self.result.output
        assert not (self.root / self.name).exists()
        assert all(choice in self.result.stderr for choice in ("no consistent cut", "--archive", "--allow-incomplete"))
        return self.result.stderr


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        yield site


@pytest.mark.parametrize("ids", [IDS[:1], IDS])
def test_restore_leaves_out_the_writes_of_a_group_that_was_archived_early(tmp_path, ids):
    with Site(tmp_path, ids) as site:
        site.begin().work(4)
        site.sleep(40)  # The group b's last archived entry is old, but its nodes know that it was idle.
        site.work(6, 0.1)
        site.archive_early("a")
        site.crash()
        assert site.restored("--save", tmp_path / "saved") == [0, 1, 2, 3, 4]
        assert "leaves out the last writes to a (2 in all" in site.result.stderr
        assert json.loads(succeeded(invoke("verify", str(tmp_path / "saved"), "--json")).stdout)["consistent_cut"]
        assert site.restored("--allow-incomplete") == [0, 1, 2, 3, 4, 6, 8]
        assert "no consistent cut" in site.result.stderr


@pytest.mark.parametrize("skews_us", [{"n1": -500_000}, {"n2": -500_000}])
def test_the_cut_does_not_depend_on_the_nodes_clocks(site, skews_us):
    site.begin(skews_us).work(6, 0.01)
    site.archive_early("b")
    site.work(6, 0.01)
    site.archive_early("a")
    site.crash()
    assert site.restored() == list(range(7))


def test_a_lagging_follower_is_not_taken_for_proof_that_a_group_was_idle(site):
    site.begin().hub.drop = lambda source, target, message: {source, target} == {"n2", "n3"}
    site.work(6, 0.1)  # n3 gets the writes to a, but not those to b.
    site.client("a").snapshot("n3")
    site.client("a").snapshot("n1")
    site.sleep(0.2)
    site.crash()
    assert site.restored() == site.restored(ids=["n1", "n3"]) == [0]
    site.sleep(10)
    site.crash()
    assert "lacks a majority" in site.refusal(ids=["n3"])
    assert site.restored() == list(range(6))


def test_a_node_on_a_new_volume_does_not_count_until_it_has_the_log(site):
    site.begin().work(2)
    site.hub.drop = lambda source, target, message: {source, target} == {"n2", "n3"}
    site.kill("n3")
    for directory in ("n3", "archives/n3"):
        shutil.rmtree(site.root / directory)
    site.start("n3", settings=site.settings_of("n3"))
    site.sleep(20)
    reader = ArchiveReader([site.root / "archives/n3"])
    (ends,) = reader.ends(*reader.clusters(), pytest.fail).values()
    assert (ends.groups["a"].voters, ends.groups["b"].voters) == (IDS, ())


@pytest.mark.parametrize("ids", [IDS[:1], IDS])
def test_restore_has_every_write_after_a_graceful_stop(tmp_path, ids):
    with Site(tmp_path, ids) as site:
        site.begin().work(5)
        for id in ids[:-2]:
            site.stop(id)
            site.work(4)
        site.stop()
        site.crash()
        assert site.restored() == list(range(site.count))
        assert "cut" not in site.result.stderr


def test_restore_refuses_to_leave_out_many_writes_and_its_choices_work(site):
    site.begin().work(4)
    site.sleep(10)
    older = shutil.copytree(site.root / "archives", site.root / "older")
    site.work(10, 5)
    site.sleep(10)
    for folder in site.crash().glob("*/*/group-b"):  # The copy of this group was interrupted.
        shutil.rmtree(folder)
        shutil.copytree(older / folder.relative_to(site.root / "left"), folder)
    assert "omit --archive" in site.refusal()  # The idle group's last entry is older than the backup.
    groups = "--group=a", "--group=b"
    time = re.search(r"add --before (\S+),", site.restore(*groups).stderr)[1]
    assert site.restore(*groups, "--before", time).exit_code == 0
    assert site.restored("--allow-incomplete") == [0, 1, 2, 3, 4, 6, 8, 10, 12]


@pytest.mark.parametrize("harm", ["delete", "corrupt"])
def test_without_ends_files_restore_needs_a_later_entry_in_every_group(site, harm):
    """Releases up to 0.10.0 write no such files."""

    def crash():
        for path in site.crash().glob("*/*/*.ends"):
            path.unlink() if harm == "delete" else path.write_bytes(path.read_bytes().replace(b"idle", b"idly"))

    site.begin().work(4)
    site.sleep(10)
    crash()
    assert "lacks a majority" in site.refusal()
    assert site.restored("--allow-incomplete") == [0, 1, 2, 3]
    assert invoke("verify", str(site.root / "left/n1")).returncode == (harm == "corrupt")
    for group in site.file["groups"]:
        site.client(group).transfer_leadership("n3" if site.nodes["n3"].status(group)["leader"] != "n3" else "n1")
    site.sleep(10)
    crash()
    assert site.restored() == [0, 1, 2, 3]


def test_a_node_reports_and_retries_an_ends_file_that_it_cannot_write(tmp_path):
    with Site(tmp_path, ["n1"]) as site:
        site.begin()
        with mock.patch.object(writer, "write_ends", side_effect=OSError(errno.EIO, "away")):
            site.work(3)
            site.sleep(10)
            assert site.codes("n1") == {"archive_failed"}
        site.sleep(3)
        assert site.codes("n1") == set()
        site.crash()
        assert site.restored() == [0, 1, 2]
