"""Checks of stored data in small steps, for `raftplug verify` and for a running node's scrubber.

A *scrub* reads data that nothing else needs at present, so that decay of the disk is found while it can be repaired.

A check is an iterator.  Each step is short and yields the bytes that it has read, so the caller sets the pace.

The journal is written while it is checked.  But a durable record never changes, so a check asks only for the records
that were durable when it began, and ignores whatever follows them.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import Final

from raftplug._machine.failures import is_denial
from raftplug.errors import Corrupt
from raftplug.storage import snapshot_format
from raftplug.storage.directory import SCRUBBED_NAME
from raftplug.storage.disk import DirectoryStorage
from raftplug.storage.filesystem import create, read_hint
from raftplug.storage.interface import Storage, StoredSnapshot
from raftplug.storage.opening import FILE_NAME, FORMAT, name_of
from raftplug.storage.owner import opened
from raftplug.storage.segment import Header, decode_header, records
from raftplug.system import read_uncached

_TIME_DIGITS: Final = 15  # Always, so that rewriting the time needs no free space.


def check_snapshot(storage: Storage, group: str, snapshot: StoredSnapshot) -> Iterator[int]:
    """Compare the pieces of a stored snapshot with its digest.

    Raises:
        Corrupt, MalformedMessage, StorageFailed: it is damaged or unreadable, or has been replaced meanwhile.
    """
    pieces = map(partial(storage.piece, group, snapshot.slot), range(snapshot.count))
    for _ in snapshot_format.verify(snapshot, pieces):
        yield snapshot.size // snapshot.count


def check_journal(storage: DirectoryStorage, report: Callable[[str, str], None]) -> Iterator[int]:
    """Read the files of an open journal from the disk.  `report` gets the name of each damaged one, and a message.

    Raises:
        OSError: the process lacks descriptors, memory or a permission.
    """
    try:
        yield from _check_format(os.path.join(storage.path, FILE_NAME))
    except Corrupt as error:
        report(FILE_NAME, str(error))
    for header, sequences in storage.durable_records().items():
        name = name_of(header.number, header.lane)
        try:
            yield from _check_segment(os.path.join(storage.path, name), header, sequences)
        except Corrupt as error:
            if header in storage.durable_records():  # Otherwise compaction has removed the file meanwhile.
                report(name, str(error))


def _check_format(path: str) -> Iterator[int]:
    """Check the file that names the directory's format."""
    data = yield from _read(path, len(FORMAT))
    if data != FORMAT:
        raise Corrupt(f"{path} is damaged: it does not record {FORMAT.decode().strip()!r}")


def _check_segment(path: str, header: Header, sequences: range) -> Iterator[int]:
    """Check that a file of the journal has this header, and a valid record for each of the sequence numbers."""
    data = yield from _read(path, header.size)
    if decode_header(data, len(data)) != header:
        raise Corrupt(f"{path} is damaged or cut off")
    found = (record.sequence for record in records(data, header.seed))
    for sequence in sequences:
        if sequence not in found:  # This consumes `found` up to that record.
            raise Corrupt(f"{path} is damaged: record {sequence} cannot be read")
        yield 0


def _read(path: str, size: int) -> Generator[int, None, bytes]:
    """Return the content of a file that should have `size` bytes.  The kernel's cache could hide the disk's damage."""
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
    """Return the Unix time at which the last scrub of a directory ended, ms; None if that is unknown."""
    digits = read_hint(os.path.join(data_dir, SCRUBBED_NAME), _TIME_DIGITS)
    return int(digits) if len(digits) == _TIME_DIGITS and digits.isdigit() else None


def write_scrub_time(data_dir: str, wall_ms: int) -> None:
    """Keep that time, if the disk allows it.  Without it, the next process only scrubs earlier."""
    with contextlib.suppress(OSError), opened(data_dir) as directory:
        with contextlib.suppress(FileExistsError):
            os.close(create(SCRUBBED_NAME, directory))
        with opened(SCRUBBED_NAME, os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK, directory) as file:
            os.write(file, b"%0*d\n" % (_TIME_DIGITS, wall_ms))
