"""Waits until a file is on the disk, by the call that guarantees it on this system.

On macOS `fsync` leaves the data in the drive's cache, and Python has no `fdatasync`: F_FULLFSYNC replaces both.
"""

from __future__ import annotations

import errno
import fcntl
import os
from typing import Final

_FULL: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None)
_HAS_DATA_SYNC: Final = _FULL is None and hasattr(os, "fdatasync")
_UNSUPPORTED: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY)


def sync_all(descriptor: int) -> None:
    """Make the data and metadata of a file durable, or the entries of a directory.

    Raises:
        OSError: the sync failed.  Do not repeat it: a second one can succeed although the data is lost.
    """
    if _FULL is not None:
        try:
            fcntl.fcntl(descriptor, _FULL)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:  # Some network file systems have only fsync.
                raise
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Make the data and size of a file durable.  Raises as `sync_all` does."""
    if _HAS_DATA_SYNC:
        os.fdatasync(descriptor)
    else:
        sync_all(descriptor)
