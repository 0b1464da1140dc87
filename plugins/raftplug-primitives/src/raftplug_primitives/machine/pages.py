"""Paging for listings: query results whose size grows with the state.

A node captures a listing at a single point in time, and then returns it in pages.
"""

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
"""For each listing query, the function that assembles the complete result from the head and all the rows."""
_PAGE_BYTES: Final = 512 << 10
_PAGE_ROWS: Final = 4_000
_KEPT_BYTES: Final = 64 << 20
_KEPT_LISTINGS: Final = 256


@dataclass(slots=True)
class Listing:
    """A query result captured at one moment, as references into the state.  Its rows are built on demand.

    Attributes:
        head: the part of the result that is not a row.
        count: the number of rows.
        row: builds the row at a given position.
        row_bytes: the memory used by the references for one row.
        readers: the number of clients that have read the first page but not yet the last.
        used_at: the total bytes that had been written to the state when the listing was last read.
    """

    head: Any
    count: int
    row: Callable[[int], Any]
    row_bytes: int
    readers: int = 0
    used_at: int = 0


class Pages:
    """One replica's cache of the listings that clients are paging through.

    A client whose listing has been evicted starts again from the first page.
    """

    def __init__(self) -> None:
        self._kept: dict[tuple[str, int], Listing] = {}  # Least recently used first.
        self._written = 0

    def page(self, name: str, version: int, after: list[int] | None, capture: Callable[[], Any]) -> Any:
        """Return one page of a listing as `[head, rows, after]`, or None if the listing is no longer available.

        `head` is the part of the query's result that is not a row.  The returned `after` is the cursor for the next
        page, or None on the last page.  All pages show the state as it was when the first page was read.

        Args:
            name: identifies the query.
            version: identifies the current state of the queried data, in the same way on every replica.
            after: the cursor returned with the previous page; None for the first page.
            capture: runs the query on the current state.  It returns a `Listing`, or a `Wait` if the query must wait
                for a change.  This method returns a `Wait` unchanged.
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
        """Record that `size` bytes were written to the state, and evict listings that appear to be abandoned.

        A listing counts as abandoned once `_KEPT_BYTES` have been written since a client last read from it.  If it
        stayed cached, it would keep old values in memory after the state has replaced them.
        """
        self._written += size
        while self._kept and self._written - next(iter(self._kept.values())).used_at > _KEPT_BYTES:
            del self._kept[next(iter(self._kept))]

    def _keep(self, key: tuple[str, int], listing: Listing) -> None:
        kept = self._kept
        while len(kept) >= _KEPT_LISTINGS or sum(each.count * each.row_bytes for each in kept.values()) > _KEPT_BYTES:
            del kept[next(iter(kept))]
        kept[key], listing.used_at = listing, self._written
