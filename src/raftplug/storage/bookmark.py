"""The bookmark: the index of a large journal as of its clean end, so that the next start need not read old files.

It holds only while no file has been written to, replaced or copied.  The start then believes what the previous process
did, and each row of the log or of a snapshot is still checked when it is read.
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
    """Keep plain data about these files, as they are now.  Raises OSError."""
    data = msgpack.packb([{name: files.identity(name) for name in segments}, state])
    files.create(BOOKMARK, CHECKSUM.size + len(data), {0: CHECKSUM.pack(crc32(data)) + data})


def read_bookmark(files: Files) -> list[Any] | None:
    """Return that data; None if there is none, it is damaged, or one of the files has changed."""
    try:
        found = files.read(BOOKMARK)
        if not found.startswith(CHECKSUM.pack(crc32(data := found[CHECKSUM.size :]))):
            return None
        segments, state = msgpack.unpackb(data)
        return state if all(files.identity(name) == known for name, known in segments.items()) else None
    except (OSError, ValueError):
        return None
