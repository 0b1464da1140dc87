"""Snapshots for tests of storage."""

from __future__ import annotations

import hashlib
from typing import Any

from raftplug.storage.interface import (
    Piece,
    StoredSnapshot,
)


def snapshot_of(index: int, term: int, check: int, data: bytes, slot: int = 0, size: int = 4) -> dict[str, Any]:
    """Return the arguments of a `Write` that stores `data` as the snapshot, in pieces of `size` bytes."""
    parts = [data[at : at + size] for at in range(0, len(data), size)]
    digest = hashlib.blake2b(data, digest_size=32).digest()
    return {
        "snapshot": StoredSnapshot(index, term, check, len(data), len(parts), digest, slot),
        "pieces": [Piece(slot, number, part) for number, part in enumerate(parts)],
    }
