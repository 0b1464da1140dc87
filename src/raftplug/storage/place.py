"""Tells a data directory that is restarted where it ran from one that was copied or moved.

The file `place` names the host's boot, and the device and inode of the directory.  If they are still the same, the
directory's lock proves that the last process on it has ended.  The file is a hint, and is not synced.
"""

from __future__ import annotations

import contextlib
import os
from typing import Final

from raftplug.storage.directory import PID_NAME, create
from raftplug.storage.outcome_file import boot_of_host

PLACE_NAME: Final = "place"


def _place(path: str) -> bytes:
    found = os.stat(path)
    return b"%s %d %d\n" % (boot_of_host(), found.st_dev, found.st_ino)


def is_in_place(path: str) -> bool:
    """Return whether the last node on the directory ran here, since the host was booted."""
    with contextlib.suppress(OSError), open(os.path.join(path, PLACE_NAME), "rb") as file:
        return bool(boot_of_host()) and file.read(256) == _place(path)
    return False


def was_in_use(path: str) -> bool:
    """Return whether the directory is as a running or killed node has it, not as one leaves it that stops."""
    with contextlib.suppress(OSError):
        return os.path.getsize(os.path.join(path, PID_NAME)) > 0
    return False


def note_place(path: str) -> None:
    """Record that a node runs on the directory here."""
    if not is_in_place(path):
        name = os.path.join(path, PLACE_NAME)
        with contextlib.suppress(OSError):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(name)
            with open(create(name), "wb") as file:
                file.write(_place(path))
