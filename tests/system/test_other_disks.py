"""Each bundled state machine works behind symlinks, on strict file systems, and where the free space is unknown."""

import errno
import os
import shutil
import signal
import tempfile
from contextlib import closing
from unittest.mock import Mock

import pytest
import raftplug_sqlite
from raftplug_kv import KV
from raftplug_primitives import Counter
from raftplug_queue import Jobs

import raftplug
from raftplug import Client, Settings
from raftplug.client.erasure import erase
from raftplug.errors import DiskFull, StorageFailed
from raftplug.runtime.disks import UNLIMITED, DiskSpace, free_bytes
from raftplug.storage import owner
from raftplug.storage.filesystem import room
from raftplug.storage.journal.files import Files
from raftplug.storage.journal.journal import Journal
from support.carts import Cart
from support.deployment import Deployment, Ledger
from support.ports import REFUSED_URL
from support.processes import invoke, succeeded
from support.replays import back_up, restore, started
from support.strict_file_system import make_strict

Carts = raftplug.keyed(Cart)
KEYED = f"{__name__}:Carts"


def count_in_kv(client):
    kv = KV(client)
    count = int(kv.get(b"count") or 0) + 1
    kv.put(b"count", b"%d" % count)
    return count


def count_in_queue(client):
    jobs = Jobs(client, "mail")
    jobs.put("welcome")
    return jobs.stats().ready


def count_in_sql(client):
    with closing(raftplug_sqlite.connect(client)) as db:
        with db:
            db.execute("CREATE TABLE IF NOT EXISTS visits (number)")
            db.execute("INSERT INTO visits VALUES (1)")
        db.execute("VACUUM")
        return db.execute("SELECT count(*) FROM visits").fetchone()[0]


def count_in_objects(client):
    count = raftplug.objects(Cart, client)["ann"].add("tea")
    obstacles = erase(client, ["coffee"], 60).nodes  # It runs VACUUM.
    assert not any(obstacles.values())
    return count


# Each function writes once, and returns the number of writes so far.
COUNTERS = {
    "sqlite": count_in_sql,
    KEYED: count_in_objects,
    "kv": count_in_kv,
    "primitives": lambda client: Counter(client, "visits").add(),
    "queue": count_in_queue,
}


def behind_links(root, monkeypatch):
    """Return a relative symlink to a directory in which each folder is an absolute symlink."""
    (root / "real").mkdir()
    (root / "link").symlink_to("real")
    for name in ("n1", "archive", "backups", "tmp", "past"):
        target = root / "a disk #2?" / name
        target.mkdir(parents=True)
        (root / "real" / name).symlink_to(target)
    monkeypatch.setenv("TMPDIR", str(root / "link" / "tmp"))
    monkeypatch.setattr(tempfile, "tempdir", None)
    return root / "link"


def strict(root, monkeypatch):
    make_strict(monkeypatch)
    return root


def report_blocks(monkeypatch, blocks):
    """Make statvfs report an empty disk of this many 4 KiB blocks, and the inode counts of CephFS."""
    found = os.statvfs_result((4096, 4096, blocks, blocks, blocks, 28_000, -1, -1, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda path: found)


def without_limits(root, monkeypatch):
    """Report no size, as ramfs and many FUSE file systems do."""
    report_blocks(monkeypatch, 0)
    return root


def of_absurd_size(root, monkeypatch):
    report_blocks(monkeypatch, 2**64 // 4096)
    return root


def of_negative_size(root, monkeypatch):
    report_blocks(monkeypatch, -1)
    return root


def without_statvfs(root, monkeypatch):
    monkeypatch.setattr(os, "statvfs", Mock(side_effect=OSError(errno.ENOSYS, "Function not implemented")))
    return root


UNKNOWN_SPACE = [without_limits, of_absurd_size, of_negative_size, without_statvfs]


def damage(directory):
    """Overwrite the start of the machine's database, or of the journal if it has none."""
    for file in [*directory.glob("machines/*/*.db*")] or directory.glob("raftplug.journal.*.a"):
        before = file.stat()
        with file.open("r+b") as opened:
            opened.write(b"\xff" * min(8192, before.st_size))
        # Restore the timestamps, or the node would blame another writer instead of a bad disk.
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize("place", [behind_links, strict, *UNKNOWN_SPACE])
@pytest.mark.parametrize("machine", COUNTERS, ids=lambda name: name.rpartition(":")[2])
def test_data_survives_kill_repair_and_both_kinds_of_restore_on_unusual_disks(tmp_path, monkeypatch, machine, place):
    root = place(tmp_path, monkeypatch)
    (root / "backups").mkdir(exist_ok=True)
    count = COUNTERS[machine]
    backup = root / "backups" / "a.backup"
    settings = Settings(archive_dir=root / "archive", scrub_interval_ms=5000)
    with Deployment(root, {"a": machine}, settings=settings) as site:
        client = site.start().client()
        assert count(client) == 1
        back_up(site, backup)
        succeeded(invoke("verify", str(backup)))

        site.kill("n1")
        site.start("n1").until(lambda: site.has_caught_up("n1"))
        client.transfer_leadership("n1")
        assert count(client) == 2

        client.snapshot("n1")
        damage(root / "n1")
        site.until(lambda: site.nodes["n1"].status("a")["damage"]["repairs"])
        site.until(lambda: not site.codes("n1"))
        client.transfer_leadership("n1")
        assert count(client) == 3

        site.sleep(1)
        site.stop()
        replay = ["--archive", root / "archive", "--machine", machine]
        for name, options, writes in ("plain", [], 1), ("past", replay, 3):
            restored = restore(site, name, backup, *options)
            assert restored.exit_code == 0, restored.output
            with started(site, name, {"a": machine}) as node, Client(group="a", **node.client_options()) as client:
                assert count(client) == writes + 1
        assert not [*tmp_path.rglob("raftplug-replay-*")]


def test_sqlite_machine_that_is_closed_during_a_transaction_lets_its_directory_be_removed(tmp_path, monkeypatch):
    make_strict(monkeypatch)
    with Deployment(tmp_path, {"a": "sqlite"}, peers=["n1"]) as site:
        db = raftplug_sqlite.connect(site.start("n1").client())
        db.execute("BEGIN IMMEDIATE")
        db.execute("CREATE TABLE visits (number)")
        site.stop()
        shutil.rmtree(tmp_path / "n1")
    assert not (tmp_path / "n1").exists()


class Hoarder(Ledger):
    """Never closes its file."""

    def __init__(self, directory):
        super().__init__()
        self.file = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115
        self.cycle = self


def test_restore_from_the_archive_succeeds_although_a_state_machine_keeps_a_file_open(tmp_path, monkeypatch):
    make_strict(monkeypatch)
    machine, backup = f"{__name__}:Hoarder", tmp_path / "a.backup"
    with Deployment(
        tmp_path, {"a": machine}, peers=["n1"], settings=Settings(archive_dir=tmp_path / "archive")
    ) as site:
        site.start("n1").client().propose("before")
        back_up(site, backup)
        site.client().propose("after")
        site.sleep(1)
        site.stop()
        restored = restore(site, "past", backup, "--archive", tmp_path / "archive", "--machine", machine)
    assert restored.exit_code == 0, restored.output
    assert "start it" in restored.output


def test_failed_bootstrap_leaves_nothing_behind_on_a_strict_file_system(tmp_path, monkeypatch):
    make_strict(monkeypatch)
    monkeypatch.setattr(Journal, "begin", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    with Deployment(tmp_path, peers=["n1"]) as site, pytest.raises(StorageFailed, match="Input/output error"):
        site.start("n1")
    assert not [*tmp_path.iterdir()]


def test_node_bootstraps_on_the_empty_journal_that_a_failed_bootstrap_can_leave(tmp_path):
    # On btrfs, releases up to 0.9.4 failed at this point, and did not see the files that they meant to remove.
    (tmp_path / "n1").mkdir(0o700)
    with owner.opened(str(tmp_path / "n1")) as directory, closing(Files(directory)) as files:
        Journal.make(files)
    with Deployment(tmp_path, {"a": "kv"}, peers=["n1"]) as site:
        assert count_in_kv(site.start("n1").client()) == 1


@pytest.mark.root
@pytest.mark.parametrize("planted", ["n1", "n1/machines", "n1/machines/group-a"])
def test_root_refuses_to_open_sqlite_data_behind_another_users_symlink(tmp_path, planted):
    with Deployment(tmp_path, {"a": "sqlite"}, peers=["n1"]) as site:
        count_in_sql(site.start("n1").client())
        site.stop()
        link = tmp_path / planted
        link.symlink_to(link.rename(tmp_path / "of-root"))
        os.lchown(link, 10001, 10001)
        with pytest.raises(StorageFailed, match="root does not follow it"):
            site.start("n1")


def test_disk_full_error_and_doctor_give_no_free_space_for_a_disk_that_reports_no_size(tmp_path, monkeypatch):
    without_limits(tmp_path, monkeypatch)
    with pytest.raises(DiskFull, match="needed for a test: nothing"), room(str(tmp_path), 1, "a test"):
        raise OSError(errno.ENOSPC, "full")
    assert "reports no size" in invoke("doctor", "--data-dir", str(tmp_path), "--redis", REFUSED_URL).stdout


@pytest.fixture(params=[0, 50], ids=["no free block", "only root's reserve"])
def completely_full(request, monkeypatch):
    """A disk that reports a size, but has no free block for this user."""
    found = os.statvfs_result((4096, 4096, 1000, request.param, 0, 1000, 500, 500, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda path: found)


def free_for_the_journal(path):
    descriptor = os.open(path, os.O_RDONLY)
    try:
        with closing(Files(descriptor)) as files:
            return files.free()
    finally:
        os.close(descriptor)


@pytest.mark.parametrize("free", [free_bytes, free_for_the_journal])
def test_free_space_of_a_completely_full_disk_is_zero_instead_of_unlimited(tmp_path, completely_full, free):
    assert free(tmp_path) == 0


@pytest.mark.parametrize("place", UNKNOWN_SPACE)
@pytest.mark.parametrize("free", [free_bytes, free_for_the_journal])
def test_unknown_free_space_counts_as_unlimited(tmp_path, monkeypatch, free, place):
    assert free(place(tmp_path, monkeypatch)) == UNLIMITED


@pytest.mark.parametrize("place", UNKNOWN_SPACE)
def test_status_drops_the_disk_figures_and_their_warning_once_they_are_unknown(tmp_path, monkeypatch, place):
    nearly_full = os.statvfs_result((4096, 4096, 1 << 24, 1 << 16, 1 << 16, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda path: nearly_full)
    with Deployment(tmp_path, peers=["n1"]) as site:
        site.start("n1").until(lambda: site.codes("n1") == {"disk_nearly_full"})
        place(tmp_path, monkeypatch)
        site.until(lambda: not site.codes("n1"))
        assert site.client().status()["nodes"][0]["disk"] is None


@pytest.mark.parametrize("measure", [free_bytes, DiskSpace.of])
def test_time_limit_of_a_signal_handler_is_not_taken_for_unknown_free_space(tmp_path, monkeypatch, measure):
    def time_limit(*_):
        raise TimeoutError

    monkeypatch.setattr(shutil, "disk_usage", lambda _: signal.raise_signal(signal.SIGUSR1))
    before = signal.signal(signal.SIGUSR1, time_limit)
    try:
        with pytest.raises(TimeoutError):
            measure(tmp_path)
    finally:
        signal.signal(signal.SIGUSR1, before)
