"""Stores the queue's jobs compactly, and indexes them by tube, state and time.

A stored job is an immutable tuple of bytes and strings: it is small, the garbage collector ignores it, and a snapshot
can share it.  To change a job, `get` a working copy, `unlink` it from the indexes, set its fields, and `link` it again.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields
from itertools import chain
from operator import attrgetter
from struct import Struct
from typing import Any, Final
from zlib import crc32

from sortedcontainers import SortedList

from raftplug_queue.machine.requests import BURIED, READY, RESERVED

ID_BITS: Final = 53
"""An index entry is a single int, with the job's id in this many low bits and the sort key above them."""
ID_MASK: Final = (1 << ID_BITS) - 1

# The bits of `Record.flags`.
UNSTARTED: Final = 1
"""The job is reserved, but the reservation counts as an attempt only once the worker sends `start`."""
ONCE: Final = 2
"""The job has started, and must not be delivered again."""
HELD_BACK: Final = 4
"""The running task has buried its own job, and the worker's acknowledgement must not delete it."""
IN_PARTS: Final = 8
"""The job's key names an entry of `Values` that has the rest of the body."""

_JOB_BYTES: Final = 400  # The overhead that the quota charges for a job, in addition to its body.
_KEY_BYTES: Final = 150
_PAGE: Final = 256  # Jobs per dict.  Resizing a single dict of millions would stall the node.
_Stored = tuple[bytes, str, bytes, str | None]  # The packed numbers (the row), the tube, the body and the key.


@dataclass(slots=True)
class Record:
    """A mutable working copy of a job.  Changes take effect only when it is passed to `Store.link`."""

    tube: str
    body: bytes
    key: str | None
    id: int
    created: int  # The wall-clock time at which the job was put.
    delay: int
    ttr: int  # Time to run: how long a reservation lasts.
    priority: int  # Lower is more urgent.
    attempts: int  # The limit on `tries`; 0 means no limit.
    checksum: int  # The CRC of the tube name, body and key.
    state: int = READY
    until: int = 0  # The logged time at which the state ends, or 0.  For a buried job, its number in burial order.
    lease: int = 0
    ticket: int = 0
    tries: int = 0  # Attempts since the job was put, or last left the buried state.
    reserves: int = 0
    timeouts: int = 0
    releases: int = 0
    buries: int = 0
    kicks: int = 0
    flags: int = 0


# Packs the fields of `Record` from `id` on, in order, into a *row*.  Rows are stored without trailing zero bytes, which
# halves the row of a new job.
_ROW: Final = Struct("<4Q3IB3Q6IB")
_numbers: Final = attrgetter(*(field.name for field in fields(Record)[3:]))  # All but tube, body and key.


def cost(body: bytes, key: str | None) -> int:
    """Return how many bytes a job is charged against the quota."""
    return _JOB_BYTES + len(body) + (0 if key is None else _KEY_BYTES + len(key.encode()))


class Tube:
    """The indexes and counters of one tube.

    Attributes:
        ready, delayed, buried: the index entries of the tube's jobs in each state.  They are sorted by priority, by the
            end of the delay, and by the order of burial, respectively.
        indexes: those three lists, indexed by state number.
        ready_ids: the sorted ids of the ready jobs, for finding the oldest.
        keys: the id of the job that has each deduplication key.
        size, jobs: the bytes of quota that the tube's jobs use, and the number of jobs.
        total, deletes, pauses: how many puts, deletions and pauses the tube has seen.
        pause, paused_until: the duration and the end of the current pause, or 0.
        is_kept: whether the tube exists until its pause ends, even if it is empty.
    """

    SAVED: Final = ("total", "deletes", "pauses", "pause", "paused_until", "is_kept")

    def __init__(self, name: str) -> None:
        self.name = name
        self.ready = SortedList()
        self.delayed = SortedList()
        self.buried = SortedList()
        self.indexes = (self.ready, self.delayed, self.buried)
        self.ready_ids = SortedList()
        self.keys: dict[str, int] = {}
        self.size = 0
        self.jobs = 0
        self.total = 0
        self.deletes = 0
        self.pauses = 0
        self.pause = 0
        self.paused_until = 0
        self.is_kept = False


class Store:
    """All jobs and tubes.  Callers change a job through a mutable working copy, which `link` writes back.

    Attributes:
        timers: the index entries of delayed jobs, timed reservations and ready jobs that expire, sorted by time.
        size: how many bytes the jobs are charged against the quota.
        checksum: the sum of the CRCs of the jobs' packed fields.  It is updated incrementally, so that the state digest
            need not read every job.
    """

    def __init__(self) -> None:
        self.tubes = {"default": Tube("default")}
        self.timers = SortedList()
        self.size = 0
        self.checksum = 0
        self._pages: dict[int, dict[int, _Stored]] = {}

    def tube(self, name: str) -> Tube:
        """Find or create a tube."""
        return self.tubes.get(name) or self.tubes.setdefault(name, Tube(name))

    def get(self, id: int) -> Record | None:
        """Return a working copy of a job, or None if there is no such job."""
        return self.at(id) if id % _PAGE in self._pages.get(id // _PAGE, ()) else None

    def at(self, entry: int) -> Record:
        """Return a working copy of a job, which must exist.

        `entry` is the job's id, or an index entry, which is an int with the id in its low bits.
        """
        id = entry & ID_MASK
        row, tube, body, key = self._pages[id // _PAGE][id % _PAGE]
        return Record(tube, body, key, *_ROW.unpack(row.ljust(_ROW.size, b"\0")))

    def add(self, job: Record) -> None:
        """Count a new job in its tube and in the quota, and register its key.  Then call `link` to store the job."""
        tube = self.tube(job.tube)
        tube.jobs += 1
        size = cost(job.body, job.key)
        self.size += size
        tube.size += size
        self._pages.setdefault(job.id // _PAGE, {})
        if job.key is not None:
            tube.keys[job.key] = job.id

    def remove(self, job: Record) -> None:
        """Delete a job, and subtract it from the counters.  First call `unlink` to take it out of the indexes."""
        tube = self.tubes[job.tube]
        page = self._pages[job.id // _PAGE]
        tube.jobs -= 1
        size = cost(job.body, job.key)
        self.size -= size
        tube.size -= size
        if job.key is not None:
            del tube.keys[job.key]
        del page[job.id % _PAGE]
        if not page:
            del self._pages[job.id // _PAGE]
        # Rebuild the dict: it never shrinks by itself, so a few old jobs would keep a full-size table alive.
        elif len(page) in (4, 32):
            self._pages[job.id // _PAGE] = dict(page.items())

    def link(self, job: Record) -> None:
        """Store a job, and enter it in the indexes of its state."""
        row = _ROW.pack(*_numbers(job)).rstrip(b"\0")
        tube = self.tubes[job.tube]
        self._pages[job.id // _PAGE][job.id % _PAGE] = row, tube.name, job.body, job.key
        self.checksum += crc32(row)
        self._index(job, tube, SortedList.add)

    def unlink(self, job: Record) -> None:
        """Take a job out of the indexes of its state."""
        row, _, _, _ = self._pages[job.id // _PAGE][job.id % _PAGE]
        self.checksum -= crc32(row)
        self._index(job, self.tubes[job.tube], SortedList.remove)

    def _index(self, job: Record, tube: Tube, change: Any) -> None:
        """Apply `change` (`SortedList.add` or `remove`) to each index that holds jobs in this job's state."""
        if job.state == READY:
            change(tube.ready, job.priority << ID_BITS | job.id)
            change(tube.ready_ids, job.id)
        entry = job.until << ID_BITS | job.id
        if job.state != READY and job.state != RESERVED:
            change(tube.indexes[job.state], entry)
        if job.state != BURIED and job.until:
            change(self.timers, entry)

    def capture(self) -> Iterator[_Stored]:
        """Return the current jobs in id order, for a snapshot.  Later changes do not affect the result."""
        return chain.from_iterable([tuple(page.values()) for page in self._pages.values()])

    def load(self, row: bytes, tube: str, body: bytes, key: str | None) -> Record:
        """Add a job from a snapshot, and return a working copy of it."""
        job = Record(tube, body, key, *_ROW.unpack(row.ljust(_ROW.size, b"\0")))
        self.add(job)
        self.link(job)
        return job
