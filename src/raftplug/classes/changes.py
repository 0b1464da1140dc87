"""`Changes`: which rows of a store were written or deleted lately, so that a patch can leave out the others.

Each commit adds one *span* to the table `changes`: its keys include all that the entries in (low, high] have changed.
The oldest spans are dropped.  A commit whose head lacks `INDEX` drops all: no patch starts from an earlier state.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Self
from zlib import compress, decompress

import msgpack

from raftplug import codec
from raftplug._base.constants import NEVER

if TYPE_CHECKING:
    from sqlite3 import Connection

INDEX: Final = "index"
"""The item of a head with the index of its state, if all replicas that have proven that state have equal rows."""
SCHEMA: Final = "CREATE TABLE IF NOT EXISTS changes(end INTEGER PRIMARY KEY, low, high, keys);"  # `end` counts bytes.
_SPAN_BYTES: Final = 32
_SHARE: Final = 16  # The spans take one part in so many of the file, within these bounds:
_LEAST_BYTES, _MOST_BYTES = 256 << 10, 8 << 20


class Changes:
    """Keys of rows.

    Attributes:
        keys: by table.
        low: the entries up to this index have changed none of them, as far as is known.
    """

    def __init__(self, low: int = NEVER) -> None:
        self.keys, self.low = defaultdict[str, set[bytes]](set), low

    @classmethod
    def since(cls, db: Connection, index: int) -> Self | None:
        """The changes after the last commit up to `index`; None if they are not all known."""
        found = cls()
        for low, high, packed in db.execute("SELECT low, high, keys FROM changes ORDER BY end DESC"):
            if high <= index:
                found.low = min(found.low, high)
                return found
            found.low = min(found.low, low)
            found.add(packed)
        return None

    def add(self, packed: bytes) -> None:
        """Add the result of `packed`."""
        for table, keys in msgpack.unpackb(decompress(packed)).items():
            self.keys[table].update(keys)

    def packed(self) -> bytes:
        return compress(msgpack.packb({table: sorted(keys) for table, keys in self.keys.items()}), 1)

    def includes(self, other: Changes) -> bool:
        return all(keys <= self.keys[table] for table, keys in other.keys.items())

    def record(self, run: Callable[..., list[Any]], head: bytes, size: int) -> None:
        """Add their span to a file of this size, which is about to be committed with `head`."""
        index = codec.decode(head).get(INDEX) if head else None
        if index is None:
            run("DELETE FROM changes")
            return
        ((end, high),) = run("SELECT end, high FROM changes ORDER BY end DESC LIMIT 1") or [(0, index)]
        packed = self.packed()
        end += _SPAN_BYTES + len(packed)
        run("INSERT INTO changes VALUES (?, ?, ?, ?)", end, min(self.low, high), index, packed)
        run("DELETE FROM changes WHERE end < ?", end - min(max(size // _SHARE, _LEAST_BYTES), _MOST_BYTES))
