"""Tells a data directory that is restarted where it ran from one that was copied or moved.

A copy has the same identity as its original, and the two must never run together.  So a starting node needs to know
whether the earlier processes of its directory have ended.  Each process is known by a random *nonce*.

The file `place` has two lines.  The first names the host's boot, and the device and inode of the directory.  If those
are still the same, the directory's lock proves that the processes that ran there have ended.  The second has the nonce
of the first of these processes.  Any earlier ones ran elsewhere, perhaps on the original, and may still be running.

The file is a hint, and is not synced.  Without it, the directory merely counts as moved.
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
    """Return the first line of the file, for the directory as it is now."""
    found = os.stat(path)
    return b"%s %d %d\n" % (boot_of_host(), found.st_dev, found.st_ino)


def _first_nonce(path: str) -> bytes | None:
    """Return the file's second line, which is empty if 0.5.0 wrote it; None if the first line names another place."""
    with contextlib.suppress(OSError):
        noted = read_hint(os.path.join(path, PLACE_NAME), _MAX_FILE_BYTES)
        place = _place(path)
        if boot_of_host() and noted.startswith(place):
            return noted.removeprefix(place).strip()
    return None


def is_in_place(path: str) -> bool:
    """Return whether the last node on the directory ran here, since the host was booted."""
    return _first_nonce(path) is not None


def ended_here(path: str, past: Sequence[int]) -> Sequence[int]:
    """Return those of a directory's earlier nonces, oldest first, whose processes ran where it is now."""
    first = _first_nonce(path)
    if first is None:
        return ()
    if not first.isdigit():
        return past[-1:]  # Without the second line, only the last process is known to have run here.
    if int(first) not in past:
        return past  # The identity keeps only the latest nonces, so all of them are later than the first.
    return past[past.index(int(first)) :]


def was_in_use(path: str) -> bool:
    """Return whether the directory's last node is running or was killed.  A clean stop empties the file `pid`."""
    with contextlib.suppress(OSError):
        return os.path.getsize(os.path.join(path, PID_NAME)) > 0
    return False


def note_place(path: str, nonce: int) -> None:
    """Record that the process `nonce` runs on the directory here, unless an earlier one in this place is recorded."""
    if not _first_nonce(path):
        with contextlib.suppress(OSError), opened(path) as directory:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(PLACE_NAME, dir_fd=directory)
            with open(create(PLACE_NAME, directory), "wb") as file:
                file.write(b"%s%d\n" % (_place(path), nonce))
