"""The files of an open journal: which pairs exist, and how the next one is created and old ones are removed.

A journal writes its records alternately into the two files of a *pair*, which are its *lanes* 0 and 1.  Pairs are
numbered from 1 on, and those on the disk are consecutive:

    oldest_on_disk ... oldest ... current ... newest

Pairs before `oldest` are obsolete, and await their removal.  `current` takes the next record.  Later pairs are empty.

A file has its final size from the beginning, so a commit's sync rarely has metadata to wait for.  Creating a pair takes
about 100 ms, and removing a file up to 50 ms, so other threads do both.  `Journal` decides when.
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
from raftplug.storage.files import Files
from raftplug.storage.filesystem import os_errors
from raftplug.storage.opening import FILE_NAME, Opened, name_of
from raftplug.storage.segment import BLOCK, NONCE_BYTES, Header, encode_header, rounded

_MIN_FILE_BYTES: Final = 256 << 10
_MAX_FILE_BYTES: Final = 8 << 20  # Unless a single record needs more.
_RECORDS_PER_FILE: Final = 16  # A new file has room for so many records of the present size, within those limits.
_UNFILLED_RECORD_BYTES: Final = 64 << 10  # Files for records of this size are allocated, but not filled with zeros.
_VOTE_BYTES: Final = 32 << 10  # Reserved in each file, so that terms and votes can be stored while the disk is full.
LINK_BYTES: Final = 3 * BLOCK
"""Reserved at the very end of each file, for the empty record that announces the next pair."""
LOG_ROOM_BYTES: Final = 1 << 20
"""The disk space that snapshots and copies of rows leave to the log: enough for two pairs of the least size."""
_PROBE: Final = FILE_NAME + ".room"


class _PendingPair(NamedTuple):
    """A pair that another thread is creating."""

    headers: dict[tuple[int, int], Header]
    done: Future[None]


class Pairs:
    """The pairs of files of a journal.  Only the thread that commits changes them.

    Args:
        files: of the data directory.
        opened: what the start has found in them.
        where: the journal's path, for messages.
        entropy: returns the given number of random bytes.

    Attributes:
        lock: the journal's only lock.  Reads hold it, and so do changes of the index or of the set of files.
        headers: of all files on the disk, by pair and lane.
        total_bytes: the size of those files.
        first_sequence: the sequence number of the first record in each pair that has one.
        oldest_on_disk, oldest, current, newest: see the module's description.
        lanes: the headers of the current pair.
        ends: where the last record ends in each file of the current pair.
        pending: the pair that is being created, if there is one.  No other attribute counts it yet.
        reserve_bytes: what an ordinary record must leave free at the end of its file.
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
        self.lanes = [self.headers[self.current, lane] for lane in (0, 1)]
        self.ends = opened.ends
        self.pending: _PendingPair | None = None
        self.reserve_bytes = LINK_BYTES + _VOTE_BYTES

    @staticmethod
    def create_first(files: Files, entropy: Callable[[int], bytes]) -> None:
        """Create the files of a new journal's pair 1.  Their names are not synced.  Raises OSError."""
        for lane in (0, 1):
            data, _ = encode_header(1, lane, _MIN_FILE_BYTES, entropy(NONCE_BYTES))
            files.create(name_of(1, lane), _MIN_FILE_BYTES, {0: data})

    def path_of(self, pair: int, lane: int) -> str:
        """Return the path of a file, for messages."""
        return os.path.join(os.path.dirname(self.where), name_of(pair, lane))

    def file_bytes(self, pair: int) -> int:
        """Return the size of each of a pair's two files."""
        return self.headers[pair, 0].size

    def unused_bytes(self) -> int:
        """Return how many bytes the existing files can still take, at worst: if all go into the same lane."""
        unused = self.lanes[0].size - max(self.ends)
        if self.newest > self.current:
            unused += self.file_bytes(self.newest)
        return unused

    def disk_has_room(self, size: int, probe: str) -> bool:
        """Return whether `size` bytes are free.  Only a file proves that of a quota, so `probe` is created briefly."""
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
        """Have another thread create the next pair, unless one is pending already.

        Args:
            needed: the least size of its files: that of one record and the reserve.
            is_minimal: do not make them larger to suit the amount of data.
            replaces_oldest: the live rows of the oldest pair are being copied, so its space will become free.
            is_reclaiming: the journal is to shrink, so the new pair gets no share of the free space.
            room_to_leave: fail unless the disk has so many bytes free afterwards.
        """
        if self.pending is not None:
            return
        record_bytes = needed - self.reserve_bytes
        # Files grow with the data, which keeps their number small.  But a pair takes only a quarter of the free space,
        # unless it replaces a larger one.
        wanted = max(self._index.live // 8, _RECORDS_PER_FILE * record_bytes)
        affordable = self.file_bytes(self.oldest) if replaces_oldest else 0
        if not is_reclaiming:
            affordable = max(affordable, self._files.free() // 8)
        limit = _MIN_FILE_BYTES if is_minimal else _MAX_FILE_BYTES
        size = rounded(max(_MIN_FILE_BYTES, needed, min(wanted, affordable, limit)))

        pair = self.newest + 1
        headers = {}
        beginnings = {}
        for lane in (0, 1):
            data, header = encode_header(pair, lane, size, self._entropy(NONCE_BYTES))
            headers[pair, lane] = header
            beginnings[name_of(pair, lane)] = data
        job = partial(self._create, beginnings, size, record_bytes < _UNFILLED_RECORD_BYTES, room_to_leave)
        self.pending = _PendingPair(headers, self._files.beside(job))

    def _create(self, beginnings: dict[str, bytes], size: int, is_filled: bool, room_to_leave: int) -> None:
        """Durably create files with these names and first bytes.  If space is lacking, leave none.  Any thread."""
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
        self.lanes = [self.headers[self.current, lane] for lane in (0, 1)]
        self.ends = [BLOCK, BLOCK]  # The first block has the file's header.

    # --------------------------------------------------------------- old pairs

    def skip_dead(self) -> bool:
        """Advance `oldest` past the pairs that have no live row; return whether there were any."""
        # Each record says where the oldest pair's records begin, so only a pair with a record can be the oldest.
        lowest = min(self._index.lowest_pair() or self.current, max(self.first_sequence))
        before = self.oldest
        self.oldest = max(pair for pair in self.first_sequence if pair <= lowest)
        return self.oldest > before

    def remove_before(self, end: int, *, wait: bool) -> None:
        """Remove the pairs before `end`, which the last durable record must no longer list.

        Without `wait` another thread does that.  While it is busy with earlier files, this call has no effect.
        """
        obsolete = range(self.oldest_on_disk, end)
        if not obsolete:
            return
        names = [name_of(pair, lane) for pair in obsolete for lane in (0, 1)]
        with self.lock, os_errors(self.where, "removed"):
            if wait:
                for name in names:
                    self._files.remove(name)
            elif not self._files.remove_beside(names):
                return
            for pair in obsolete:
                self.total_bytes -= sum(self.headers.pop((pair, lane)).size for lane in (0, 1))
                self.first_sequence.pop(pair, None)
        self.oldest_on_disk = end
