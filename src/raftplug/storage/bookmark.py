"""The bookmark: a file that saves the index of a large journal at a clean stop, so that the next start is quick.

Without it, a start reads and checks every file of the journal to build the index.  With it, it reads only the newest.

A bookmark holds only while no file has been written to, replaced or copied, so it also saves each file's inode, size
and times.  Damage that changes none of those is found later, since each row of the log or of a snapshot is still
checked when it is read.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final
from zlib import crc32

import msgpack

from raftplug.storage.blocks import CHECKSUM
from raftplug.storage.files import Files

BOOKMARK: Final = "raftplug.journal.bookmark1"
"""`Journal.begin` removes it like any other stray file, also in earlier releases.  The number is that of its layout."""


def write_bookmark(files: Files, segments: Iterable[str], state: list[Any]) -> None:
    """Save `state`, which is plain data, with the present identity of the files `segments`.  Raises OSError."""
    data = msgpack.packb([{name: files.identity(name) for name in segments}, state])
    files.create(BOOKMARK, CHECKSUM.size + len(data), {0: CHECKSUM.pack(crc32(data)) + data})


def read_bookmark(files: Files) -> list[Any] | None:
    """Return the saved state; None if there is no bookmark, it is damaged, or one of the files has changed."""
    try:
        found = files.read(BOOKMARK)
        data = found[CHECKSUM.size :]
        if not found.startswith(CHECKSUM.pack(crc32(data))):
            return None
        segments, state = msgpack.unpackb(data)
        return state if all(files.identity(name) == known for name, known in segments.items()) else None
    except (OSError, ValueError):
        return None
