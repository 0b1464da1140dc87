"""An archive on the data directory's disk: the space and inodes that it leaves free, and the owner of its files."""

import errno
import os

import pytest

from raftplug import Settings
from raftplug.errors import DiskFull
from raftplug.node.archiving.reserve import Reserve
from raftplug.storage import filesystem
from raftplug.storage.inodes import Inodes
from support.deployment import Deployment

MIB = 1 << 20
USER = 10001


@pytest.fixture
def disk(monkeypatch):
    """Return a function that sets the free space and inodes of a 1,000 MiB disk."""

    def leave(mib=1000, inodes=1000, of_inodes=1000):
        found = os.statvfs_result((MIB, MIB, 1000, mib, mib, of_inodes, inodes, inodes, 0, 255))
        monkeypatch.setattr(os, "statvfs", lambda path: found)

    return leave


def resize(path, mib):
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(path, "wb") as file:
        file.truncate(mib * MIB)


@pytest.mark.parametrize(("setting", "margin"), [(4 << 30, 100), (MIB, 1)])
def test_disk_space_that_the_archive_leaves_free_grows_with_the_data_directory(tmp_path, disk, setting, margin):
    reserve = Reserve(str(tmp_path), setting)
    archive = str(tmp_path / "archive")
    resize(tmp_path / "archive" / ("0" * 32) / "file", 500)  # The archive's own files do not count.
    for data in (10, 200):
        resize(tmp_path / "machine" / "state", data)
        disk(margin + data * 3 // 2 + 16 + 64 + 1)  # A snapshot and its log, the minimum log, the backlog, the file.
        reserve.require_room(archive, MIB)
        with pytest.raises(DiskFull, match="left to the data directory"):
            reserve.require_room(archive, MIB + 1)
    Reserve(str(tmp_path), 0).require_room(archive, 999 * MIB)


def test_archive_leaves_inodes_free_if_the_file_system_counts_them(tmp_path, disk):
    reserve = Reserve(str(tmp_path), 4 << 30)
    resize(tmp_path / "state", 1)
    for free, total in (100 + 2 + 32, 1000), (0, 0):  # A tenth, twice the directory's files, and those of the log.
        disk(inodes=free, of_inodes=total)
        reserve.require_room(str(tmp_path / "archive"), 1)
    disk(inodes=133)
    with pytest.raises(DiskFull, match="inodes"):
        reserve.require_room(str(tmp_path / "archive"), 1)


@pytest.mark.parametrize(("free", "total"), [(-1, 28_000), (2**64 - 1, 28_000), (-1, -1), (0, -1), (20, 10)])
def test_implausible_inode_counts_do_not_stop_the_archive(tmp_path, disk, free, total):
    disk(inodes=free, of_inodes=total)
    Reserve(str(tmp_path), 4 << 30).require_room(str(tmp_path / "archive"), 1)
    assert not Inodes.of(str(tmp_path)).are_exhausted()


@pytest.mark.parametrize(
    ("free", "total", "is_blamed"), [(0, 1000, True), (1, 1000, True), (500, 1000, False), (0, 0, False)]
)
def test_disk_full_error_mentions_inodes_only_if_they_are_exhausted(tmp_path, disk, free, total, is_blamed):
    disk(inodes=free, of_inodes=total)
    for writing in filesystem.os_errors(str(tmp_path), "written"), filesystem.room(str(tmp_path), 1, "a test"):
        with pytest.raises(DiskFull) as raised, writing:
            raise OSError(errno.ENOSPC, "full")
        assert ("no inodes left" in str(raised.value)) == is_blamed


@pytest.mark.root
@pytest.mark.parametrize("owned", ["n1", "volume"])
def test_files_archived_by_root_belong_to_the_owner_of_the_data_directory_or_volume(tmp_path, owned):
    (tmp_path / owned).mkdir()
    os.chown(tmp_path / owned, USER, USER)
    with Deployment(tmp_path, peers=["n1"], settings=Settings(archive_dir=tmp_path / "volume" / "archive")) as site:
        site.start("n1").client().propose(1)
        site.stop()
    assert list(tmp_path.glob("volume/**/*.log"))
    assert {path.stat().st_uid for path in tmp_path.glob("volume/**/*")} == {USER}


@pytest.fixture
def own_disk(tmp_path, monkeypatch):
    """Return a function that moves the archive to a separate device, sized by `disk`.  The data's disk is empty."""

    def move():
        stat, small = os.stat, os.statvfs
        roomy = os.statvfs_result((MIB, MIB, 1000, 1000, 1000, 0, 0, 0, 0, 255))

        def on_another_device(path, **options):
            found = stat(path, **options)
            return os.stat_result((*found[:2], 0, *found[3:])) if path == str(tmp_path / "archive") else found

        monkeypatch.setattr(os, "stat", on_another_device)
        monkeypatch.setattr(
            os, "statvfs", lambda path: small(path) if str(path) == str(tmp_path / "archive") else roomy
        )

    return move


# The archive stops at about 185 MiB or 150 free inodes on the data's disk, and only at zero on a separate disk.
@pytest.mark.parametrize(
    ("is_own", "little", "enough"),
    [
        (False, {"mib": 350}, {"mib": 420}),
        (False, {"inodes": 230}, {"inodes": 270}),
        (True, {"mib": 199}, {"mib": 200}),
        (True, {"inodes": 99}, {"inodes": 100}),
    ],
)
def test_disk_nearly_full_is_reported_while_the_archive_still_has_room_to_write(
    tmp_path, disk, own_disk, is_own, little, enough
):
    def codes_with(free):
        disk(**free)
        if is_own:
            own_disk()
        site.sleep(15)
        return site.codes("n1")

    with Deployment(tmp_path, peers=["n1"], settings=Settings(archive_dir=tmp_path / "archive")) as site:
        site.start("n1").client().propose(1)
        assert codes_with({}) == codes_with(enough) == set()
        assert codes_with(little) == {"disk_nearly_full"}
        files = set(tmp_path.glob("archive/**/*.log"))
        site.client().propose(2)
        assert codes_with(little) == {"disk_nearly_full"}
        assert files < set(tmp_path.glob("archive/**/*.log"))
        assert codes_with(enough) == set()
