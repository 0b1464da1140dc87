"""Manages the files of an open journal: tracks which pairs exist, creates the next pair, and removes old pairs.

A journal writes its records alternately into the two files of a *pair*, which are its *sides* 0 and 1.  Pairs are
numbered from 1 on, and those on the disk are consecutive:

    oldest_on_disk ... oldest ... current ... newest

Pairs before `oldest` are obsolete, and await removal.  `current` receives the next record.  Later pairs are empty.

Files are created at their final size, so a commit's sync rarely has to wait for metadata.  Creating a pair takes about
100 ms, and removing a file up to 50 ms, so background threads do both.  `Journal` decides when.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Final, NamedTuple

from raftplug.errors import DiskFull
from raftplug.storage.filesystem import os_errors
from raftplug.storage.journal.files import Files
from raftplug.storage.journal.opening import FILE_NAME, Opened, name_of
from raftplug.storage.journal.segment import BLOCK, NONCE_BYTES, Header, encode_header, rounded

_MIN_FILE_BYTES: Final = 256 << 10
_MAX_FILE_BYTES: Final = 8 << 20  # Unless a single record needs more.
_RECORDS_PER_FILE: Final = 16  # A new file fits this many records of the current size, within the limits above.
_UNFILLED_RECORD_BYTES: Final = 64 << 10  # Files for records this large are allocated, but not filled with zeros.
_VOTE_BYTES: Final = 32 << 10  # Reserved in each file, so that terms and votes can be stored while the disk is full.
LINK_BYTES: Final = 3 * BLOCK
"""Reserved at the very end of each file, for the empty record that announces the next pair."""
LOG_ROOM_BYTES: Final = 1 << 20
"""The disk space that snapshots and row copying leave free for the log: enough for two minimum-size pairs."""
# Space is short if less is free than the live rows times this factor, plus this margin.  The next snapshots are seldom
# larger than the live rows.  The margin covers the entries that may be in flight, and the two files for their record.
_SHORT_FACTOR: Final = 1.5
_SHORT_BYTES: Final = 256 << 20
_PROBE: Final = FILE_NAME + ".room"


class _PendingPair(NamedTuple):
    """A pair that another thread is creating."""

    headers: dict[tuple[int, int], Header]
    done: Future[None]


class Pairs:
    """The pairs of files that make up a journal.  Only the committing thread changes them.

    Args:
        files: the files of the data directory.
        opened: what startup found in those files.
        where: the journal's path, for messages.
        entropy: returns the given number of random bytes.

    Attributes:
        lock: the journal's only lock.  It is held for reads, and for changes to the index or the set of files.
        headers: the headers of all files on the disk, by pair and side.
        total_bytes: the total size of those files.
        first_sequence: the sequence number of the first record in each pair that has records.
        oldest_on_disk, oldest, current, newest: pair numbers; see the module docstring.
        sides: the headers of the current pair's two files.
        ends: where the last record ends in each file of the current pair.
        pending: the pair that is being created, if there is one.  The other attributes do not include it yet.
        reserve_bytes: the space that an ordinary record must leave free at the end of its file.
        scarce_bytes: the free disk space as of `measure_space`, if it is short; None if it is ample.
    """

    def __init__(self, files: Files, opened: Opened, where: str, entropy: Callable[[int], bytes]) -> None:
        self.where = where
        self._files = files
        self._index = opened.index
        self._entropy = entropy
        self.lock = threading.Lock()
        self.headers = opened.headers
        self.total_bytes = sum(header.size for header in self.headers.values())
        self.first_sequence = opened.first_sequence
        self.oldest = min(opened.first_sequence)
        self.oldest_on_disk = self.oldest
        self.current = opened.pair
        self.newest = max(pair for pair, _ in opened.headers)
        self.sides = [self.headers[self.current, side] for side in (0, 1)]
        self.ends = opened.ends
        self.pending: _PendingPair | None = None
        self.reserve_bytes = LINK_BYTES + _VOTE_BYTES
        self.scarce_bytes: int | None = None
        self._measured_pairs = (0, 0)  # `oldest_on_disk` and `newest` when `scarce_bytes` was set.

    @staticmethod
    def create_first(files: Files, entropy: Callable[[int], bytes]) -> None:
        """Create the files of a new journal's pair 1.  Their names are not synced.  Raises OSError."""
        for side in (0, 1):
            data, _ = encode_header(1, side, _MIN_FILE_BYTES, entropy(NONCE_BYTES))
            files.create(name_of(1, side), _MIN_FILE_BYTES, {0: data})

    def path_of(self, pair: int, side: int) -> str:
        """Return the path of a file, for messages."""
        return os.path.join(os.path.dirname(self.where), name_of(pair, side))

    def file_bytes(self, pair: int) -> int:
        """Return the size of each of a pair's two files."""
        return self.headers[pair, 0].size

    def unused_bytes(self) -> int:
        """Return the unused bytes in the existing files, for the worst case that all records go to the same side."""
        unused = self.sides[0].size - max(self.ends)
        if self.newest > self.current:
            unused += self.file_bytes(self.newest)
        return unused

    def measure_space(self) -> None:
        """Update `scarce_bytes` if pairs were created or removed since the last call, which is often enough."""
        if self._measured_pairs != (self.oldest_on_disk, self.newest):
            self._measured_pairs = (self.oldest_on_disk, self.newest)
            with contextlib.suppress(OSError):
                free = self._files.free()
                self.scarce_bytes = free if free < _SHORT_FACTOR * self._index.live + _SHORT_BYTES else None

    def disk_has_room(self, size: int, probe: str) -> bool:
        """Return whether `size` bytes are free.  Briefly creates the file `probe`, since only that reveals a quota."""
        with contextlib.suppress(DiskFull), os_errors(self.where, "written"):
            try:
                if self._files.free() >= size:
                    self._files.create(probe, size, {}, False)  # Allocated, but not filled.
                    return True
            finally:
                self._files.remove(probe)
        return False

    # --------------------------------------------------------------- next pair

    def start_next(
        self, needed: int, *, is_minimal: bool, replaces_oldest: bool, is_reclaiming: bool, room_to_leave: int
    ) -> None:
        """Start creating the next pair in a background thread, unless a pair is already pending.

        Args:
            needed: the minimum size of each file: one record plus the reserve.
            is_minimal: if True, do not enlarge the files to suit the amount of data.
            replaces_oldest: whether the oldest pair's live rows are being copied, so its space will become free.
            is_reclaiming: whether the journal should shrink, so the new pair gets no share of the free space.
            room_to_leave: fail unless the disk still has this many bytes free afterwards.
        """
        if self.pending is not None:
            return
        record_bytes = needed - self.reserve_bytes
        # Files grow with the data, which keeps their number small.  But a pair takes only a quarter of the free space,
        # unless it replaces a larger pair.
        wanted = max(self._index.live // 8, _RECORDS_PER_FILE * record_bytes)
        affordable = self.file_bytes(self.oldest) if replaces_oldest else 0
        if not is_reclaiming:
            affordable = max(affordable, self._files.free() // 8)
        limit = _MIN_FILE_BYTES if is_minimal else _MAX_FILE_BYTES
        size = rounded(max(_MIN_FILE_BYTES, needed, min(wanted, affordable, limit)))

        pair = self.newest + 1
        headers = {}
        beginnings = {}
        for side in (0, 1):
            data, header = encode_header(pair, side, size, self._entropy(NONCE_BYTES))
            headers[pair, side] = header
            beginnings[name_of(pair, side)] = data
        job = partial(self._create, beginnings, size, record_bytes < _UNFILLED_RECORD_BYTES, room_to_leave)
        self.pending = _PendingPair(headers, self._files.beside(job))

    def _create(self, beginnings: dict[str, bytes], size: int, is_filled: bool, room_to_leave: int) -> None:
        """Durably create files with these names and first bytes.  On a full disk, remove them again.  Thread-safe."""
        try:
            with os_errors(self.where, "written"):
                for name, data in beginnings.items():
                    self._files.create(name, size, {0: data}, is_filled)
                if room_to_leave and not self.disk_has_room(room_to_leave, _PROBE):
                    text = f"{self.where}: the remaining space is needed for the log"
                    raise DiskFull(f"{text}, and a snapshot must leave it {room_to_leave:,} bytes: free some space")
                self._files.sync_names()
        except DiskFull:
            with os_errors(self.where, "removed"):
                for name in beginnings:
                    self._files.remove(name)
            raise

    def wait_for_next(self) -> None:
        """Wait for the pending pair, if there is one, and make it the newest.

        Raises:
            DiskFull, StorageFailed: its files could not be created.
        """
        if self.pending is None:
            return
        headers, done = self.pending
        self.pending = None
        done.result()
        with self.lock:
            self.headers |= headers
        self.newest += 1
        self.total_bytes += sum(header.size for header in headers.values())

    def use_newest(self) -> None:
        """Make the newest pair the current one."""
        self.current = self.newest
        self.sides = [self.headers[self.current, side] for side in (0, 1)]
        self.ends = [BLOCK, BLOCK]  # The first block has the file's header.

    # --------------------------------------------------------------- old pairs

    def skip_dead(self) -> bool:
        """Advance `oldest` past the pairs that have no live row; return whether there were any."""
        # Every record stores the oldest pair's first sequence number, so the oldest pair must contain a record.
        lowest = min(self._index.lowest_pair() or self.current, max(self.first_sequence))
        before = self.oldest
        self.oldest = max(pair for pair in self.first_sequence if pair <= lowest)
        return self.oldest > before

    def remove_before(self, end: int, *, wait: bool) -> None:
        """Remove the pairs before `end`, which the last durable record must no longer list.

        If `wait` is false, a background thread removes them.  While that thread is still busy with earlier files, this
        call has no effect.
        """
        obsolete = range(self.oldest_on_disk, end)
        if not obsolete:
            return
        names = [name_of(pair, side) for pair in obsolete for side in (0, 1)]
        with self.lock, os_errors(self.where, "removed"):
            if wait:
                for name in names:
                    self._files.remove(name)
            elif not self._files.remove_beside(names):
                return
            for pair in obsolete:
                self.total_bytes -= sum(self.headers.pop((pair, side)).size for side in (0, 1))
                self.first_sequence.pop(pair, None)
        self.oldest_on_disk = end
