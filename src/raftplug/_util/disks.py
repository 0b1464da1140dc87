"""The free space of a disk, also on a file system that does not report its size."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path
from typing import Final

UNLIMITED: Final = sys.maxsize


def free_bytes(path: str | Path) -> int:
    """Return how many bytes the disk of `path` may still take.

    ramfs and many FUSE file systems report 0 of 0 bytes.  There, only a write that fails shows a lack of space.
    """
    disk = shutil.disk_usage(path)
    return disk.free if disk.free or disk.total else UNLIMITED
