"""Frees the journal's oldest pair of files by copying its live rows forward, like a log-structured file system.

The journal is append-only, so a replaced or deleted row stays in its file as dead bytes.  Most pairs become entirely
dead when a snapshot allows the log to be deleted.  But a few live rows, such as those of an idle group, would prevent
the removal of the oldest pair, and thus of all later pairs.  So each transaction also rewrites some live rows from the
oldest pair, until none remain there.  The work per transaction is bounded, so no commit is delayed for long.

Cleaning runs for one of three reasons.  The files may be *wasteful*: more than twice as large as the live rows.  They
may *crowd* the disk: their dead bytes rival the free space, which the next snapshot needs.  Or specific pairs are being
*reclaimed*, because they contain erased data, corruption, or the pieces of a snapshot that did not fit on the disk.

The cleaner only chooses the rows.  `Journal` writes them, and `Pairs` removes the files.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raftplug.errors import StorageFailed
from raftplug.storage.filesystem import os_errors
from raftplug.storage.journal.damage import Damage
from raftplug.storage.journal.files import Files
from raftplug.storage.journal.index import Index, place_of
from raftplug.storage.journal.opening import FILE_NAME, name_of
from raftplug.storage.journal.pairs import LOG_ROOM_BYTES, Pairs
from raftplug.storage.journal.row_reader import RowReader
from raftplug.storage.journal.segment import TABLES, changes, records
from raftplug.storage.rows import Delete, Put

_WASTE_FACTOR: Final = 2  # The files may be this many times as large as the live rows.
_URGENT_WASTE_FACTOR: Final = 4  # The same, while a snapshot is being deleted.
_SPARE_PAIRS: Final = 3  # This many extra pairs are allowed on top of the waste factor.
_MOVED_BYTES: Final = 128 << 10  # Bytes of live rows copied per transaction; a large transaction copies more.
# While the files crowd the disk, this many bytes are copied for each new byte, in records of a limited size.  The files
# then settle at 1.25 times the live rows.  Larger records would leave much of the new files unused.
_CROWDED_RATE: Final = 4
_CROWDED_MOVED_BYTES: Final = 1 << 20
_EXAMINED_ROWS: Final = 1000  # Rows of the oldest pair, live or dead, that are examined per transaction.
_COPY_PROBE: Final = FILE_NAME + ".copy"  # Differs from the probe file of `Pairs`, which another thread may be using.


class _Shortage(NamedTuple):
    """The disk space and journal state at a time when a copy of the oldest pair did not fit on the disk."""

    room: int
    live_bytes: int
    oldest: int
    newest: int


def deletes_pieces(change: Put | Delete) -> bool:
    """Return whether a change deletes pieces of a snapshot."""
    return isinstance(change, Delete) and change.table == "piece"


def _bytes_of(transaction: Sequence[Put | Delete]) -> int:
    return sum(len(change.value) for change in transaction if isinstance(change, Put))


class Cleaner:
    """Chooses the rows that each transaction copies out of the oldest pair of files.  Committing thread only.

    Attributes:
        reclaim_through: remove all pairs up to this one, as far as disk space allows copying their rows; 0 for none.
        copying: yields the oldest pair's remaining rows, with None for each dead row.  None unless a copy is running.
    """

    def __init__(self, files: Files, pairs: Pairs, index: Index, reader: RowReader, damage: Damage) -> None:
        self._files = files
        self._pairs = pairs
        self._index = index
        self._reader = reader
        self._damage = damage
        self.reclaim_through = 0
        self.copying: Iterator[Put | None] | None = None
        self._shortage: _Shortage | None = None

    def is_wasteful(self, factor: int = _WASTE_FACTOR) -> bool:
        """Return whether the files are over `factor` times the size of the live rows.  Obsolete pairs do not count."""
        return self._size() > factor * self._index.live + self._spare_bytes()

    def is_crowding(self) -> bool:
        """Return whether disk space is short, and the files have about as many dead bytes as the disk has free ones.

        That happens if a busy group's deleted entries lie behind the live rows of a quieter group.
        """
        free = self._pairs.scarce_bytes
        if free is None:
            return False
        # The files grow by this much before a copy of all live rows has freed anything.  So begin that much earlier,
        # and do not begin for less.
        lag = self._index.live // _CROWDED_RATE + self._spare_bytes()
        return self._size() - self._index.live > max(free - lag, lag)

    def extra_transactions(self, transaction: Sequence[Put | Delete]) -> int:
        """Return how many empty transactions should follow this one, so that cleaning outpaces the writes."""
        return _CROWDED_RATE * _bytes_of(transaction) // _CROWDED_MOVED_BYTES if self.is_crowding() else 0

    def _size(self) -> int:
        pairs = self._pairs
        return pairs.total_bytes - sum(2 * pairs.file_bytes(pair) for pair in range(pairs.oldest_on_disk, pairs.oldest))

    def _spare_bytes(self) -> int:
        return 2 * _SPARE_PAIRS * self._pairs.sides[0].size

    def rows_to_move(self, transaction: Sequence[Put | Delete], last_sequence: int) -> tuple[list[Put], int]:
        """Return live rows to rewrite along with a transaction, and the oldest pair needed once they are durable.

        If the rows end up not being written, call `abandon_copy`.

        Args:
            transaction: the changes that the caller is about to write.
            last_sequence: the sequence number of the journal's last record.
        """
        pairs = self._pairs
        if self.copying is None:
            if not self._should_copy(transaction):
                return [], pairs.oldest
            self.copying = self._live_rows(pairs.oldest, last_sequence)
        # The budget grows with the transaction, so that cleaning keeps up with any rate of writes.
        budget = _MOVED_BYTES + 2 * _bytes_of(transaction)
        if self.is_crowding():
            budget = min(budget, _CROWDED_MOVED_BYTES) if transaction else _CROWDED_MOVED_BYTES
        moved: list[Put] = []
        for examined, row in enumerate(self.copying):
            if row is not None:
                moved.append(row)
                budget -= len(row.value)
            if budget <= 0 or examined >= _EXAMINED_ROWS:
                return moved, pairs.oldest
        self.copying = None
        return moved, min(pair for pair in pairs.first_sequence if pair > pairs.oldest)

    def abandon_copy(self) -> None:
        """Forget the progress of copying the oldest pair.  This is safe: the next copy finds the rows that remain."""
        self.copying = None

    def _should_copy(self, transaction: Sequence[Put | Delete]) -> bool:
        """Return whether to start copying the oldest pair.  Also skips dead pairs and ends a finished reclaim."""
        pairs = self._pairs
        # A reclaim proceeds one pair at a time.  It pauses while files are being created or are awaiting removal.
        reclaims = self.reclaim_through > 0 and pairs.pending is None and pairs.oldest_on_disk == pairs.oldest
        if reclaims and pairs.oldest > min(self.reclaim_through, pairs.current - 1):
            self.reclaim_through = 0
            reclaims = False
        if not (reclaims or self.is_wasteful() or self.is_crowding()):
            return False
        # Postpone copying while a snapshot is being deleted: the oldest rows are about to become dead anyway.
        if any(map(deletes_pieces, transaction)) and not self.is_wasteful(_URGENT_WASTE_FACTOR):
            return False
        if pairs.oldest == pairs.current or pairs.skip_dead():
            return False
        if self._has_room_for_copy():
            return True
        if reclaims:
            self.reclaim_through = 0
        return False

    def _has_room_for_copy(self) -> bool:
        """Return whether the oldest pair's live rows fit on the disk.

        A partial copy would free nothing, and would use up space that the log needs.
        """
        pairs = self._pairs
        unused = pairs.unused_bytes()
        now = _Shortage(self._files.free() + unused, self._index.live, pairs.oldest, pairs.newest)
        if self._is_no_better(now):
            return False

        def fits(live_bytes: int) -> bool:
            needed = live_bytes + min(live_bytes, LOG_ROOM_BYTES) - unused
            return needed <= 0 or pairs.disk_has_room(needed, _COPY_PROBE)

        # Try an upper bound first, since computing the exact size takes time proportional to the number of rows.
        upper_bound = min(2 * pairs.file_bytes(pairs.oldest), self._index.live)
        if fits(upper_bound) or fits(self._index.bytes_in(pairs.oldest)):
            return True
        self._shortage = now
        return False

    def _is_no_better(self, now: _Shortage) -> bool:
        """Return whether nothing has improved since a copy last failed to fit, so probing the disk is pointless."""
        before = self._shortage
        if before is None or now.room > before.room or now.live_bytes < before.live_bytes:
            return False
        # A raised quota does not show in the free space.  Its only sign is that a new pair could be created.
        return now.oldest == before.oldest and now.newest == before.newest

    def _live_rows(self, pair: int, last_sequence: int) -> Iterator[Put | None]:
        """Yield each change in a pair's records: as a Put if it is a row's current value, and otherwise as None."""
        pairs = self._pairs
        end = min((first for later, first in pairs.first_sequence.items() if later > pair), default=last_sequence + 1)
        missing = set(range(pairs.first_sequence[pair], end))
        copied: set[int] = set()
        for side in (0, 1):
            try:
                with pairs.lock, os_errors(pairs.where, "read"):
                    data = self._files.read(name_of(pair, side))
            except StorageFailed:
                continue  # Its records count as missing, so its rows are read one by one below.
            for record in records(data, pairs.headers[pair, side].seed):
                missing.discard(record.sequence)
                for is_put, table, name, number, _, value_start, value_end in changes(data, record):
                    place = place_of(pair, side, value_start)
                    if is_put and self._index.is_live(table, name, number, place):
                        copied.add(place)
                        yield Put(TABLES[table], name.decode(), number, data[value_start:value_end])
                    else:
                        yield None
        if missing:
            text = f"{name_of(pair, min(missing) & 1)} is damaged: {len(missing)} transactions cannot be read"
            with pairs.lock:
                self._damage.note(pair, text)
            yield from self._salvaged_rows(pair, copied)

    def _salvaged_rows(self, pair: int, copied: set[int]) -> Iterator[Put]:
        """Yield the live rows from a pair's corrupt records, which are the rows whose places are not in `copied`.

        Small rows (such as terms and votes) come from memory.  Large rows (log and snapshot data) are copied as found
        on disk, and reported as lost.  Such a row may be intact; if it is not, its own checksum still reveals that.
        """
        for table, name, number, place in self._index.rows_in(pair):
            if place not in copied and self._index.is_live(table, name, number, place):
                key = (TABLES[table], name.decode(), number)
                with self._pairs.lock, os_errors(self._pairs.where, "read"):
                    found = self._reader.floor(*key, is_strict=False)
                    self._reader.report_row(*key)
                assert found is not None
                yield Put(*key, found[1])
