"""Records which SQLite rows recently changed, so that a replica can resynchronize from a patch (keyed/patches.py).

Each store commit adds one *span* to the `changes` table: two log indexes, `low` and `high`, and a superset of the keys
that the entries in (low, high] changed.  The oldest spans are dropped to limit the table's size.  A replica that is
further behind than the remaining spans needs a full snapshot.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, Self
from zlib import compress, decompress

import msgpack

from raftplug import codec
from raftplug.base.constants import NEVER

if TYPE_CHECKING:
    from sqlite3 import Connection

INDEX: Final = "index"
"""The key of the log index in a commit's head.

A head has this key only if all replicas in that state have identical rows.
"""
# `end` is the cumulative size of the spans in bytes, so a single comparison finds the spans beyond the size limit.
SCHEMA: Final = "CREATE TABLE IF NOT EXISTS changes(end INTEGER PRIMARY KEY, low, high, keys);"
_SPAN_BYTES: Final = 32  # Overhead charged per span, in addition to its keys.
# The spans may use 1/`_SHARE` of the file's size, clamped to the limits below.
_SHARE: Final = 16
_MIN_BYTES: Final = 256 << 10
_MAX_BYTES: Final = 8 << 20


class Changes:
    """The keys of changed rows.  Each SQLite commit saves its keys as a span, with the log index range they cover.

    Attributes:
        keys: the keys of the changed rows, by table.
        low: the changes were made after this log index.  NEVER means that they were made since the store's last commit.
    """

    def __init__(self, low: int = NEVER) -> None:
        self.keys = defaultdict[str, set[bytes]](set)
        self.low = low

    @classmethod
    def since(cls, db: Connection, index: int) -> Self | None:
        """Return the keys of the rows that have changed since the last SQLite commit at or before log index `index`.

        Old spans are deleted to save space.  Return None if the remaining ones do not reach back that far.
        """
        found = cls()
        for low, high, packed in db.execute("SELECT low, high, keys FROM changes ORDER BY end DESC"):
            if high <= index:
                found.low = min(found.low, high)
                return found
            found.low = min(found.low, low)
            found.add(packed)
        return None

    def add(self, packed: bytes) -> None:
        """Add the keys in `packed`, the compressed encoding that `Changes.packed` returns."""
        for table, keys in msgpack.unpackb(decompress(packed)).items():
            self.keys[table].update(keys)

    def packed(self) -> bytes:
        """Return the keys, encoded and compressed."""
        return compress(msgpack.packb({table: sorted(keys) for table, keys in self.keys.items()}), 1)

    def includes(self, other: Changes) -> bool:
        """Return whether this set contains every key in `other`."""
        return all(keys <= self.keys[table] for table, keys in other.keys.items())

    def record(self, run: Callable[..., list[Any]], head: bytes, file_bytes: int) -> None:
        """Save these keys as a new span, just before the SQLite file is committed, and delete the oldest spans.

        Args:
            run: executes SQL in the transaction that is about to be committed.
            head: the encoded non-row state that is committed along with the rows.  It contains the log index.
            file_bytes: the file's size, which determines how much space the spans may use.
        """
        index = codec.decode(head).get(INDEX) if head else None
        if index is None:
            # `head` has no log index if replicas in this state may have different rows, even ones that no log entry
            # changed.  Copying only the changed rows would then not be enough.  Delete all spans, so that no patch can
            # start from this commit or an earlier one.
            run("DELETE FROM changes")
            return
        last_span = run("SELECT end, high FROM changes ORDER BY end DESC LIMIT 1")
        last_end, last_high = last_span[0] if last_span else (0, index)
        packed = self.packed()
        end = last_end + _SPAN_BYTES + len(packed)
        # The span normally starts at the previous commit's log index.  If this replica has just applied a patch, the
        # span starts where that patch does (`self.low`), which may be earlier.
        low = min(self.low, last_high)
        run("INSERT INTO changes VALUES (?, ?, ?, ?)", end, low, index, packed)
        kept_bytes = min(max(file_bytes // _SHARE, _MIN_BYTES), _MAX_BYTES)
        run("DELETE FROM changes WHERE end < ?", end - kept_bytes)


def check(db: Connection, head: bytes) -> Iterator[int]:
    """Check the `changes` table for corruption, and yield the size of each of its rows.

    Each row lists the keys that changed in one range of log indexes.  Raise unless every row is intact, the ranges have
    no gaps, and the last range ends at the log index in `head`, the non-row state of the file's last commit.
    """
    last_end = last_high = None
    for end, low, high, packed in db.execute("SELECT end, low, high, keys FROM changes ORDER BY end"):
        decompress(packed)  # Verifies zlib's checksum.
        if last_end is not None and (end != last_end + _SPAN_BYTES + len(packed) or low > last_high):
            raise ValueError("the list of changed rows has a gap")
        last_end = end
        last_high = high
        yield _SPAN_BYTES + len(packed)
    if last_end is not None and last_high != codec.decode(head).get(INDEX):
        raise ValueError("the list of changed rows is outdated")
