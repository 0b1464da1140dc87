"""Incremental checks of stored data, for `raftplug verify` and for a running node's scrubber.

A *scrub* reads data that nothing else currently needs, so that bit rot is detected while it can still be repaired.

Each check is an iterator.  Every step is short and yields the number of bytes it read, so the caller sets the pace.

The journal keeps being written during a check.  But a durable record never changes, so a check requires only the
records that were durable when it began, and ignores whatever follows them.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import Final

from raftplug.errors import Corrupt
from raftplug.machine.failures import is_denial
from raftplug.storage import snapshot_format
from raftplug.storage.directory import SCRUBBED_NAME
from raftplug.storage.disk import DirectoryStorage
from raftplug.storage.filesystem import create, read_hint
from raftplug.storage.interface import Storage, StoredSnapshot
from raftplug.storage.journal.opening import FILE_NAME, FORMAT, name_of
from raftplug.storage.journal.segment import Header, decode_header, records
from raftplug.storage.owner import opened
from raftplug.system import read_uncached

_TIME_DIGITS: Final = 15  # The width is fixed, so that rewriting the time needs no free space.


def check_snapshot(storage: Storage, group: str, snapshot: StoredSnapshot) -> Iterator[int]:
    """Check a stored snapshot's pieces against its digest.  Yields the approximate bytes read in each step.

    Raises:
        Corrupt, MalformedMessage, StorageFailed: the snapshot is corrupt or unreadable, or was replaced meanwhile.
    """
    pieces = map(partial(storage.piece, group, snapshot.slot), range(snapshot.count))
    for _ in snapshot_format.verify(snapshot, pieces):
        yield snapshot.size // snapshot.count


def check_journal(storage: DirectoryStorage, report: Callable[[str, str], None]) -> Iterator[int]:
    """Check an open journal's files by reading them from disk.  Calls `report(name, message)` for each corrupt file.

    Raises:
        OSError: the process lacks descriptors, memory or a permission.
    """
    try:
        yield from _check_format(os.path.join(storage.path, FILE_NAME))
    except Corrupt as error:
        report(FILE_NAME, str(error))
    for header, sequences in storage.durable_records().items():
        name = name_of(header.number, header.side)
        try:
            yield from _check_segment(os.path.join(storage.path, name), header, sequences)
        except Corrupt as error:
            if header in storage.durable_records():  # Otherwise compaction has removed the file meanwhile.
                report(name, str(error))


def _check_format(path: str) -> Iterator[int]:
    """Check the file that states the directory's format."""
    data = yield from _read(path, len(FORMAT))
    if data != FORMAT:
        raise Corrupt(f"{path} is damaged: it does not record {FORMAT.decode().strip()!r}")


def _check_segment(path: str, header: Header, sequences: range) -> Iterator[int]:
    """Check that a journal file has this header, and a valid record for each of the sequence numbers."""
    data = yield from _read(path, header.size)
    if decode_header(data, len(data)) != header:
        raise Corrupt(f"{path} is damaged or cut off")
    found = (record.sequence for record in records(data, header.seed))
    for sequence in sequences:
        if sequence not in found:  # This consumes `found` up to that record.
            raise Corrupt(f"{path} is damaged: record {sequence} cannot be read")
        yield 0


def _read(path: str, size: int) -> Generator[int, None, bytes]:
    """Read a file that should have `size` bytes, bypassing the page cache, which could hide corruption on disk."""
    parts = []
    left = size
    try:
        for part in read_uncached(path):
            left -= len(part)
            if left < 0:
                raise Corrupt(f"{path} is damaged: it has more than {size:,} bytes")
            parts.append(part)
            yield len(part)
    except OSError as error:
        if is_denial(error):
            raise
        raise Corrupt(f"{path} could not be read ({error.strerror or error})") from None
    return b"".join(parts)


def read_scrub_time(data_dir: str) -> int | None:
    """Return the Unix time in ms at which the directory's last scrub ended, or None if that is unknown."""
    digits = read_hint(os.path.join(data_dir, SCRUBBED_NAME), _TIME_DIGITS)
    return int(digits) if len(digits) == _TIME_DIGITS and digits.isdigit() else None


def write_scrub_time(data_dir: str, wall_ms: int) -> None:
    """Store the time at which a scrub ended.  Disk errors are ignored: the next process then merely scrubs earlier."""
    with contextlib.suppress(OSError), opened(data_dir) as directory:
        with contextlib.suppress(FileExistsError):
            os.close(create(SCRUBBED_NAME, directory))
        with opened(SCRUBBED_NAME, os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK, directory) as file:
            os.write(file, b"%0*d\n" % (_TIME_DIGITS, wall_ms))
