"""Tells a data directory that is restarted where it ran from one that was copied or moved.

The file `place` names the host's boot, and the device and inode of the directory.  If they are still the same, the
directory's lock proves that the processes that ran there have ended.  A second line has the nonce of the first of
them: if the directory is a copy, earlier ones ran on the original, and may run still.  The file is a hint, not synced.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence

from raftplug.storage.directory import PID_NAME, PLACE_NAME, RESIDENCE_NAME, create, read_hint
from raftplug.storage.opening import FILE_NAME
from raftplug.storage.outcome_file import boot_of_host
from raftplug.storage.owner import opened
from raftplug.system import sync_all

_RESIDENCE_BYTES = 2048  # Always, so that rewriting the file needs no free space.


def _place(path: str) -> bytes:
    found = os.stat(path)
    return b"%s %d %d\n" % (boot_of_host(), found.st_dev, found.st_ino)


def _first_nonce(path: str) -> bytes | None:
    """Return the file's second line, which 0.5.0 did not write; None if the first one names another place."""
    with contextlib.suppress(OSError):
        noted, place = read_hint(os.path.join(path, PLACE_NAME), 256), _place(path)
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
        return past[-1:]
    return past[past.index(int(first)) :] if int(first) in past else past


def was_in_use(path: str) -> bool:
    """Return whether the directory is as a running or killed node has it, not as one leaves it that stops."""
    with contextlib.suppress(OSError):
        return os.path.getsize(os.path.join(path, PID_NAME)) > 0
    return False


def note_place(path: str, nonce: int) -> None:
    """Record that the process `nonce` runs on the directory here."""
    if not _first_nonce(path):
        with contextlib.suppress(OSError), opened(path) as directory:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(PLACE_NAME, dir_fd=directory)
            with open(create(PLACE_NAME, directory), "wb") as file:
                file.write(b"%s%d\n" % (_place(path), nonce))


def read_residence(path: str) -> bytes:
    """Return the last content of `write_residence`, with blanks after it."""
    return read_hint(os.path.join(path, RESIDENCE_NAME), _RESIDENCE_BYTES)


def unrecorded_ms(path: str) -> int:
    """Return for how long a killed node went on writing its journal after the last `write_residence`."""
    with contextlib.suppress(OSError, ValueError), os.scandir(path) as files:
        last = max(each.stat().st_mtime for each in files if each.name.startswith(FILE_NAME))
        return max(0, int(1000 * (last - os.stat(os.path.join(path, RESIDENCE_NAME)).st_mtime))) * was_in_use(path)
    return 0


def write_residence(path: str, content: bytes, durably: bool) -> None:
    """Overwrite the file `residence`, if the disk allows it."""
    with contextlib.suppress(OSError), opened(path) as directory:
        with contextlib.suppress(FileExistsError):
            os.close(create(RESIDENCE_NAME, directory))
        with opened(RESIDENCE_NAME, os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK, directory) as file:
            os.write(file, content.ljust(_RESIDENCE_BYTES))
            for each in (file, directory) if durably else ():
                sync_all(each)
