"""Tests for the spool, where entries wait on the data disk while the archive is away.  `site` has one node."""

import contextlib
import errno
import shutil
from dataclasses import replace
from unittest.mock import Mock

import pytest

import raftplug
from raftplug import Settings
from raftplug.client.erasure import erase
from raftplug.errors import NotLeader, Unavailable
from raftplug.node.archiving import archiver, spool, writer
from raftplug.node.start.startup_checks import ClusterNotFound
from raftplug.runtime.threads import here
from raftplug.storage.archive.reader import ArchiveReader
from support.deployment import IDS, Deployment, Ledger
from support.processes import invoke

pytestmark = pytest.mark.sim


class Note(raftplug.Replicated):
    text: str = ""

    @raftplug.replicated
    def write(self, text: str) -> None:
        self.text = text


def settings_in(root):
    return Settings(archive_dir=root / "archive", snapshot_entries=20, keep_entries=2, min_free_disk_bytes=0)


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(archiver, "BACKLOG_BYTES", 4_000)
    with Deployment(tmp_path, {"a": Ledger, "notes": Note}, peers=["n1"], settings=settings_in(tmp_path)) as site:
        site.start("n1").client().propose("first")
        site.sleep(11)
        yield site


@contextlib.contextmanager
def archive_away(how="fails"):
    repaired = here.clock.event()

    def write_file(*_):
        if how == "hangs":
            repaired.wait()
        raise OSError(errno.EIO, "away")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(writer, "write_file", write_file)
        try:
            yield
        finally:
            repaired.set()
            here.clock.sleep(0.01)


def write(site, numbers):
    for number in numbers:
        site.client().propose(f"call #{number}")
        site.sleep(0.02)


def archived(site):
    """Return the archived calls.  Reading fails if the archive has a gap."""
    reader = ArchiveReader([site.root / "archive"])
    entries = reader.entries(*reader.clusters(), "a", 0, 0)
    return [int(each.payload.rpartition(b"#")[2]) for each in entries if b"call #" in each.payload]


def spooled(site, group="a"):
    return sorted((site.root / "n1/unarchived").glob(f"*/group-{group}/*.log"))


@pytest.mark.slow_cases
@pytest.mark.parametrize("how", ["hangs", "fails"])
@pytest.mark.parametrize("interruption", ["kill", "stop", None])
def test_entries_wait_on_the_data_disk_and_leave_no_gap_while_the_archive_is_away(site, how, interruption):
    with archive_away(how):
        write(site, range(100))
        assert spooled(site)
        if interruption:
            getattr(site, interruption)("n1")
            site.start("n1")
        write(site, range(100, 150))
    site.sleep(15)
    assert archived(site) == list(range(150))
    assert not spooled(site) and site.codes("n1") == set()


def test_archive_gap_is_reported_across_restarts_until_a_backup_covers_it(site):
    early = site.client().backup(site.root / "early.backup")["index"]
    with archive_away(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(spool, "write_file", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        write(site, range(100))
    for _ in range(3):
        site.sleep(15)
        assert site.codes("n1") == {"archive_gap"}
        site.restart("n1")
        write(site, [0])
    site.client().record_backup(index=early)
    assert site.codes("n1") == {"archive_gap"}
    site.client().backup(site.root / "new.backup")
    site.restart("n1")
    site.sleep(15)
    assert site.codes("n1") == set()


@pytest.mark.parametrize("harm", [lambda path: path.unlink(), lambda path: path.write_bytes(b"damaged")])
def test_lost_spool_file_is_reported_as_a_gap_and_the_later_entries_are_archived(site, harm):
    with archive_away():
        write(site, range(100))
        harm(spooled(site)[0])
    site.sleep(15)
    assert site.codes("n1") == {"archive_gap"} and not spooled(site)
    assert any(b"call #99" in path.read_bytes() for path in (site.root / "archive").rglob("*.log"))


@pytest.mark.parametrize("remedy", ["turn the archive on", "delete the folder"])
def test_status_explains_the_files_that_wait_for_an_archive_that_was_turned_off(site, remedy):
    def notes():
        return [line for line in invoke("status", "--url", site.url).stdout.splitlines() if "unarchived" in line]

    folder = site.root / "n1/unarchived"
    with archive_away():
        write(site, range(100))
        assert not notes()
        site.restart("n1", settings=replace(site.file["settings"], archive_dir=""))
    site.sleep(1)
    (note,) = notes()
    assert str(folder) in note and "set archive_dir" in note and "delete" in note
    if remedy == "delete the folder":
        shutil.rmtree(folder)
    else:
        site.restart("n1")
        site.sleep(15)
        assert not spooled(site)
        site.restart("n1", settings=replace(site.file["settings"], archive_dir=""))
        site.sleep(1)
    assert not notes() and site.codes("n1") == set()


@pytest.mark.parametrize("is_archive_off", [False, True])
def test_erasure_removes_entries_that_wait_for_the_archive(site, is_archive_off):
    def files_with_secret():
        return [path for path in (site.root / "n1").rglob("*") if path.is_file() and b"s3cret" in path.read_bytes()]

    def write_notes(texts):
        for text in texts:
            raftplug.proxy(Note, site.client("notes")).write(text)
            site.sleep(0.02)

    with archive_away():
        write_notes(["s3cret"] * 40 + ["harmless"])
        assert set(files_with_secret()) & set(spooled(site, "notes"))
        if is_archive_off:
            site.restart("n1", settings=replace(site.file["settings"], archive_dir=""))
        assert erase(site.client("notes"), ["s3cret"], 60).nodes == {"n1": None}
        write_notes(["harmless"] * 40)  # The backlog in memory must not bring the secret back.
        assert not files_with_secret()
        assert is_archive_off or "archive_gap" in site.codes("n1", "notes")


@pytest.mark.slow_cases
@pytest.mark.parametrize("end", ["kill", "stop"])
@pytest.mark.parametrize("auto_join", [False, True])
def test_nodes_without_data_do_not_bootstrap_while_their_archive_has_entries(tmp_path, end, auto_join):
    """Killed nodes leave their discovery records behind, so the empty nodes get past their startup checks."""
    with Deployment(tmp_path, settings=settings_in(tmp_path), auto_join=auto_join) as site:
        site.start().client().propose("kept")
        site.sleep(11)
        site.forget_clients()
        records = dict(site.hub.records)
        for id in IDS:
            getattr(site, end)(id)
            (tmp_path / id).rename(tmp_path / f"{id}.old")
        reasons = []
        for id in IDS:
            if end == "kill":  # As if all nodes had looked at the records at the same moment.
                site.hub.records.update(records)
            try:
                site.start(id)
            except ClusterNotFound as error:
                reasons.append(str(error))
        for key in [key for key in site.hub.records if key[1] not in site.nodes]:  # The old records expire.
            del site.hub.records[key]
        site.sleep(8)
        with pytest.raises((NotLeader, Unavailable)):
            site.client().propose("lost", 2)
        reasons += [str(node.status()["problems"]) for node in site.nodes.values()]
        assert all("restore a backup" in each and "move the archive away" in each for each in reasons), reasons

        site.forget_clients()
        site.stop()
        (tmp_path / "archive").rename(tmp_path / "archive.old")
        site.hub.records.clear()
        site.start().client().propose("new")
        assert site.client().read(None) == ["new"]
