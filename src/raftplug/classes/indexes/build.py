"""`Build`: which indexes may be wrong, and how far the pass over all keys has come that makes them right."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

Names = frozenset[str]


@dataclass(slots=True)
class Build:
    """The progress of a replica's indexes.  Every index that is not `unbuilt` is right for all keys that are not stale.

    Attributes:
        unbuilt: the indexes that cannot answer searches.
        covered: those of them that are right up to the cursor, and will be built when the pass ends.
        cursor: the last key that the pass has indexed; None if no pass is in progress.
        count: how many objects the pass has indexed.
        is_first: whether the file has nothing beyond the cursor.
    """

    unbuilt: Names
    covered: Names = frozenset()
    cursor: str | None = None
    count: int = 0
    is_first: bool = False

    def doubt(self, names: Iterable[str]) -> None:
        """Note that these indexes may be wrong for any object."""
        self.unbuilt = self.unbuilt.union(names)
        self.covered = self.covered.difference(names)

    def cover(self, computable: Names) -> None:
        """Begin a pass, unless the one in progress will build all indexes that can be built now."""
        wanted = self.unbuilt & computable
        if not wanted <= self.covered:
            self.begin(wanted)

    def begin(self, covered: Names) -> None:
        self.is_first &= self.cursor is None
        self.covered, self.cursor, self.count = covered, "", 0

    def end(self) -> None:
        self.unbuilt -= self.covered
        self.covered, self.cursor, self.is_first = frozenset(), None, False
