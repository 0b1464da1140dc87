"""The file that keeps a cluster's hash seed, in a data directory and in an archive.  See `runtime/hash_seed.py`."""

from __future__ import annotations

import os
from typing import Final

from raftplug.runtime import hash_seed
from raftplug.storage import owner
from raftplug.storage.new_file import new_file

NAME: Final = "hash-seed"


def read_seed(folder: str) -> int | None:
    """Return the seed that a folder has; None if it has none that can be read."""
    try:
        with open(os.path.join(folder, NAME), encoding="ascii", errors="replace") as file:
            return hash_seed.parsed(file.read(64))
    except OSError:
        return None


def keep_own_seed(directory: str, subfolder: str = "") -> None:
    """Store this process's seed in a folder, unless it is random or there already.  Raises OSError."""
    folder = os.path.join(directory, subfolder)
    if hash_seed.OWN not in (None, read_seed(folder)):
        with new_file(os.path.join(folder, NAME), f"the files in {directory}") as file:
            owner.give(file.fileno(), os.stat(folder))
            file.write(f"{hash_seed.OWN}\n".encode())
