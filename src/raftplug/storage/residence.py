"""Reads and writes the file `residence`, which records the prefix and servers that a data directory last ran under.

`node/start/last_location.py` defines the content, and uses it at startup.  The file is only a hint, and a node works
without it, so no function here raises disk errors.
"""

from __future__ import annotations

import contextlib
import os
from typing import Final

from raftplug.storage.directory import RESIDENCE_NAME
from raftplug.storage.filesystem import create, read_hint
from raftplug.storage.journal.opening import FILE_NAME
from raftplug.storage.owner import opened
from raftplug.storage.place import was_in_use
from raftplug.system import sync_all

_RESIDENCE_BYTES: Final = 2048  # The size is fixed, so that rewriting the file needs no free space.


def read_residence(path: str) -> bytes:
    """Return the content last passed to `write_residence`, padded with spaces."""
    return read_hint(os.path.join(path, RESIDENCE_NAME), _RESIDENCE_BYTES)


def unrecorded_ms(path: str) -> int:
    """Return how long a killed node kept writing its journal after its last `write_residence`, in ms."""
    with contextlib.suppress(OSError, ValueError), os.scandir(path) as files:
        journal_s = max(each.stat().st_mtime for each in files if each.name.startswith(FILE_NAME))
        residence_s = os.stat(os.path.join(path, RESIDENCE_NAME)).st_mtime
        if was_in_use(path):
            return max(0, int(1000 * (journal_s - residence_s)))
    return 0


def write_residence(path: str, content: bytes, durably: bool) -> None:
    """Overwrite the file `residence`.  Disk errors are ignored."""
    with contextlib.suppress(OSError), opened(path) as directory:
        with contextlib.suppress(FileExistsError):
            os.close(create(RESIDENCE_NAME, directory))
        with opened(RESIDENCE_NAME, os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK, directory) as file:
            os.write(file, content.ljust(_RESIDENCE_BYTES))
            if durably:
                sync_all(file)
                sync_all(directory)
