"""Writes a small backup file without a cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from raftplug import codec, core
from raftplug.core import Sessions
from raftplug.storage import snapshot_format
from raftplug.storage.backup_format import Writer
from raftplug.storage.interface import StoredSnapshot
from raftplug.storage.snapshot_format import PLAIN, SnapshotBuilder

DATA = {"a": 1, "b": ["two", {"three": 3.0}], "long": "x" * 2_000_000}


def written(path: Path, data: Any = DATA, group: str = "g") -> StoredSnapshot:
    """Write a backup of `data` to `path`, as a client would, and return its snapshot's description."""
    sessions = Sessions()
    sessions.open(3, 1_000, "named")
    configuration = core.Configuration(["old1", "old2"]).plain()
    stream = snapshot_format.contents(configuration, sessions.snapshot(), PLAIN, codec.encode_in_parts(data))
    making = SnapshotBuilder(9, 4, 1234, 0, stream, 100_000)
    pieces = []
    while (piece := making.next()) is not None:
        pieces.append(piece.data)
    writer = Writer(path, group, making.made())
    for piece in pieces:
        writer.write(piece)
    writer.finish()
    return making.made()
