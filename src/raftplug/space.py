"""Tells whether a disk is full, for state machines that keep files.

A quota or a limit on file sizes has the effect of a full disk, but does not show in the free space.  SQLite reports
both as a general I/O error.  So the test is a real write.
"""

from __future__ import annotations

import errno
import os
import tempfile
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Final

from raftplug._util.disks import free_bytes

__all__ = ["NO_SPACE", "ROOM_BYTES", "has_room", "sqlite_lacks_space"]

NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
"""The values of `OSError.errno` which say that a file cannot grow."""
ROOM_BYTES: Final = 1 << 20
"""The least free space with which a disk does not count as full."""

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
        directory: holds the database.  Call this before deleting any of its files, which would make room.
    """
    primary = result_code & 0xFF
    if primary in (_SQLITE_IOERR, _SQLITE_CANTOPEN):
        with suppress(OSError):  # Then the disk has another fault.
            return not has_room(directory)
    return primary == _SQLITE_FULL


def _largest_size(directory: Path) -> int:
    largest = 0
    for path in directory.iterdir():
        with suppress(FileNotFoundError):
            largest = max(largest, path.stat().st_size)
    return largest


def _write_probe(descriptor: int, offset: int) -> None:
    """Write as SQLite does.  The bytes are random, since a file system that compresses needs no room for zeros."""
    data = Random(0).randbytes(ROOM_BYTES)
    while data:
        if hasattr(os, "pwrite"):
            written = os.pwrite(descriptor, data, offset)
        else:  # Windows.
            os.lseek(descriptor, offset, os.SEEK_SET)
            written = os.write(descriptor, data)
        data = data[written:]
        offset += written
