"""Measures free disk space, even on a file system that does not report it properly.

ramfs and many FUSE file systems report 0 of 0 bytes free.  Others report an absurd size, or fail the call.  In all
these cases the free space is unknown, and only a failed write can reveal that the disk is full.
"""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path
from typing import Final, NamedTuple

from raftplug.inspection.foreign import is_interrupt

UNLIMITED: Final = sys.maxsize
_ABSURD_BYTES: Final = 1 << 64  # A status could not encode this number.


class DiskSpace(NamedTuple):
    """The free and total bytes of a file system.  Both are 0 if they are unknown."""

    free: int = 0
    total: int = 0

    @classmethod
    def of(cls, place: str | Path | int) -> DiskSpace:
        """Query the file system that contains a path or, except on Windows, an open file descriptor."""
        try:
            if isinstance(place, int):
                return cls.reported(os.statvfs(place))
            disk = shutil.disk_usage(place)
        except OSError as error:
            if is_interrupt(error):  # Raised by the application's signal handler, not by the disk.
                raise
            return cls()
        return cls._if_plausible(disk.free, disk.total)

    @classmethod
    def reported(cls, found: os.statvfs_result) -> DiskSpace:
        """Interpret a `statvfs` result."""
        return cls._if_plausible(found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize)

    @classmethod
    def _if_plausible(cls, free: int, total: int) -> DiskSpace:
        # Python reads the largest unsigned block counts as negative numbers.
        return cls(free, total) if 0 <= free < _ABSURD_BYTES and 0 < total < _ABSURD_BYTES else cls()


def free_bytes(place: str | Path | int) -> int:
    """Return the free bytes on the disk that contains a path or a file descriptor, or `sys.maxsize` if unknown.

    A quota may allow fewer.
    """
    disk = DiskSpace.of(place)
    return min(disk.free, UNLIMITED) if disk.total else UNLIMITED
