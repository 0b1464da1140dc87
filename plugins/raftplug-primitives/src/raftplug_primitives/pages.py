"""Listings: the answers that grow with the state.  A node captures one at once, and hands it out in pages."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from operator import itemgetter
from typing import Any, Final

from raftplug.kit.state import size_of

WHOLE: Final[dict[str, Callable[[Any, list[Any]], Any]]] = {
    "map": lambda index, rows: [index, rows],
    "holders": lambda _, rows: [[each["token"] for each in rows], rows],
    "queue": lambda holders, rows: {"holders": rows[:holders], "waiting": rows[holders:]},
    "list": lambda _, rows: sorted(rows, key=itemgetter("name")),
    "groups": lambda _, rows: rows,
    "names": lambda _, rows: sorted(rows),
    "members": lambda exists, rows: rows if exists else None,
}
"""For each query that lists, how its answer is made of the head and all rows."""
_PAGE_BYTES: Final = 512 << 10
_PAGE_ROWS: Final = 4_000
_KEPT_BYTES: Final = 64 << 20
_KEPT_LISTINGS: Final = 256


@dataclass(slots=True)
class Listing:
    """References to the state at one moment.

    Attributes:
        head: the part of the answer that is no row.
        count: of the rows.
        row: makes the row at a position.
        row_bytes: the memory that the references of one row take.
    """

    head: Any
    count: int
    row: Callable[[int], Any]
    row_bytes: int
    readers: int = 0
    used_at: int = 0


class Pages:
    """The listings that clients are reading.  A cache of one replica: a reader whose listing is gone starts again."""

    def __init__(self) -> None:
        self._kept: dict[tuple[str, int], Listing] = {}  # Least recently used first.
        self._written = 0

    def page(self, name: str, version: int, after: list[int] | None, capture: Callable[[], Any]) -> Any:
        """`[head, rows, after]`, whose `after` is None on the last page; None if the listing is gone.

        Args:
            name, version: identify what `capture` returns now, on every replica.
            after: of the previous page.
            capture: returns a `Listing`, or a `Wait`, which is passed on.
        """
        wanted, position = after or (version, 0)
        listing = self._kept.pop((name, wanted), None) or (capture() if wanted == version else None)
        if not isinstance(listing, Listing):
            return listing
        rows: list[Any] = []
        size = 0
        while position < listing.count and size < _PAGE_BYTES and len(rows) < _PAGE_ROWS:
            rows.append(listing.row(position))
            size += size_of(rows[-1])
            position += 1
        is_last = position >= listing.count
        listing.readers += (after is None) - is_last
        if listing.readers > 0 or not is_last:
            self._keep((name, wanted), listing)
        return [listing.head, rows, None if is_last else [wanted, position]]

    def wrote(self, size: int) -> None:
        """Count written bytes, and drop abandoned listings: they keep replaced values alive."""
        self._written += size
        while self._kept and self._written - next(iter(self._kept.values())).used_at > _KEPT_BYTES:
            del self._kept[next(iter(self._kept))]

    def _keep(self, key: tuple[str, int], listing: Listing) -> None:
        kept = self._kept
        while len(kept) >= _KEPT_LISTINGS or sum(each.count * each.row_bytes for each in kept.values()) > _KEPT_BYTES:
            del kept[next(iter(kept))]
        kept[key], listing.used_at = listing, self._written
