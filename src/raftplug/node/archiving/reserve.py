"""Reserves disk space for a data directory that shares its disk with the archive, and warns before space runs out."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from raftplug.errors import DiskFull
from raftplug.node.archiving.backlog import BACKLOG_BYTES
from raftplug.runtime.disks import DiskSpace
from raftplug.storage import filesystem
from raftplug.storage.archive.files import CLUSTER_NAME
from raftplug.storage.inodes import Inodes

_LOG_BYTES: Final = 16 << 20  # The log can grow by this much between two snapshots, however small they are.
_LOG_FILES: Final = 32  # The number of files to reserve for that log growth and the backlog.
_MIN_DRIFT_BYTES: Final = 4 << 20
_REMEDY: Final = "enlarge its disk, run `raftplug prune`, or lower archive_retention_ms"


class Reserve:
    """Keeps the archive out of the *reserve*: disk space and inodes that writes, snapshots and the next startup need.

    The data directory must have space for a new snapshot, for the log until that snapshot, and for the backlog of
    entries that a stopped archive leaves there.  The `disk_nearly_full` margin is added on top, so that a growing state
    is reported in time.

    Args:
        data_dir: the node's data directory.
        min_free_disk_bytes: the setting of that name; 0 disables the reserve and the warning.

    Attributes:
        warning: why archiving will soon stop; empty if there is enough space.  Any thread may read it.
    """

    def __init__(self, data_dir: str, min_free_disk_bytes: int) -> None:
        self.warning = ""
        self._data_dir = data_dir
        self._min_free_disk_bytes = min_free_disk_bytes
        self._bytes = 0
        self._files = 0
        # `_bytes` and `_files` are the size of the reserve.  They need not be computed again while the disk's free
        # space stays in this range.
        self._valid_for = range(0)

    def require_room(self, archive: str, size: int) -> None:
        """Raise DiskFull if a new file of `size` bytes in the directory `archive` would cut into the reserve.

        Also update `warning`, which says that archiving will soon stop for lack of space.
        """
        if not self._min_free_disk_bytes:
            return
        missing = filesystem.missing(archive)
        existing = os.path.dirname(missing[0]) if missing else archive
        inodes = Inodes.of(existing)
        disk = DiskSpace.of(existing)
        if os.stat(existing).st_dev != os.stat(self._data_dir).st_dev:
            # On a separate disk, archiving stops only when a write fails.
            self._warn_if_short(disk.free, disk.total, inodes)
            return

        if disk.free not in self._valid_for:
            self._measure(disk.free, disk.total)
        spare_inodes = inodes.free - inodes.margin(self._min_free_disk_bytes) - self._files
        self._warn_if_short(disk.free - self._bytes, disk.total, Inodes(spare_inodes, inodes.total))
        # Keep changing numbers out of these messages, since each new message is logged.
        if disk.total and disk.free - size < self._bytes:
            raise DiskFull(
                f"{archive} is full: the rest of the disk is left to the data directory, which may grow by 1.5 times "
                "its size plus 80 MiB; a disk of its own avoids that"
            )
        if inodes.total and spare_inodes < 0:
            raise DiskFull(f"{archive} is full: the rest of the disk's inodes is left to the data directory")

    def _warn_if_short(self, spare_bytes: int, total_bytes: int, spare: Inodes) -> None:
        if total_bytes and spare_bytes < self._warning_bytes(total_bytes):
            self.warning = f"the archive stops within {max(0, spare_bytes) >> 20:,} MiB: {_REMEDY}"
        elif spare.total and spare.free < spare.margin(self._min_free_disk_bytes):
            self.warning = f"the archive stops within {max(0, spare.free):,} inodes: {_REMEDY}"
        else:
            self.warning = ""

    def _warning_bytes(self, total: int) -> int:
        """Return the spare space below which to warn that archiving will stop, on a disk of `total` bytes."""
        # The data directory's own warning is capped at a tenth of the disk.  Use a fifth here, because a burst of
        # writes grows not only the archive, but also the log and the reserve.
        return min(self._min_free_disk_bytes, total // 5)

    def _measure(self, free: int, total: int) -> None:
        """Compute the size of the reserve from the data directory's size, given the disk's free and total bytes."""
        sizes = _file_sizes(self._data_dir)
        # Allow for a snapshot, which is no larger than the files that it replaces, and for half that much new log.
        growth = sum(sizes) * 3 // 2 + _LOG_BYTES + BACKLOG_BYTES
        self._bytes = min(self._min_free_disk_bytes, total // 10) + growth
        self._files = 2 * len(sizes) + _LOG_FILES
        # Avoid scanning the data directory before every archive write.  The directory's growth reduces the free space,
        # so scan again only when the free space has changed by `drift`.  A smaller change cannot alter the decision to
        # warn or to stop.
        spare = free - self._bytes
        distance = min(abs(spare), abs(spare - self._warning_bytes(total)))
        drift = max(_MIN_DRIFT_BYTES, distance // 4)
        self._valid_for = range(free - drift, free + drift)


def _file_sizes(directory: str) -> list[int]:
    """Return the size of each file in a directory tree, not counting archives."""
    sizes = []
    for folder, below, names in os.walk(directory):
        below[:] = [name for name in below if not CLUSTER_NAME.fullmatch(name)]  # Skip an archive inside the directory.
        for name in names:
            with suppress(FileNotFoundError):
                sizes.append(os.lstat(os.path.join(folder, name)).st_size)
    return sizes
