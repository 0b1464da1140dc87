"""Detects a full disk, for state machines that store their own files.

A disk quota or a file size limit has the same effect as a full disk, but does not show in the reported free space.
SQLite reports both as a generic I/O error.  So this module tests for space by actually writing to the disk.
"""

from __future__ import annotations

import errno
import os
import tempfile
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Final

from raftplug.runtime.disks import free_bytes

__all__ = ["NO_SPACE", "ROOM_BYTES", "free_bytes", "has_room", "sqlite_lacks_space"]

NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
"""The `OSError.errno` values that mean that a file cannot grow."""
ROOM_BYTES: Final = 1 << 20
"""A disk with less free space than this counts as full."""

_SQLITE_IOERR: Final = 10
_SQLITE_FULL: Final = 13
_SQLITE_CANTOPEN: Final = 14


def has_room(directory: Path, needed: int = ROOM_BYTES) -> bool:
    """Return whether `needed` bytes are free, and the largest file in `directory` could grow by `ROOM_BYTES`.

    Raises:
        OSError: the directory cannot be written for another reason.
    """
    if free_bytes(directory) < needed:
        return False
    try:
        with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
            _write_probe(file.fileno(), _largest_size(directory))
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        return False
    return True


def sqlite_lacks_space(result_code: int, directory: Path) -> bool:
    """Return whether a lack of space explains an error of a SQLite database in `directory`.

    Args:
        result_code: SQLite's primary or extended result code.
        directory: the database's directory.  Call this before deleting any files there, which would free space.
    """
    primary = result_code & 0xFF
    if primary in (_SQLITE_IOERR, _SQLITE_CANTOPEN):
        # If the test write fails for another reason, the disk's problem is not a lack of space.
        with suppress(OSError):
            return not has_room(directory)
    return primary == _SQLITE_FULL


def _largest_size(directory: Path) -> int:
    largest = 0
    for path in directory.iterdir():
        with suppress(FileNotFoundError):
            largest = max(largest, path.stat().st_size)
    return largest


def _write_probe(descriptor: int, offset: int) -> None:
    """Write `ROOM_BYTES` of test data at `offset`, the way SQLite writes.

    The data is random, since a compressing file system needs no space for zeros.
    """
    data = Random(0).randbytes(ROOM_BYTES)
    while data:
        if hasattr(os, "pwrite"):
            written = os.pwrite(descriptor, data, offset)
        else:  # Windows.
            os.lseek(descriptor, offset, os.SEEK_SET)
            written = os.write(descriptor, data)
        data = data[written:]
        offset += written
