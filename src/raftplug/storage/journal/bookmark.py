"""The bookmark: a file that saves a large journal's index at graceful shutdown, to speed up the next startup.

Without a bookmark, startup reads and checks every journal file to build the index.  With one, it reads only the newest
pair of files.

A bookmark is valid only as long as no journal file has been written to, replaced or copied, so it also stores each
file's inode, size and timestamps.  Corruption that changes none of these is detected later, since every log row and
snapshot row is still checked when it is read.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final
from zlib import crc32

import msgpack

from raftplug.storage.journal.blocks import CHECKSUM
from raftplug.storage.journal.files import Files

BOOKMARK: Final = "raftplug.journal.bookmark1"
"""The file name, which ends with the layout version.  `Journal.begin` removes the file like any other stray file, even
in earlier releases."""


def write_bookmark(files: Files, segments: Iterable[str], state: list[Any]) -> None:
    """Save `state` (plain data) with the current inode, size and times of the `segments` files.  Raises OSError."""
    data = msgpack.packb([{name: files.identity(name) for name in segments}, state])
    files.create(BOOKMARK, CHECKSUM.size + len(data), {0: CHECKSUM.pack(crc32(data)) + data})


def read_bookmark(files: Files) -> list[Any] | None:
    """Return the saved state, or None if the bookmark is missing or corrupt, or a journal file has changed."""
    try:
        found = files.read(BOOKMARK)
        data = found[CHECKSUM.size :]
        if not found.startswith(CHECKSUM.pack(crc32(data))):
            return None
        segments, state = msgpack.unpackb(data)
        return state if all(files.identity(name) == known for name, known in segments.items()) else None
    except (OSError, ValueError):
        return None
