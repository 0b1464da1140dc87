"""Distinguishes a data directory that is restarted in the same location from one that was copied or moved.

A copy has the same identity as its original, and the two must never run at the same time.  So a starting node needs to
know whether the directory's earlier processes have exited.  Each process is identified by a random nonce.

The file `place` has two lines.  The first has the host's boot id, and the directory's device and inode.  If those are
unchanged, holding the directory's lock proves that the processes that ran in this location have exited.  The second
line has the nonce of the first such process.  Any earlier processes ran elsewhere, perhaps on the original directory,
and may still be running.

The file is only a hint, and is not synced.  Without it, the directory merely counts as moved.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from typing import Final

from raftplug.storage.directory import PID_NAME, PLACE_NAME
from raftplug.storage.filesystem import create, read_hint
from raftplug.storage.outcome_file import boot_of_host
from raftplug.storage.owner import opened

_MAX_FILE_BYTES: Final = 256


def _place(path: str) -> bytes:
    """Return the directory's current location as the file's first line: host boot id, device and inode."""
    found = os.stat(path)
    return b"%s %d %d\n" % (boot_of_host(), found.st_dev, found.st_ino)


def _first_nonce(path: str) -> bytes | None:
    """Return the nonce of the first process that ran in the directory's current location, from the `place` file.

    The result is empty if release 0.5.0 wrote the file, and None unless the file names the current location.
    """
    with contextlib.suppress(OSError):
        noted = read_hint(os.path.join(path, PLACE_NAME), _MAX_FILE_BYTES)
        place = _place(path)
        if boot_of_host() and noted.startswith(place):
            return noted.removeprefix(place).strip()
    return None


def is_in_place(path: str) -> bool:
    """Return whether the directory's last node ran in this same location, and since the host last booted."""
    return _first_nonce(path) is not None


def ended_here(path: str, past: Sequence[int]) -> Sequence[int]:
    """Return the nonces in `past` (oldest first) whose processes ran in the directory's current location.

    Those processes are known to have exited, since the directory is locked.
    """
    first = _first_nonce(path)
    if first is None:
        return ()
    if not first.isdigit():
        return past[-1:]  # Without the second line, only the last process is known to have run here.
    if int(first) not in past:
        return past  # Only the latest nonces are stored, so all of them are newer than `first`.
    return past[past.index(int(first)) :]


def was_in_use(path: str) -> bool:
    """Return whether the directory's last node is running or was killed.  A graceful shutdown empties `pid`."""
    with contextlib.suppress(OSError):
        return os.path.getsize(os.path.join(path, PID_NAME)) > 0
    return False


def note_place(path: str, nonce: int) -> None:
    """Record process `nonce` as the first to use the directory in this location, unless one is recorded already."""
    if not _first_nonce(path):
        with contextlib.suppress(OSError), opened(path) as directory:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(PLACE_NAME, dir_fd=directory)
            with open(create(PLACE_NAME, directory), "wb") as file:
                file.write(b"%s%d\n" % (_place(path), nonce))
