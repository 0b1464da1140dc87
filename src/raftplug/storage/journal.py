"""Rows in a journal: one write and one sync for each transaction, and an index in memory.

Transactions are records with sequence numbers.  They alternate between two preallocated files, a *pair*: even numbers
go into lane a, odd ones into lane b.  If a file lacks records because it was truncated, deleted or replaced by an older
copy, the numbers in the other file reveal it.  When a pair is full, the next one follows, which another thread has
created.  The live rows of the oldest pair are copied forward, a bounded number of bytes with each transaction; then
that pair is removed.

Pieces of snapshots share the files with the log, but never take its last room: see `require_room`.

A damaged file is repaired in the same way, by copying the live rows out of it: see `mend`.

`segment` defines the format, `opening` reads the files, `index` keeps the places of rows in memory, `files` calls the
operating system.  docs/internals/formats.md says which damage is repaired, refused, or not detected.
"""

from __future__ import annotations

import contextlib
import errno
import io
import os
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

from raftplug import core
from raftplug._util.foreign import is_interrupt
from raftplug.errors import DiskFull, StorageFailed
from raftplug.storage.bookmark import write_bookmark
from raftplug.storage.directory import os_error, os_errors
from raftplug.storage.files import Files
from raftplug.storage.index import Column, place_of, split_place
from raftplug.storage.opening import FILE_NAME, FORMAT, Opened, Progress, name_of, pairs_of
from raftplug.storage.rows import Delete, Put, Transactional
from raftplug.storage.segment import (
    BLOCK,
    NONCE_BYTES,
    RECORD_BYTES,
    TABLE,
    TABLES,
    Header,
    Record,
    Stamp,
    changes,
    encode_header,
    records,
    rounded,
    written_bytes,
)

_LEAST_BYTES: Final = 256 << 10  # Minimum size of a segment file; later pairs grow with the data.
_MOST_BYTES: Final = 8 << 20
_RECORDS: Final = 16  # Records of the present size for which a later file has room, up to that size.
_FILLED: Final = 64 << 10  # Files for larger records are allocated, but not filled.
_RESERVE: Final = 32 << 10  # Reserved at the end of a file: for terms and votes while the disk is full.
_LINK: Final = 3 * BLOCK  # Reserved after that: for the record that announces the next pair.
_LOG_ROOM: Final = 4 * _LEAST_BYTES  # Of the disk: pieces of snapshots leave so much to the log.
_PROBE: Final = FILE_NAME + ".room"
_COPY_PROBE: Final = FILE_NAME + ".copy"  # Another thread may be using `_PROBE`.
_TAIL: Final = 3  # Pairs kept in addition to twice the size of the live rows.
_MOVED_BYTES: Final = 128 << 10  # Of live rows, copied with each transaction; more with a large one.
_LOOKED_AT: Final = 1000  # Rows of the oldest pair, examined with each transaction.
_REMOVED: Final = 2  # Pairs, removed with each transaction.
_SHED: Final = 4 << 20  # Pairs without a large row are removed early if they have more bytes.
_JOINED_BYTES: Final = 32 << 20  # glibc returns a block of this size to the system as soon as it is freed.
_BOOKMARKED_BYTES: Final = 64 << 20  # A smaller journal is read and checked as a whole at every start.
_FEW_ROWS: Final = 1000  # So many rows of a pair are read faster one by one than with their files.
_EXHAUSTED: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)  # These say nothing about a file.
_LARGE: Final = ("piece", "log")
_stamp = partial(tuple.__new__, Stamp)  # Quicker than `Stamp(...)`: each transaction needs one.
_record = partial(tuple.__new__, Record)


def _deletes_pieces(change: Put | Delete) -> bool:
    return isinstance(change, Delete) and change.table == "piece"


class Journal(Transactional):
    """The rows of a data directory.

    The constructor reads all files and writes nothing.  Call `begin` before the first `apply`.

    Args:
        files: of the directory; closed with this object.
        path: of the directory, for messages.
        entropy: returns the given number of random bytes.
        progress, is_quick: see `opening.Opened`.

    Raises:
        Corrupt: the directory has another format, or is damaged and its newest state cannot be determined.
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
        self._entropy = entropy
        try:
            with os_errors(self.where, "read"):
                opened = Opened(files, path, progress, is_quick)
        except BaseException:
            files.close()
            raise
        self.lost = opened.lost
        """Sequence numbers of damaged records: rows of the log, and pieces of snapshots, may be missing."""
        if opened.lost:
            self.where = os.path.join(path, opened.damaged)
        self._is_closed = False
        self.read_lock = threading.Lock()
        """Held during a read, and during a change of the index or of the set of files."""
        self._index = opened.index
        self._last = opened.last
        self._headers = opened.headers
        self._held = opened.held
        self._begins = opened.begins
        self._ends = opened.ends
        self._use(opened.pair)
        self._oldest = min(opened.begins)
        self._newest = max(pair for pair, _ in opened.headers)
        self._kept = self._oldest  # The oldest pair whose files exist.
        self._size = sum(header.size for header in self._headers.values())
        self._cleaning: Iterator[Put | None] | None = None
        self._tail: Any = None
        self._coming: tuple[dict[tuple[int, int], Header], Future[None]] | None = None
        self._lacking = (-1, 0, (0, 0))  # The room, live bytes and pairs when the oldest pair could last not be copied.
        self._keeps = 0  # The bytes that a new pair must leave free, during a transaction with pieces.
        self._filled = 0  # The last pair that took pieces, until a snapshot is refused.
        self._reclaimed = 0  # All pairs up to this one are to be removed, as far as there is room to copy their rows.
        self.damage = ""
        """What was found damaged, until it is repaired."""
        self._damaged_pair = 0  # The newest pair that is known to be damaged.
        self._has_damaged_format = False  # Of the file `FILE_NAME`.
        self._lost_rows: set[tuple[str, str, int]] = set()  # Large rows whose values may be wrong.
        for name in opened.broken:
            self.report_file(name, f"{name} is damaged or cut off")
        if opened.lost:
            self._note_damage(self._pair, f"{self.where} is damaged: {len(self.lost)} transactions cannot be read")

    @staticmethod
    def make(files: Files, entropy: Callable[[int], bytes] = os.urandom) -> None:
        """Create an empty journal; the file `FILE_NAME` is created last.

        Raises:
            OSError: some of the files may exist.
        """
        for lane in (0, 1):
            data, _ = encode_header(1, lane, _LEAST_BYTES, entropy(NONCE_BYTES))
            files.create(name_of(1, lane), _LEAST_BYTES, {0: data})
        files.create(FILE_NAME + ".new", len(FORMAT), {0: FORMAT})
        files.sync_names()
        files.rename(FILE_NAME + ".new", FILE_NAME)
        files.sync_names()

    @property
    def held_bytes(self) -> int:
        """Number of bytes that `begin` writes."""
        return sum(map(len, self._held.values()))

    def verify(self) -> None:
        """Check that no file is missing.

        Raises:
            StorageFailed: a file is missing.
        """
        with self.read_lock, os_errors(self.where, "looked at"):
            names = set(self._files.names())
            for pair, lane in self._headers:
                if name_of(pair, lane) not in names:
                    path = os.path.join(os.path.dirname(self.where), name_of(pair, lane))
                    raise StorageFailed(f"{path} was deleted or moved by another process while it was in use")

    def durable_records(self) -> dict[Header, range]:
        """Return the sequence numbers of the records in each file that a start would read.  Not during a write."""
        stamp = self._last.stamp if self._tail is None else Stamp(*self._tail.record()[0])
        found = {}
        end = stamp.sequence + 1
        for pair in range(stamp.newest, stamp.oldest - 1, -1):
            begin = self._begins.get(pair, end)
            for first in (begin, begin + 1):
                found[self._headers[pair, first & 1]] = range(first, end, 2)
            end = begin
        return found

    def begin(self, is_new: bool = False) -> None:
        """Replace the newest files by copies of what was read, and remove unused files of earlier processes.

        After a failed sync the kernel may hold pages that are marked as written but are not on the disk.  Reading them
        proves nothing; the sync of a copy does.  A backup made by hard links keeps the old files.

        Args:
            is_new: this process has just created the files, so there is nothing to copy.

        Raises:
            DiskFull, StorageFailed: as from `apply`.
        """
        if is_new:
            self._held.clear()
            return
        with self.read_lock, os_errors(self.where, "written"):
            names = self._files.names()
            of = pairs_of(names)
            for name in names:
                if name.startswith(FILE_NAME + ".") and not self._oldest <= of.get(name, 0) <= self._newest:
                    self._files.remove(name)
            for (pair, lane), data in self._held.items():
                name = name_of(pair, lane)
                try:
                    self._files.create(name + ".new", len(data), {0: data})
                    self._files.rename(name + ".new", name)
                except BaseException:
                    self._files.remove(name + ".new")
                    raise
            self._files.sync_names()
            self._held.clear()

    # ------------------------------------------------------------------- reads

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        """Prevent changes of the index and the files during a read."""
        with self.read_lock, os_errors(self.where, "read"):
            if self._is_closed:
                raise StorageFailed(f"{self.where} is closed")
            self._take_rows()
            yield

    def _path_of(self, pair: int, lane: int) -> str:
        return os.path.join(os.path.dirname(self.where), name_of(pair, lane))

    def names(self, table: str) -> list[str]:
        with self._reading():
            return self._index.names(TABLES.index(table))

    def get(self, table: str, name: str, number: int) -> bytes | None:
        found = self._floor(table, name, number, is_strict=True)
        return found[1] if found is not None and found[0] == number else None

    def floor(self, table: str, name: str, number: int) -> tuple[int, bytes] | None:
        """As in `Transactional`.  An unreadable row is empty: commits call this, and most need only the number."""
        return self._floor(table, name, number, is_strict=False)

    def _floor(self, table: str, name: str, number: int, is_strict: bool) -> tuple[int, bytes] | None:
        with self._reading():
            if table not in _LARGE:
                rows = self._index.small(TABLES.index(table), name.encode())
                least = max((each for each in rows if each <= number), default=None)
                return None if least is None else (least, rows[least])
            column = self._index.column(TABLES.index(table), name.encode())
            at = column.find(number)
            if at < 0:
                return None
            pair, lane, offset = split_place(column.places[at])
            length = column.lengths[at]
            held = self._held.get((pair, lane))
            if held is not None:
                return column.numbers[at], held[offset : offset + length]
            try:
                return column.numbers[at], self._files.read_at(name_of(pair, lane), offset, length)
            except OSError as error:
                if error.errno in _EXHAUSTED or is_interrupt(error):
                    raise
                self._note_damage(pair, f"{name_of(pair, lane)} cannot be read: {error}")
                if is_strict:
                    raise os_error(error, self._path_of(pair, lane), "read") from None
                return column.numbers[at], b""

    def scan(self, table: str, name: str) -> list[tuple[int, bytes]]:
        with self._reading():
            if table not in _LARGE:
                return sorted(self._index.small(TABLES.index(table), name.encode()).items())
            return list(self._read_rows(self._index.column(TABLES.index(table), name.encode())))

    def scan_log(self, name: str) -> list[tuple[int, bytes]]:
        with self._reading():
            column = self._index.column(TABLE["log"], name.encode())
            rows = self._read_rows(column)
            if sum(column.lengths) <= _JOINED_BYTES:
                return list(rows)
            found = [next(rows)]  # It may begin below the snapshot, which makes it slow to verify.
            for number, block in rows:
                joined = io.BytesIO()
                joined.write(block)
                while joined.tell() < _JOINED_BYTES and (row := next(rows, None)):
                    joined.write(row[1])
                found.append((number, joined.getvalue()))
            return found

    def _read_rows(self, column: Column) -> Iterator[tuple[int, bytes]]:
        read: dict[tuple[int, int], bytes] = {}
        counts = Counter(split_place(place)[0] for place in column.places)
        for number, place, length in zip(column.numbers, column.places, column.lengths, strict=True):
            pair, lane, offset = split_place(place)
            data = self._held.get((pair, lane)) or read.get((pair, lane))
            if data is None and counts[pair] <= _FEW_ROWS:  # They may lie between the pieces of a large snapshot.
                with os_errors(self._path_of(pair, lane), "read"):
                    data = self._files.read_at(name_of(pair, lane), offset, length)
                offset = 0
            elif data is None:
                if (pair, 1 - lane) not in read:
                    read.clear()  # Keep one pair: rows have the same order in the files as in the log.
                with os_errors(self._path_of(pair, lane), "read"):
                    data = read[pair, lane] = self._files.read(name_of(pair, lane))
            yield number, data[offset : offset + length]

    # ------------------------------------------------------------------ writes

    def _unused(self) -> int:
        """The bytes that the newest files can still take."""
        unused = self._lanes[0].size - max(self._ends)
        if self._newest > self._pair:
            unused += self._headers[self._newest, 0].size
        return unused

    def require_room(self, size: int) -> None:
        if (free := self._files.free() + self._unused()) < size + _LOG_ROOM:
            self._reclaimed, self._filled = self._filled or self._reclaimed, 0
            raise DiskFull(f"{self.where}: {size + _LOG_ROOM:,} more bytes are needed, {free:,} are free")
        self._keeps = _LOG_ROOM

    def apply(self, changes: Sequence[Put | Delete]) -> None:
        try:
            self._apply(changes)
            self._filled = self._pair if self._keeps else self._filled
        except DiskFull:
            self._reclaimed, self._filled = self._filled if self._keeps else 0, 0
            raise
        finally:
            self._keeps = 0

    def _apply(self, changes: Sequence[Put | Delete]) -> None:
        moved, oldest = self._rows_to_move(changes)
        try:
            self._append([*moved, *changes] if moved else changes, _LINK + _RESERVE)
            self._oldest = max(self._oldest, oldest)  # To get room, it may have passed dead pairs.
        except DiskFull:
            self._cleaning, self._reclaimed = None, 0  # The rows to move are still in their old place.
            if any(isinstance(change, Put) and change.table in _LARGE for change in changes):
                raise
            self._append(changes, _LINK)  # Terms and votes may use the reserve.
        else:
            self._repeat_snapshot_rows([*moved, *changes])
        if any(map(_deletes_pieces, changes)):
            with contextlib.suppress(DiskFull):
                self._shed()
        if self._kept != self._last.stamp.oldest:
            self._remove_old(at_once=self._reclaimed > 0)
        self.is_reclaiming = self._reclaimed > 0

    def _repeat_snapshot_rows(self, changes: Sequence[Put | Delete]) -> None:
        """Write the small rows of the last record again, into the other file, if one of them describes a snapshot.

        They share their record with pieces, and a start must refuse a journal that has lost a small row.
        """
        if any(change.table == "snapshot" for change in changes):
            with contextlib.suppress(DiskFull):
                self._append([change for change in changes if change.table not in _LARGE], _LINK + _RESERVE)

    def _shed(self) -> None:
        """Give up the pairs that a deleted snapshot has left with only small rows.  That copies next to nothing."""
        lowest, small = self._index.small_below(max(self._begins))
        if sum(header.size for (pair, _), header in self._headers.items() if self._oldest <= pair < lowest) > _SHED:
            self._append(small, _LINK + _RESERVE)
            self._cleaning = None
            self._pass_dead()
            self._append((), _LINK)
            self._remove_old(most=self._oldest)  # All of them: no other transaction may follow.

    def _append(self, changes: Sequence[Put | Delete], reserve: int) -> None:
        """Write and sync a record, and leave `reserve` bytes free in its file.

        If there is too little space, the record goes into the next pair, or DiskFull is raised if `reserve` is at most
        `_LINK`.
        """
        if self._coming is not None and self._coming[1].done():
            with contextlib.suppress(DiskFull):  # There may be space when the pair is needed.
                self._take_coming()
        body, places = core.encode_changes(changes, TABLE)
        sequence, lane, start, header = self._next()
        needed = start + written_bytes(start, len(body)) + reserve
        if needed > header.size:
            if reserve <= _LINK:
                raise DiskFull(f"{self.where}: no space left on the disk, and the reserve is used up: free some space")
            self._turn(needed - start + 2 * BLOCK)
            sequence, lane, start, header = self._next()
        elif self._newest == self._pair and start <= header.size // 2 < needed:
            self._begin_next(needed - start)
        oldest = self._oldest
        stamp = _stamp((sequence, self._last.checksum, oldest, self._newest, self._begins[oldest], self._index.digest))
        data, checksum = core.encode_record(body, header.seed, start, stamp)
        record = _record((sequence, stamp, checksum, start, start + RECORD_BYTES + len(body)))
        self._write(self.written[1 + lane], data, start, record.end)
        with self.read_lock:
            self._index.apply(places, body, place_of(self._pair, lane, start + RECORD_BYTES))
        self._last = record
        self._ends[lane] = record.end
        self._begins.setdefault(self._pair, sequence)

    def _next(self) -> tuple[int, int, int, Header]:
        """Return the next record's sequence number, its lane, its offset there, and the file's header."""
        sequence = self._last.sequence + 1
        lane = sequence & 1
        return sequence, lane, self._ends[lane], self._lanes[lane]

    def _write(self, name: str, data: bytes, start: int, end: int) -> None:
        files = self._files
        try:
            files.write(name, data, start)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                with os_errors(self.where, "written"):  # Erase both headers of the incomplete record.
                    files.write(name, bytes(RECORD_BYTES), rounded(end))
                    files.write(name, bytes(RECORD_BYTES), start)
            raise os_error(error, self.where, "written") from None
        try:
            files.sync(name)
        except OSError as error:  # Also for ENOSPC: the kernel may have dropped any of the pages.
            raise StorageFailed(
                f"{self.where} could not be synced ({error.strerror or error}): check the disk"
            ) from None

    # -------------------------------------------------------- usual transactions

    def begin_tail(self, group: str, *state: Any) -> Any:
        """Return a `core.Tail`, which encodes the next transactions if they are usual ones; `write_tail` writes them.

        Call `end_tail` before the next `apply`.  No tail encodes what needs more than its record: other files, or room.

        Args:
            group: name of a group.
            state: the arguments `state`, `row` and `others` of `core.Tail`.

        Returns: None if the next transaction may need more, or the core has no such class.
        """
        last, index, headers = self._last, self._index, [self._headers[self._pair, lane] for lane in (0, 1)]
        is_busy = self._coming is not None or self._cleaning is not None or self._kept != last.stamp.oldest
        if core.Tail is None or is_busy or self._reclaimed or self._is_wasteful(2):
            return None
        oldest, tables = self._oldest, (TABLE["log"], TABLE["state"])
        mark = index.mark(tables[1], group.encode())
        lanes = [(end, header.size, header.seed) for end, header in zip(self._ends, headers, strict=True)]
        stamp = last.stamp._replace(oldest=oldest, newest=self._newest, begins=self._begins[oldest])
        rest = last.checksum, index.digest ^ mark, mark, self._newest == self._pair, _LINK + _RESERVE
        self._tail_name = group.encode()
        self._tail = core.Tail(group, tables, *state, lanes, stamp, *rest)
        return self._tail

    def write_tail(self, encoded: tuple[int, int, int, bytes]) -> None:
        """Write and sync the transaction that the tail has encoded.  Raises as `apply`."""
        lane, start, end, data = encoded
        self._write(self.written[1 + lane], data, start, end)
        self._tail.written()
        if self._kept != self._oldest:  # The record no longer lists these pairs.
            self._take_record(self._tail)
            self._remove_old()

    def end_tail(self) -> None:
        """Take over what the tail has written."""
        if self._tail is None:
            return
        with self.read_lock:
            self._take_rows()
        tail, self._tail = self._tail, None
        self._take_record(tail)

    def _take_record(self, tail: Any) -> None:
        """Note the last record that a tail has written."""
        stamp, checksum, start, ends = tail.record()
        if stamp[0] > self._last.sequence:
            self._last, self._ends = Record(stamp[0], Stamp(*stamp), checksum, start, ends[stamp[0] & 1]), ends

    def _take_rows(self) -> None:
        """Add the rows that the tail has written to the index."""
        if self._tail is None:
            return
        rows, state = self._tail.take()
        for first, lane, offset, length in rows:
            self._index.put(TABLE["log"], self._tail_name, first, place_of(self._pair, lane, offset), length)
        if rows:
            lane, offset, change, head = state
            place = place_of(self._pair, lane, offset)
            self._index.put_small(TABLE["state"], self._tail_name, 0, change[head:], place, change)

    # ----------------------------------------------------------------- erasure

    def seal_off(self) -> int:
        """Continue in a new pair, so that all deleted rows lie in older ones.  Return the last of those."""
        last = self._pair
        needed = _LINK + _RESERVE + 2 * BLOCK
        if self._newest == last:
            self._begin_next(needed, _LEAST_BYTES)  # Small files, since this thread waits for them.
        self._turn(needed)
        self._append((), _LINK)  # Only a pair with a record can become the oldest.
        return last

    def purge(self, mark: int) -> bool:
        """Have the next transactions move the live rows out of the pairs up to `mark`; return whether these are gone.

        A full disk ends that work, and the next call takes it up again.
        """
        with os_errors(self.where, "written"):
            if min(pairs_of(self._files.names()).values()) > mark:
                self._files.sync_names()  # Or a power loss could bring the files back.
                return True
        self._reclaimed = max(self._reclaimed, mark)
        self.is_reclaiming = True
        return False

    # ------------------------------------------------------------------ damage

    def report_file(self, name: str, text: str) -> None:
        """Note that a file is damaged, unless it is no longer in use.  Any thread."""
        pair = pairs_of([name]).get(name, 0)
        with self.read_lock:
            if name == FILE_NAME:
                self._has_damaged_format = True
            if name == FILE_NAME or (pair, 0) in self._headers:
                self._note_damage(pair, text)

    def report_row(self, table: str, name: str, number: int) -> bool:
        with self._reading():
            column = self._index.column(TABLE[table], name.encode())
            at = column.find(number)
            if at < 0 or column.numbers[at] != number:
                return False
            if (table, name, number) not in self._lost_rows:  # Or each read would have the row copied again.
                self._lost_rows.add((table, name, number))
                pair, lane, _ = split_place(column.places[at])
                self._note_damage(pair, f"{name_of(pair, lane)} is damaged in a {table} row of group {name!r}")
            return True

    def _note_damage(self, pair: int, text: str) -> None:
        self._damaged_pair = max(self._damaged_pair, pair)
        self.damage = self.damage or text

    def lost_rows(self) -> list[tuple[str, str, int, int | None]]:
        """Return table, name, number and next number of each row that must be written again or deleted."""
        found = []
        with self._reading():
            for table, name, number in sorted(self._lost_rows):
                column = self._index.column(TABLE[table], name.encode())
                at = column.find(number)
                if at < 0 or column.numbers[at] != number:
                    self._lost_rows.remove((table, name, number))
                else:
                    following = column.numbers[at + 1] if at + 1 < len(column.numbers) else None
                    found.append((table, name, number, following))
        return found

    def mend(self, changes: Sequence[Put | Delete]) -> None:
        """Take a step of the repair; repeat it until `damage` is empty.  Raises as `apply`.

        The journal goes on in new files, and the next transactions copy the live rows out of the damaged ones.  Terms,
        votes and the other small rows come from memory.  Large rows of damaged records become `lost_rows`.

        Args:
            changes: replace or delete lost rows.
        """
        if self._has_damaged_format:
            with os_errors(self.where, "written"):
                self._files.write(FILE_NAME, FORMAT, 0)
                self._files.truncate(FILE_NAME, len(FORMAT))
                self._files.sync(FILE_NAME)
            self._has_damaged_format = False
        damaged = self._damaged_pair
        while self._pair <= damaged:
            self.seal_off()
        if changes:
            self.apply(changes)
        is_gone = not damaged or self.purge(damaged)
        with self.read_lock:
            self._lost_rows -= {change[:3] for change in changes if isinstance(change, Put)}
            if is_gone and damaged == self._damaged_pair:
                self._damaged_pair = 0
                if not (self._lost_rows or self._has_damaged_format):
                    self.damage = ""
                    self.lost = []

    # ------------------------------------------------------------------- pairs

    def _use(self, pair: int) -> None:
        """Write the next transactions into the files of `pair`."""
        self._pair = pair
        self._lanes = [self._headers[pair, lane] for lane in (0, 1)]
        self.written = (FILE_NAME, name_of(pair, 0), name_of(pair, 1))
        """`FILE_NAME`, and the names of the files that the next transactions are written to."""

    def _turn(self, needed: int) -> None:
        """Continue with the next pair, whose files have room for `needed` bytes.

        Raises:
            DiskFull: there is no space for its files.
        """
        with contextlib.suppress(DiskFull):
            self._take_coming()
        if self._newest == self._pair or self._headers[self._newest, 0].size < needed:
            try:
                self._begin_next(needed)
                self._take_coming()
            except DiskFull:
                self._free()
                self._begin_next(needed, _LEAST_BYTES)
                self._take_coming()
        if self._last.stamp.newest < self._newest:
            self._append((), 0)  # From now on a start detects that the new files are missing.
        self._use(self._newest)
        self._ends = [BLOCK, BLOCK]

    def _begin_next(self, needed: int, most: int = _MOST_BYTES) -> None:
        """Let another thread create the next pair: that takes 100 ms.  No effect if it does already.

        Its files have `needed` bytes or more: for a record and what is reserved.  Beyond that they have at most `most`
        bytes, and take a quarter of the free space at most, unless they are to replace a larger pair.
        """
        if self._coming is not None:
            return
        record = needed - _LINK - _RESERVE
        replaced = self._headers[self._oldest, 0].size if self._cleaning else 0
        share = replaced if self._reclaimed else max(self._files.free() // 8, replaced)
        size = rounded(max(_LEAST_BYTES, min(most, share, max(self._index.live // 8, _RECORDS * record)), needed))
        encoded = [encode_header(self._newest + 1, lane, size, self._entropy(NONCE_BYTES)) for lane in (0, 1)]
        headers = {(header.number, header.lane): header for _, header in encoded}
        parts = {name_of(header.number, header.lane): data for data, header in encoded}
        self._coming = headers, self._files.beside(partial(self._make_pair, parts, size, record < _FILLED, self._keeps))

    def _make_pair(self, parts: dict[str, bytes], size: int, is_filled: bool, keeps: int) -> None:
        """Create two files that begin with `parts`; none is left unless there is space for them and `keeps` bytes."""
        try:
            with os_errors(self.where, "written"):
                for name, data in parts.items():
                    self._files.create(name, size, {0: data}, is_filled)
                if keeps and not self._fits(keeps, _PROBE):
                    raise DiskFull(f"{self.where}: the remaining space is needed for the log")
                self._files.sync_names()
        except DiskFull:
            with os_errors(self.where, "removed"):
                for name in parts:
                    self._files.remove(name)
            raise

    def _fits(self, size: int, probe: str) -> bool:
        """Whether the disk has so many free bytes.  Only a file proves that a quota has them."""
        with contextlib.suppress(DiskFull), os_errors(self.where, "written"):
            try:
                if self._files.free() >= size:
                    self._files.create(probe, size, {}, False)
                    return True
            finally:
                self._files.remove(probe)
        return False

    def _take_coming(self) -> None:
        """Wait for the pair that is being created, if there is one; the next record names it.

        Raises:
            DiskFull, StorageFailed: its files could not be created.
        """
        if self._coming is not None:
            (headers, done), self._coming = self._coming, None
            done.result()
            with self.read_lock:
                self._headers |= headers
            self._newest += 1
            self._size += sum(header.size for header in headers.values())

    def _free(self) -> None:
        """Remove the pairs that are not needed."""
        if self._pass_dead():
            self._cleaning = None  # Its pair is among them.
            self._append((), 0)
        self._remove_old(at_once=True)

    def _pass_dead(self) -> bool:
        """Advance `_oldest` past the pairs that have no live row; return whether there were any."""
        lowest = min(self._index.lowest_pair() or self._pair, max(self._begins))
        self._oldest, before = max(pair for pair in self._begins if pair <= lowest), self._oldest
        return self._oldest > before

    def _is_wasteful(self, factor: int) -> bool:
        """Whether the files exceed that multiple of the live rows.  Pairs that only await removal do not count."""
        size = self._size
        for pair in range(self._kept, self._oldest):
            size -= 2 * self._headers[pair, 0].size
        return size > factor * self._index.live + 2 * _TAIL * self._lanes[0].size

    def _rows_to_move(self, changes: Sequence[Put | Delete]) -> tuple[list[Put], int]:
        """Return live rows to copy from the oldest pair, if it is to be removed, and the oldest pair after the copy."""
        if self._cleaning is None:
            reclaims = self._reclaimed > 0 and self._coming is None and self._kept == self._oldest
            if reclaims and self._oldest > min(self._reclaimed, self._pair - 1):
                self._reclaimed, reclaims = 0, False
            is_due = reclaims or self._is_wasteful(2)
            # The oldest rows are about to die while a snapshot is being deleted: copying them would be wasted.
            if not is_due or (any(map(_deletes_pieces, changes)) and not self._is_wasteful(4)):
                return [], self._oldest
            if self._oldest == self._pair or self._pass_dead():
                return [], self._oldest
            if not self._can_copy_oldest():
                self._reclaimed = 0 if reclaims else self._reclaimed
                return [], self._oldest
            self._cleaning = self._live_rows(self._oldest)
        budget = _MOVED_BYTES + 2 * sum(len(change.value) for change in changes if isinstance(change, Put))
        moved: list[Put] = []
        for looked_at, row in enumerate(self._cleaning):
            if row is not None:
                moved.append(row)
                budget -= len(row.value)
            if budget <= 0 or looked_at >= _LOOKED_AT:
                return moved, self._oldest
        self._cleaning = None
        return moved, min(pair for pair in self._begins if pair > self._oldest)

    def _can_copy_oldest(self) -> bool:
        """A copy that does not fit frees nothing, and would take the log's room."""
        unused, pairs = self._unused(), (self._oldest, self._newest)
        room = self._files.free() + unused
        if room <= self._lacking[0] and self._index.live >= self._lacking[1] and pairs == self._lacking[2]:
            return False  # A raised quota shows only in that a new pair could be made.

        def fits(live: int) -> bool:
            needed = live + min(live, _LOG_ROOM) - unused
            return needed <= 0 or self._fits(needed, _COPY_PROBE)

        most = min(2 * self._headers[self._oldest, 0].size, self._index.live)
        if fits(most) or fits(self._index.bytes_in(self._oldest)):  # Counting takes time proportional to all rows.
            return True
        self._lacking = room, self._index.live, pairs
        return False

    def _live_rows(self, pair: int) -> Iterator[Put | None]:
        """Yield each row in the records of a pair; None for one that is not live."""
        after = min((first for later, first in self._begins.items() if later > pair), default=self._last.sequence + 1)
        missing = set(range(self._begins[pair], after))
        copied: set[int] = set()
        for lane in (0, 1):
            try:
                with self._reading():
                    data = self._files.read(name_of(pair, lane))
            except StorageFailed:
                continue  # Its rows are read one by one.
            for record in records(data, self._headers[pair, lane].seed):
                missing.discard(record.sequence)
                for change in changes(data, record):
                    is_put, table, name, number, _, start, end = change
                    place = place_of(pair, lane, start)
                    live = is_put and self._index.is_live(change, place)
                    if live:
                        copied.add(place)
                    yield Put(TABLES[table], name.decode(), number, data[start:end]) if live else None
        if missing:
            text = f"{name_of(pair, min(missing) & 1)} is damaged: {len(missing)} transactions cannot be read"
            with self.read_lock:
                self._note_damage(pair, text)
            yield from self._salvaged_rows(pair, copied)

    def _salvaged_rows(self, pair: int, copied: set[int]) -> Iterator[Put]:
        """Yield the live rows of a pair's damaged records: those whose places are not in `copied`.

        A large row is copied as it is found.  It may be intact, and its own checksum still shows if it is not.
        """
        for table, name, number, place in self._index.rows_in(pair):
            if place not in copied and self._index.is_live((True, table, name, number, 0, 0, 0), place):
                key = (TABLES[table], name.decode(), number)
                found = self.floor(*key)
                assert found is not None
                self.report_row(*key)
                yield Put(*key, found[1])

    def _remove_old(self, at_once: bool = False, most: int = _REMOVED) -> None:
        """Remove files that the newest record no longer lists; some, in another thread, unless `at_once`."""
        last = self._last.stamp.oldest if at_once else min(self._last.stamp.oldest, self._kept + most)
        if self._kept == last:
            return
        names = [name_of(pair, lane) for pair in range(self._kept, last) for lane in (0, 1)]
        with self.read_lock, os_errors(self.where, "removed"):
            if at_once:
                for name in names:
                    self._files.remove(name)
            elif not self._files.remove_beside(names):
                return
            for pair in range(self._kept, last):
                self._size -= sum(self._headers.pop((pair, lane)).size for lane in (0, 1))
                self._begins.pop(pair, None)
        self._kept = last

    # --------------------------------------------------------------------- end

    def finish(self) -> None:
        """Write an empty closing record, so that both files of the pair prove the last transaction.

        Raises:
            DiskFull, StorageFailed: the closing record is missing; all transactions are durable.
        """
        self.end_tail()
        if self._last.end - self._last.start > RECORD_BYTES:
            self._append((), 0)
        if self._size >= _BOOKMARKED_BYTES and not self.damage:
            self._leave_bookmark()

    def _leave_bookmark(self) -> None:
        """Keep what `Opened` would find.  Without it the next start only takes longer."""
        stamp = self._last.stamp
        headers = [each for each in self._headers.values() if stamp.oldest <= each.number <= stamp.newest]
        begins = [each for each in self._begins.items() if each[0] >= stamp.oldest]
        with self.read_lock, contextlib.suppress(OSError):
            names = [name_of(each.number, each.lane) for each in headers]
            write_bookmark(self._files, names, [self._last.checksum, begins, headers, self._index.plain()])

    def forked(self) -> None:
        """Close the descriptors in a forked child."""
        self.read_lock = threading.Lock()
        self._files.close()

    def close(self) -> None:
        with self.read_lock:
            self._is_closed = True
            self._files.close()
