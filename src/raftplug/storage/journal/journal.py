"""The journal: a transactional store of rows that needs one write and one sync for each transaction.

Each transaction is appended as a *record* with a sequence number.  Records alternate between the two files, or sides,
of a pair: even numbers go into side 0, and odd numbers into side 1.  A single file that lost its end would look like
an earlier valid state.  With two files, the sequence numbers in the other file reveal the loss.  When a pair is full,
writing continues in the next pair.  Each record names the oldest and the newest pair that are needed, so startup also
detects missing files.

An in-memory index holds the location of each row.

When the disk fills up, snapshots are refused first, then entries, and terms and votes last.  So a node with a full disk
can still take part in elections.

This module decides the order of writes and syncs.  The other parts of the journal are:

    segment      the file format                   opening   reads the files at startup
    index        the locations of rows             pairs     creates and removes files
    row_reader   reads rows                        cleaner   empties the oldest pair, so that it can be removed
    damage       corruption that awaits a repair   files     calls the operating system

docs/internals/formats.md lists which kinds of corruption are repaired, refused, or not detected.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from raftplug import core
from raftplug.errors import DiskFull, StorageFailed
from raftplug.storage.filesystem import DISK_FULL, os_error, os_errors
from raftplug.storage.journal.bookmark import write_bookmark
from raftplug.storage.journal.cleaner import Cleaner, deletes_pieces
from raftplug.storage.journal.damage import Damage
from raftplug.storage.journal.files import Files
from raftplug.storage.journal.index import LARGE_TABLES, place_of
from raftplug.storage.journal.opening import FILE_NAME, FORMAT, Opened, Progress, name_of, pairs_of
from raftplug.storage.journal.pairs import LINK_BYTES, LOG_ROOM_BYTES, Pairs
from raftplug.storage.journal.row_reader import RowReader
from raftplug.storage.journal.segment import BLOCK, RECORD_BYTES, TABLE, Header, Record, Stamp, rounded, written_bytes
from raftplug.storage.rows import Delete, Put, Transactional

_REMOVED_PAIRS: Final = 2  # The most obsolete pairs to remove per transaction.
_EARLY_REMOVAL_BYTES: Final = 4 << 20  # Remove pairs without large rows immediately if that frees more than this.
_BOOKMARKED_BYTES: Final = 64 << 20  # A smaller journal gets no bookmark: startup reads and checks all of it.
# While space is short, a record this large avoids a side that is ahead of the other by twice as much.
_BALANCED_BYTES: Final = 256 << 10
_stamp = partial(tuple.__new__, Stamp)  # Faster than `Stamp(...)`; every transaction creates one.
_record = partial(tuple.__new__, Record)


class Journal(Transactional):
    """The rows of a data directory, stored as transaction records in pairs of append-only files.

    The constructor reads the files and writes nothing.  Call `begin` before the first `apply`.

    Args:
        files: the directory's files; closed with this object.
        path: the directory's path, for messages.
        entropy: returns the given number of random bytes.
        progress, is_quick: see `opening.Opened`.

    Attributes:
        lost: the sequence numbers of records found corrupt at startup.  Log and snapshot rows may be missing.
        written: `FILE_NAME`, and then the names of the two files that the next transactions are written to.

    Raises:
        Corrupt: the directory has a different format, or is corrupt and its newest state cannot be determined.
        StorageFailed: a file is not readable.
    """

    def __init__(
        self,
        files: Files,
        path: str,
        *,
        entropy: Callable[[int], bytes] = os.urandom,
        progress: Progress = lambda done, total: None,
        is_quick: bool = False,
    ) -> None:
        self.where = os.path.join(path, FILE_NAME)
        self._files = files
        try:
            with os_errors(self.where, "read"):
                opened = Opened(files, path, progress, is_quick)
        except BaseException:
            files.close()
            raise
        self.lost = opened.lost
        if opened.lost:
            self.where = os.path.join(path, opened.damaged)
        self._index = opened.index
        self._last = opened.last  # The last durable record, not counting those written by the fast path.
        self._held = opened.held  # The content of the files that `begin` must write again.
        self._pairs = Pairs(files, opened, self.where, entropy)
        self._damage = Damage()
        self._reader = RowReader(files, self._pairs, self._index, self._held, self._damage)
        self._cleaner = Cleaner(files, self._pairs, self._index, self._reader, self._damage)
        self.written = _names_to_write(self._pairs.current)
        self._is_closed = False
        self._tail: Any = None  # The fast path's `core.Tail`, between `begin_tail` and `end_tail`.
        self._tail_name = b""  # The name of the fast path's group.
        self._room_to_leave = 0  # Disk space that a new pair must leave free.  Set only for a transaction with pieces.
        self._last_pair_with_pieces = 0  # The last pair that received snapshot pieces; 0 after a snapshot is refused.
        for name in opened.broken:
            self.report_file(name, f"{name} is damaged or cut off")
        if opened.lost:
            self._damage.note(opened.pair, f"{self.where} is damaged: {len(self.lost)} transactions cannot be read")

    # ------------------------------------------------------------------- start

    @staticmethod
    def make(files: Files, entropy: Callable[[int], bytes] = os.urandom) -> None:
        """Create an empty journal.  The file `FILE_NAME` appears last, so it proves that the others are durable.

        Raises:
            OSError: some of the files may exist.
        """
        Pairs.create_first(files, entropy)
        files.create(FILE_NAME + ".new", len(FORMAT), {0: FORMAT})
        files.sync_names()
        files.rename(FILE_NAME + ".new", FILE_NAME)
        files.sync_names()

    @property
    def held_bytes(self) -> int:
        """The number of bytes that `begin` writes."""
        return sum(map(len, self._held.values()))

    def begin(self, is_new: bool = False) -> None:
        """Replace the newest files with copies of what was read, and remove unused files left by earlier processes.

        After a failed sync, the kernel may cache pages that are marked as written but are not on the disk.  So reading
        the data does not prove that it is durable, but syncing a copy does.  Replacing the files also means that a
        backup made with hard links keeps the old files.

        Args:
            is_new: whether this process has just created the files, so there is nothing to copy.

        Raises:
            DiskFull, StorageFailed: see `apply`.
        """
        if is_new:
            self._held.clear()
            return
        with self._pairs.lock, os_errors(self.where, "written"):
            names = self._files.names()
            pair_of = pairs_of(names)
            needed = range(self._pairs.oldest, self._pairs.newest + 1)
            for name in names:
                if name.startswith(FILE_NAME + ".") and pair_of.get(name, 0) not in needed:
                    self._files.remove(name)
            for (pair, side), data in self._held.items():
                name = name_of(pair, side)
                try:
                    self._files.create(name + ".new", len(data), {0: data})
                    self._files.rename(name + ".new", name)
                except BaseException:
                    self._files.remove(name + ".new")
                    raise
            self._files.sync_names()
            self._held.clear()

    # ------------------------------------------------------------------- reads

    @property
    def read_lock(self) -> threading.Lock:
        """The lock that keeps the index and the set of files unchanged during a read."""
        return self._pairs.lock

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        """Hold the lock during a read, with the index up to date."""
        with self._pairs.lock, os_errors(self.where, "read"):
            if self._is_closed:
                raise StorageFailed(f"{self.where} is closed")
            self._index_tail_rows()
            yield

    def names(self, table: str) -> list[str]:
        with self._reading():
            return self._index.names(TABLE[table])

    def get(self, table: str, name: str, number: int) -> bytes | None:
        with self._reading():
            found = self._reader.floor(table, name, number, is_strict=True)
        return found[1] if found is not None and found[0] == number else None

    def floor(self, table: str, name: str, number: int) -> tuple[int, bytes] | None:
        """See `Transactional.floor`.  An unreadable row has an empty value, since most commits need only its number."""
        with self._reading():
            return self._reader.floor(table, name, number, is_strict=False)

    def scan(self, table: str, name: str) -> list[tuple[int, bytes]]:
        with self._reading():
            return self._reader.scan(table, name)

    def scan_log(self, name: str) -> list[tuple[int, bytes]]:
        with self._reading():
            return self._reader.scan_log(name)

    # ------------------------------------------------------------ transactions

    def require_room(self, size: int) -> None:
        free = self._files.free() + self._pairs.unused_bytes()
        if free < size + LOG_ROOM_BYTES:
            self._remove_dead_now(LINK_BYTES)  # The files of the snapshot before last may not be gone yet.
            with contextlib.suppress(DiskFull):
                self._pairs.wait_for_next()  # A pending pair takes free space, but does not count as unused yet.
            free = self._files.free() + self._pairs.unused_bytes()
        if free < size + LOG_ROOM_BYTES:
            # A snapshot that does not fit is abandoned, so free the files that hold its pieces.
            if self._last_pair_with_pieces:
                self._cleaner.reclaim_through = self._last_pair_with_pieces
            self._last_pair_with_pieces = 0
            raise DiskFull(f"{self.where}: {size + LOG_ROOM_BYTES:,} more bytes are needed, {free:,} are free")
        self._room_to_leave = LOG_ROOM_BYTES

    def apply(self, changes: Sequence[Put | Delete]) -> None:
        has_pieces = self._room_to_leave > 0
        try:
            self._apply(changes)
            if has_pieces:
                self._last_pair_with_pieces = self._pairs.current
        except DiskFull:
            # Free an abandoned snapshot's files, as in `require_room`.  Cancel any other reclaim, for lack of space.
            self._cleaner.reclaim_through = self._last_pair_with_pieces if has_pieces else 0
            self._last_pair_with_pieces = 0
            raise
        finally:
            self._room_to_leave = 0
        if self._cleaner.copying is not None:
            with contextlib.suppress(DiskFull):  # The transaction itself is durable.
                self._copy_more(self._cleaner.extra_transactions(changes))

    def _copy_more(self, transactions: int) -> None:
        """Continue the cleaner's copy of the oldest pair, in up to this many transactions without other changes."""
        for _ in range(transactions):
            if self._cleaner.copying is not None:
                self._apply(())

    def _apply(self, changes: Sequence[Put | Delete]) -> None:
        """Write a transaction together with the rows that the cleaner moves, then remove the files that this frees."""
        pairs = self._pairs
        cleaner = self._cleaner
        moved, oldest = cleaner.rows_to_move(changes, self._last.sequence)
        all_changes = [*moved, *changes] if moved else changes
        try:
            self._append(all_changes, pairs.reserve_bytes)
        except DiskFull:
            cleaner.abandon_copy()
            cleaner.reclaim_through = 0
            if any(isinstance(change, Put) and change.table in LARGE_TABLES for change in changes):
                raise
            self._append(changes, LINK_BYTES)  # Terms and votes may use the reserve.
        else:
            # The moved rows are durable now.  `_append` may have advanced `pairs.oldest` even further, to free space.
            if oldest > pairs.oldest:
                pairs.oldest = oldest
            self._repeat_snapshot_rows(all_changes)
        if any(map(deletes_pieces, changes)):
            with contextlib.suppress(DiskFull):
                self._release_deleted_snapshot()
        if pairs.oldest_on_disk != self._last.stamp.oldest:
            if cleaner.reclaim_through:
                pairs.remove_before(self._last.stamp.oldest, wait=True)
            else:
                self._remove_some_obsolete()
        self.is_reclaiming = cleaner.reclaim_through > 0
        pairs.measure_space()
        self.scarce_bytes = pairs.scarce_bytes

    def _repeat_snapshot_rows(self, changes: Sequence[Put | Delete]) -> None:
        """If the last record describes a snapshot, write its small rows (such as the state) again, to the other file.

        Such a record may also contain snapshot pieces, so it is large and more likely to be hit by corruption.  Lost
        pieces can be fetched again, but startup must refuse a journal that has lost a small row.
        """
        if any(change.table == "snapshot" for change in changes):
            small = [change for change in changes if change.table not in LARGE_TABLES]
            with contextlib.suppress(DiskFull):
                self._append(small, self._pairs.reserve_bytes)

    def _append(self, changes: Sequence[Put | Delete], reserve: int) -> None:
        """Write and sync one record, and update the index.

        Args:
            changes: the record's changes.
            reserve: the bytes that must stay free in the file after the record.  If they would not, an ordinary record
                goes into the next pair.  A record that may use the reserved space passes at most `LINK_BYTES`, and
                raises DiskFull instead.
        """
        pairs = self._pairs
        if pairs.pending is not None and pairs.pending.done.done():
            with contextlib.suppress(DiskFull):  # Space may be free again by the time the pair is needed.
                pairs.wait_for_next()
        body, places = core.encode_changes(changes, TABLE)
        if len(body) >= _BALANCED_BYTES and pairs.scarce_bytes is not None:
            self._skip_fuller_side()

        sequence, side, start, header = self._next_position()
        needed = start + written_bytes(start, len(body)) + reserve
        if needed > header.size:
            if reserve <= LINK_BYTES:
                raise DiskFull(f"{self.where}: no space left on the disk, and the reserve is used up: free some space")
            # Add one block for the new file's header, and one because the record's padding may differ there.
            self._switch_pair(needed - start + 2 * BLOCK)
            sequence, side, start, header = self._next_position()
        elif pairs.newest == pairs.current and start <= header.size // 2 < needed:
            # The file is half full.  Start creating the next pair now, so that it is ready in time.
            self._start_next_pair(needed - start)

        oldest = pairs.oldest
        previous = self._last.checksum
        stamp = _stamp((sequence, previous, oldest, pairs.newest, pairs.first_sequence[oldest], self._index.digest))
        data, checksum = core.encode_record(body, header.seed, start, stamp)
        end = start + RECORD_BYTES + len(body)
        self._write(self.written[1 + side], data, start, end)

        with pairs.lock:
            self._index.apply(places, body, place_of(pairs.current, side, start + RECORD_BYTES))
        self._last = _record((sequence, stamp, checksum, start, end))
        pairs.ends[side] = end
        pairs.first_sequence.setdefault(pairs.current, sequence)

    def _skip_fuller_side(self) -> None:
        """Write an empty record if the next record would otherwise go into a side that is much fuller than the other.

        A pair is full once either side is.  So large and small records in turn would leave half of each pair unused.
        """
        _, side, _, _ = self._next_position()
        ends = self._pairs.ends
        if ends[side] - ends[1 - side] > 2 * _BALANCED_BYTES:
            self._append((), self._pairs.reserve_bytes)

    def _next_position(self) -> tuple[int, int, int, Header]:
        """Return the next record's sequence number, side, offset, and that file's header."""
        sequence = self._last.sequence + 1
        side = sequence & 1
        return sequence, side, self._pairs.ends[side], self._pairs.sides[side]

    def _write(self, name: str, data: bytes, start: int, end: int) -> None:
        """Write and sync `data`: a record that lies at [start, end) of a file, and its identifier in the next block."""
        files = self._files
        try:
            files.write(name, data, start)
        except OSError as error:
            if error.errno in DISK_FULL:
                # DiskFull promises that nothing was written, so zero the record's header and its identifier.
                # Startup could restore the record from either one.
                with os_errors(self.where, "written"):
                    files.write(name, bytes(RECORD_BYTES), rounded(end))
                    files.write(name, bytes(RECORD_BYTES), start)
            raise os_error(error, self.where, "written") from None
        try:
            files.sync(name)
        except OSError as error:  # Never DiskFull, which allows a retry: the kernel may have dropped any of the pages.
            raise StorageFailed(
                f"{self.where} could not be synced ({error.strerror or error}): check the disk"
            ) from None

    # --------------------------------------------------------------- fast path

    def begin_tail(self, group: str, *state: Any) -> Any:
        """Start the fast path for transactions that only append to one group's log.  Return its `core.Tail` encoder.

        Pass what the tail encodes to `write_tail`.  Call `end_tail` before the next `apply`.

        Args:
            group: the name of the group.
            state: the arguments `state`, `row` and `others` of `core.Tail`, which tail.pxi describes.

        Returns:
            The tail, or None if the core has no fast path or the next transaction has extra work, such as cleaning.
        """
        pairs = self._pairs
        cleaner = self._cleaner
        last = self._last
        if core.Tail is None or pairs.pending is not None or pairs.oldest_on_disk != last.stamp.oldest:
            return None
        if cleaner.copying is not None or cleaner.reclaim_through or cleaner.is_wasteful() or cleaner.is_crowding():
            return None
        self._tail_name = group.encode()
        state_hash = self._index.hash_of(TABLE["state"], self._tail_name)
        begins = pairs.first_sequence[pairs.oldest]
        self._tail = core.Tail(
            group,
            (TABLE["log"], TABLE["state"]),
            *state,
            sides=[(end, header.size, header.seed) for end, header in zip(pairs.ends, pairs.sides, strict=True)],
            stamp=last.stamp._replace(oldest=pairs.oldest, newest=pairs.newest, begins=begins),
            checksum=last.checksum,
            digest=self._index.digest ^ state_hash,
            state_hash=state_hash,
            needs_next_pair=pairs.newest == pairs.current,
            reserve=pairs.reserve_bytes,
        )
        return self._tail

    def write_tail(self, encoded: tuple[int, int, int, bytes]) -> None:
        """Write and sync a transaction encoded by the fast path (`begin_tail`).  Raises the same errors as `apply`."""
        side, start, end, data = encoded
        self._write(self.written[1 + side], data, start, end)
        self._tail.written()
        pairs = self._pairs
        if pairs.oldest_on_disk != pairs.oldest:  # The record just written no longer lists the obsolete pairs.
            self._adopt_last_record(self._tail)
            self._remove_some_obsolete()

    def end_tail(self) -> None:
        """Leave the fast path, and update the index and the write position with the records that it wrote."""
        tail = self._tail
        if tail is None:
            return
        with self._pairs.lock:
            self._index_tail_rows()
        self._tail = None
        self._adopt_last_record(tail)

    def _adopt_last_record(self, tail: Any) -> None:
        """Advance the write position past the last record that the fast path has written, if there is one."""
        fields, checksum, start, ends = tail.record()
        stamp = _stamp(fields)
        if stamp.sequence > self._last.sequence:
            self._last = Record(stamp.sequence, stamp, checksum, start, ends[stamp.sequence & 1])
            self._pairs.ends = ends

    def _index_tail_rows(self) -> None:
        """Add the rows that the fast path has written to the index.  The caller must hold the lock."""
        if self._tail is None:
            return
        pair = self._pairs.current
        rows, state = self._tail.take()
        for first, side, offset, length in rows:
            self._index.put(TABLE["log"], self._tail_name, first, place_of(pair, side, offset), length)
        if rows:
            side, offset, change, value_start = state
            place = place_of(pair, side, offset)
            self._index.put_small(TABLE["state"], self._tail_name, 0, change[value_start:], place, change)

    # ------------------------------------------------------- new and old pairs

    def _start_next_pair(self, needed: int, *, is_minimal: bool = False) -> None:
        """Start creating a pair whose files have at least `needed` bytes: see `Pairs.start_next`."""
        self._pairs.start_next(
            needed,
            is_minimal=is_minimal,
            replaces_oldest=self._cleaner.copying is not None,
            is_reclaiming=self._cleaner.reclaim_through > 0,
            room_to_leave=self._room_to_leave,
        )

    def _switch_pair(self, needed: int) -> None:
        """Continue in a new pair whose files have at least `needed` bytes.

        Raises:
            DiskFull: there is no space for its files.
        """
        pairs = self._pairs
        with contextlib.suppress(DiskFull):  # There may be space by now.
            pairs.wait_for_next()
        if pairs.newest == pairs.current or pairs.file_bytes(pairs.newest) < needed:
            try:
                self._start_next_pair(needed)
                pairs.wait_for_next()
            except DiskFull:
                self._remove_dead_now(reserve=0)
                self._start_next_pair(needed, is_minimal=True)
                pairs.wait_for_next()
        # First write a record that names the new pair into the old pair, so startup can detect missing new files.
        if self._last.stamp.newest < pairs.newest:
            self._append((), reserve=0)
        pairs.use_newest()
        self.written = _names_to_write(pairs.current)

    def _remove_some_obsolete(self) -> None:
        """Have another thread remove a few of the pairs that the last record no longer lists."""
        end = min(self._last.stamp.oldest, self._pairs.oldest_on_disk + _REMOVED_PAIRS)
        self._pairs.remove_before(end, wait=False)

    def _remove_dead_now(self, reserve: int) -> None:
        """Remove the oldest pairs, up to the first one with a live row, and wait until their space is free.

        That may require writing an empty record first.  If it does not fit, only the pairs that the last record no
        longer lists are removed.

        Args:
            reserve: the bytes that the record must leave free in its file.  Only a caller that is about to switch
                pairs may pass less than `LINK_BYTES`, since that space is kept for the switch.
        """
        pairs = self._pairs
        if pairs.skip_dead():
            self._cleaner.abandon_copy()  # The pair that was being copied is among the dead pairs.
        if self._last.stamp.oldest < pairs.oldest:  # Also true if the last transaction emptied a pair.
            with contextlib.suppress(DiskFull):
                self._append((), reserve)  # A pair may be removed only after a durable record stops listing it.
        pairs.remove_before(self._last.stamp.oldest, wait=True)
        self._files.wait_for_removal()

    def _release_deleted_snapshot(self) -> None:
        """After a snapshot is deleted, remove old pairs that hold no log or snapshot rows any more.

        Their remaining small rows, such as terms and votes, are rewritten first, which costs very little.
        """
        pairs = self._pairs
        end, small_rows = self._index.small_below(max(pairs.first_sequence))
        freed = sum(header.size for (pair, _), header in pairs.headers.items() if pairs.oldest <= pair < end)
        if freed > _EARLY_REMOVAL_BYTES:
            self._append(small_rows, pairs.reserve_bytes)
            self._cleaner.abandon_copy()
            pairs.skip_dead()
            self._append((), LINK_BYTES)  # This record no longer lists the emptied pairs.
            # Remove all of them now, since there may be no further transaction to continue the removal.
            pairs.remove_before(self._last.stamp.oldest, wait=False)

    # ----------------------------------------------------------------- erasure

    def seal_off(self) -> int:
        """Switch to a new pair of files, so that all rows deleted so far lie in older pairs.

        Return the number of the last of those older pairs, to pass to `purge`.
        """
        pairs = self._pairs
        last = pairs.current
        needed = pairs.reserve_bytes + 2 * BLOCK
        if pairs.newest == last:
            self._start_next_pair(needed, is_minimal=True)  # Small files, since this thread waits for them.
        self._switch_pair(needed)
        self._append((), LINK_BYTES)  # Only a pair with a record can become the oldest.
        return last

    def purge(self, mark: int) -> bool:
        """Return whether the pairs up to number `mark` are gone.  If not, have the next transactions empty them.

        A full disk stops that work, and the next call resumes it.
        """
        with os_errors(self.where, "written"):
            if min(pairs_of(self._files.names()).values()) > mark:
                self._files.sync_names()  # Otherwise a power loss could bring the files back.
                return True
        self._cleaner.reclaim_through = max(self._cleaner.reclaim_through, mark)
        self.is_reclaiming = True
        return False

    # ------------------------------------------------------------------ damage

    @property
    def damage(self) -> str:
        """A description of unrepaired corruption in the journal; empty if none is known."""
        return self._damage.text

    def verify(self) -> None:
        """Check that no file is missing.

        Raises:
            StorageFailed: a file is missing.
        """
        with self._pairs.lock, os_errors(self.where, "looked at"):
            names = set(self._files.names())
            for pair, side in self._pairs.headers:
                if name_of(pair, side) not in names:
                    path = self._pairs.path_of(pair, side)
                    raise StorageFailed(f"{path} was deleted or moved by another process while it was in use")

    def durable_records(self) -> dict[Header, range]:
        """Return the range of record sequence numbers in each file that startup would read.

        Do not call this during a write.
        """
        stamp = self._last.stamp if self._tail is None else Stamp(*self._tail.record()[0])
        found = {}
        end = stamp.sequence + 1
        for pair in range(stamp.newest, stamp.oldest - 1, -1):
            begin = self._pairs.first_sequence.get(pair, end)
            for first in (begin, begin + 1):
                found[self._pairs.headers[pair, first & 1]] = range(first, end, 2)
            end = begin
        return found

    def report_file(self, name: str, text: str) -> None:
        """Record that a file is corrupt, unless it is no longer in use.  Thread-safe."""
        pair = pairs_of([name]).get(name, 0)
        with self._pairs.lock:
            if name == FILE_NAME:
                self._damage.has_format_file = True
            if name == FILE_NAME or (pair, 0) in self._pairs.headers:
                self._damage.note(pair, text)

    def report_row(self, table: str, name: str, number: int) -> bool:
        with self._reading():
            return self._reader.report_row(table, name, number)

    def lost_rows(self) -> list[tuple[str, str, int, int | None]]:
        """Return (table, name, number, next row's number) for each corrupt row that must be rewritten or deleted."""
        with self._reading():
            return self._reader.lost_rows()

    def mend(self, changes: Sequence[Put | Delete]) -> None:
        """Perform one step of repairing corruption.  Repeat until `damage` is empty.

        The journal continues in new files, and the next transactions copy the live rows out of the corrupt files.
        Terms, votes and the other small rows come from memory.  Log and snapshot rows in corrupt records become
        `lost_rows`.  Raises the same errors as `apply`.

        Args:
            changes: changes that replace or delete lost rows.
        """
        damage = self._damage
        if damage.has_format_file:
            with os_errors(self.where, "written"):
                self._files.write(FILE_NAME, FORMAT, 0)
                self._files.truncate(FILE_NAME, len(FORMAT))
                self._files.sync(FILE_NAME)
            damage.has_format_file = False
        damaged_pair = damage.pair
        while self._pairs.current <= damaged_pair:
            self.seal_off()
        if changes:
            self.apply(changes)
        is_gone = not damaged_pair or self.purge(damaged_pair)
        with self._pairs.lock:
            damage.lost_rows -= {change[:3] for change in changes if isinstance(change, Put)}
            if is_gone and damaged_pair == damage.pair:  # Otherwise a later pair was reported meanwhile.
                damage.pair = 0
                if not (damage.lost_rows or damage.has_format_file):
                    damage.text = ""
                    self.lost = []

    # --------------------------------------------------------------------- end

    def finish(self) -> None:
        """Write an empty closing record, so that both files of the pair show that the last transaction was written.

        Raises:
            DiskFull, StorageFailed: the closing record is missing; all transactions are durable.
        """
        self.end_tail()
        is_last_empty = self._last.end - self._last.start <= RECORD_BYTES
        if not is_last_empty:
            self._append((), reserve=0)
        if self._pairs.total_bytes >= _BOOKMARKED_BYTES and not self.damage:
            self._leave_bookmark()

    def _leave_bookmark(self) -> None:
        """Save the state that `Opened` would get by reading all files.  A failure only slows down the next startup."""
        pairs = self._pairs
        stamp = self._last.stamp
        headers = [header for header in pairs.headers.values() if stamp.oldest <= header.number <= stamp.newest]
        first_sequence = [(pair, first) for pair, first in pairs.first_sequence.items() if pair >= stamp.oldest]
        with pairs.lock, contextlib.suppress(OSError):
            names = [name_of(header.number, header.side) for header in headers]
            write_bookmark(self._files, names, [self._last.checksum, first_sequence, headers, self._index.plain()])

    def forked(self) -> None:
        """Close the descriptors in a forked child."""
        self._pairs.lock = threading.Lock()  # A thread in the parent may have held the old lock.
        self._files.close()

    def close(self) -> None:
        with self._pairs.lock:
            self._is_closed = True
            self._files.close()


def _names_to_write(pair: int) -> tuple[str, str, str]:
    """Return the value of `Journal.written` while `pair` is the current pair."""
    return FILE_NAME, name_of(pair, 0), name_of(pair, 1)
