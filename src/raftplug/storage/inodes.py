"""How many more files a disk can hold.  Without a free inode it is full, however many bytes are free."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from raftplug.system import IS_POSIX

NONE_LEFT: Final = "the disk has no inodes left: delete files outside the data directory (see `df -i`)"
_BYTES_PER_INODE: Final = 16 << 10  # As ext4 has them by default.
_FEW: Final = 8  # A step that fails removes the files that it has made, so some inodes are free again.


class Inodes(NamedTuple):
    """The inodes of a file system.  Both numbers are 0 if it has no limit, or cannot be asked."""

    free: int = 0
    total: int = 0

    @classmethod
    def of(cls, path: str) -> Inodes:
        """Ask the file system of a path, which need not exist."""
        for each in (Path(path), *Path(path).parents) if IS_POSIX else ():
            with suppress(OSError):
                return cls.reported(os.statvfs(each))
        return cls()

    @classmethod
    def reported(cls, found: os.statvfs_result) -> Inodes:
        """Read a file system's answer.  One without a limit may give any numbers: CephFS has -1 free inodes."""
        is_limit = 0 <= found.f_favail <= found.f_files
        return cls(found.f_favail, found.f_files) if is_limit else cls()

    def margin(self, min_free_disk_bytes: int) -> int:
        """Return how many must be free for the disk not to be nearly full."""
        return min(min_free_disk_bytes // _BYTES_PER_INODE, self.total // 10)

    def are_exhausted(self) -> bool:
        """Return whether a lack of inodes explains an error about space."""
        return self.free < min(_FEW, self.total)
