"""Buffers one group's log entries for the archive, as *runs* of consecutive entries with *stamps* (timestamps).

Most entries contain no time, so the node stamps them with the wall clock as it writes them to its log.  If an entry is
still uncommitted at that point, its timestamp falls between the client's request and the response.  The commit time
would not have that property, since a follower learns of a commit only after the client has its response.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from raftplug.base.constants import LEADER
from raftplug.storage.archive.files import Contents, Source, Stamp
from raftplug.storage.interface import StoredGroup
from raftplug.storage.log_blocks import split_block

if TYPE_CHECKING:
    from raftplug.core import Raft

BACKLOG_BYTES: Final = 64 << 20
"""The limit on the total size of a node's backlogs."""
_RUN_BYTES: Final = 1 << 20
_STAMP_BYTES: Final = 150  # The memory that one stamp takes.  A run's own overhead is about twice that.
_INDEX: Final = itemgetter(0)
# Use plain integers, since the garbage collector stops tracking tuples that contain only integers.
_LEADER: Final = Source.LEADER.value
_FOLLOWER: Final = Source.FOLLOWER.value
_LATE: Final = Source.LATE.value


def size_of(run: Contents) -> int:
    """Return the approximate memory size of a run of entries, in bytes."""
    return len(run.block) + _STAMP_BYTES * (len(run.stamps) + 2)


def runs_below_snapshot(stored: StoredGroup, wall_us: int) -> list[Contents]:
    """Return the stored entries that the snapshot covers, but that were left on disk until they are archived.

    This is used at startup.  The entries' original times are unknown, so they get the timestamp `wall_us`.
    """
    snapshot = stored.snapshot
    if snapshot is None or stored.first > snapshot.index:
        return []
    runs = []
    index = stored.first  # The index of the next entry.
    before = 0
    for block in stored.blocks:
        entries = list(split_block(block, index))[: snapshot.index + 1 - index]
        if index == stored.first and index > 1:
            # A run must record the log checksum just before its first entry.  For the oldest stored entry, that
            # checksum is gone.  So skip that entry, and start the run after it, with its checksum.
            _, _, _, before = entries.pop(0)
            index += 1
        if entries:
            start, _, _, _ = entries[0]
            _, end, _, checksum = entries[-1]
            runs.append(Contents(index, index + len(entries) - 1, before, block[start:end], [(index, wall_us, _LATE)]))
            index += len(entries)
            before = checksum
        if index > snapshot.index:
            break
    # The entries are known to be committed only if their checksum chain leads to the snapshot.  In a corrupt log, the
    # chain may end earlier.
    return runs if (index - 1, before) == (snapshot.index, snapshot.checksum) else []


class Backlog:
    """Timestamps one group's entries, and copies the committed ones out of its log.  Event loop thread only.

    Args:
        raft: the group's Raft instance, with the log as it was loaded.
        runs: the result of `runs_below_snapshot`.
        wall_us: the current Unix time, µs.

    Attributes:
        runs: the runs of copied entries that are not known to be in the archive yet, oldest first.
        size: the total `size_of` of the runs.
        copied: the last index that was copied or skipped.
    """

    def __init__(self, raft: Raft, runs: list[Contents], wall_us: int) -> None:
        self.runs = deque(runs)
        self.size = sum(map(size_of, runs))
        self.copied: int = raft.log.base_index
        self._raft = raft
        # Each stamp is (first index, time, source), and applies until the next stamp.  The first one applies to the
        # entry after `copied`.
        self._stamps: list[Stamp] = [(0, wall_us, _LATE)]

    def stamp(self, first: int, wall_us: int) -> None:
        """Record the timestamp of the entries from index `first` on.  This runs for every write to the log."""
        raft = self._raft
        stamps = self._stamps
        while stamps and stamps[-1][0] >= first:  # Those entries are being overwritten by another leader's.
            stamps.pop()
        leads = raft.role == LEADER
        committed = raft.commit if leads else raft.leader_commit
        # Entries that are already committed may have been answered long ago.  Mark their time as only an upper bound.
        if committed >= first:
            stamps.append((first, wall_us, _LATE))
            first = committed + 1
        stamps.append((first, wall_us, _LEADER if leads else _FOLLOWER))

    def copy(self, last: int, max_bytes: int) -> None:
        """Copy the entries up to `last`, which must be committed and stamped, until `size` has reached `max_bytes`."""
        log = self._raft.log
        while self.copied < last and self.size < max_bytes:
            first = self.copied + 1
            end = min(log.fit(first, min(_RUN_BYTES, max_bytes - self.size)), last + 1)
            stamps = self._stamps[: bisect_right(self._stamps, end - 1, key=_INDEX)]
            stamps = stamps[bisect_right(stamps, first, key=_INDEX) - 1 :]
            _, wall_us, source = stamps[0]
            stamps[0] = (first, wall_us, source)
            run = Contents(first, end - 1, log.checksum_at(first - 1), log.slice(first, end), stamps)
            self.runs.append(run)
            self.size += size_of(run)
            self.skip_to(run.last)

    def skip_to(self, last: int) -> None:
        """Treat the entries up to index `last` as copied, and discard the timestamps that no later entry needs."""
        self.copied = last
        del self._stamps[: max(0, bisect_right(self._stamps, last + 1, key=_INDEX) - 1)]

    def release(self, last: int) -> None:
        """Discard the runs that end at or before index `last`."""
        while self.runs and self.runs[0].last <= last:
            self.size -= size_of(self.runs.popleft())

    def first_unarchived(self) -> int:
        """Return the index of the oldest entry that has yet to be written to the archive."""
        return self.runs[0].first if self.runs else self.copied + 1

    def first_waiting(self) -> Stamp | None:
        """Return the stamp of the oldest entry that has yet to be written to the archive; None if there is none."""
        if self.runs:
            return self.runs[0].stamps[0]
        if self.copied >= self._raft.log.last_index:
            return None
        _, wall_us, source = self._stamps[0]
        # This entry may not be committed, and a deposed leader cannot vouch for the entry that others have there.
        return self.copied + 1, wall_us, _FOLLOWER if source == _LEADER else source
