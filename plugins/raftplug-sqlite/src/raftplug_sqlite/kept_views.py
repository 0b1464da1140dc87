"""Carries the snapshots of open transactions over a clean restart, as copies of the database.

Whatever cannot be written or read is left out: its reader is told that the snapshot is lost.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

import apsw

from raftplug.errors import LocalFailure
from raftplug.space import ROOM_BYTES, has_room
from raftplug_sqlite import libraries
from raftplug_sqlite.pool import Pool
from raftplug_sqlite.views import Snapshot

MAX_BYTES = 1 << 30
_INDEX: Final = "view-tickets.json"


def save(directory: Path, snapshots: dict[Snapshot, list[int]]) -> None:
    """Write the snapshots with their tickets, in this order, up to `MAX_BYTES`."""
    saved: list[list[int]] = []
    left = MAX_BYTES
    with suppress(apsw.Error, OSError):
        for snapshot, tickets in snapshots.items():
            with snapshot.engine() as engine:
                if not engine.db.in_transaction:  # A query's error has ended it.
                    continue
                size = engine.control("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size")
                if (left := left - size) < 0 or not has_room(directory, size + ROOM_BYTES):
                    break
                with closing(apsw.Connection(str(directory / f"view-{len(saved)}.db"))) as copy:
                    with copy.backup("main", engine.db, "main") as backup:
                        backup.step()
                    copy.pragma("journal_mode", "DELETE")
            if snapshot.versions:
                (directory / f"view-{len(saved)}.json").write_text(json.dumps(snapshot.versions))
            saved.append(tickets)
    if saved:
        with suppress(OSError):
            (directory / _INDEX).write_text(json.dumps(saved))


def load(directory: Path) -> Iterator[tuple[Snapshot, list[int]]]:
    """What `save` wrote.  The files are deleted, and their space is freed with the snapshots."""
    with suppress(apsw.Error, LocalFailure, OSError, TypeError, ValueError):
        for number, tickets in enumerate(json.loads((directory / _INDEX).read_bytes())):
            pool = Pool()  # Its indexes are of the functions that were installed then.
            with suppress(FileNotFoundError):
                pool.versions = dict(json.loads((directory / f"view-{number}.json").read_bytes()))
            pool.installed = libraries.load(pool.versions)
            yield Snapshot(pool, partial(Path, directory, f"view-{number}.db"), 1), list(map(int, tickets))
    for file in directory.glob("view-*"):
        file.unlink()
