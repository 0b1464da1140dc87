"""`Saved`: what a clean shutdown records about the index file, and which indexes the next start may trust.

No analysis can tell every setting that a property uses, so its index is never trusted.  The index of an attribute
depends only on the stored values.  The same code can always use it.  Other code can if it loads the same values.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

import msgpack

from raftplug.classes.store.row_checks import with_crc, without_crc


class Stamp(NamedTuple):
    """Identifies what the indexed values were computed from.

    Attributes:
        state: raftplug's version, and the digest of the state.
        code: the id of the code; None if that id does not change with the code.
        members: the members of the class's Enums, with their values, which are sort keys and may come from settings.
        attributes: the indexes that are of stored attributes.
        logged: those of them whose values the log determines, whichever code loads them.
    """

    state: list[Any]
    code: bytes | None
    members: list[str]
    attributes: list[str]
    logged: list[str]


class Saved(NamedTuple):
    """The state of an `Indexer`, as plain data.  See there, and in `Build`, for the attributes."""

    stamp: Stamp
    numbers: dict[str, bytes]
    unbuilt: list[str]
    covered: list[str]
    cursor: str | None
    built: int
    stale: list[str]
    failures: dict[str, Any]
    with_classes: list[str]
    root: Any

    def write(self, path: Path) -> None:
        path.write_bytes(with_crc(msgpack.packb(self)))

    @classmethod
    def take(cls, path: Path, own: Stamp) -> Saved | None:
        """Read and delete the file.  Return None if it is for another state.  May raise OSError or ValueError."""
        stamp, *rest = msgpack.unpackb(without_crc(path.read_bytes()))
        path.unlink()  # It will soon be outdated, and may then hold erased keys.
        return cls(Stamp(*stamp), *rest) if stamp and stamp[0] == own.state else None

    def trusted(self, own: Stamp) -> set[str]:
        """Return the indexes that are as right for the running code as they were for the code that saved them."""
        stamp = self.stamp
        if not set(stamp.members) <= set(own.members):
            return set()
        # An object may have failed to load because of a setting, so an index that lacks one is never trusted.
        if own.code is not None and own.code == stamp.code:
            return set(stamp.attributes).intersection(own.attributes).difference(self.failures)
        return set(stamp.logged).intersection(own.logged).difference(self.with_classes, self.failures)
