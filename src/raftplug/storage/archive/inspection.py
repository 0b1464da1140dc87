"""Reads an archive for inspection by a person.  Unlike a replay, this continues after gaps and corrupt files."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice

from raftplug.errors import InvalidArgument
from raftplug.storage.archive.files import CLUSTER_NAME, ArchiveError, ArchiveFile, group_of, read_file
from raftplug.storage.archive.reader import ArchivedEntry, ArchiveReader


def holds_archive(path: str | os.PathLike[str]) -> bool:
    """Return whether a path is an archive, as opposed to a data directory.

    Raises:
        ArchiveError: a cluster folder in it is unreadable.
        InvalidArgument: the path is a single group's folder within an archive.
    """
    above, name = os.path.split(os.path.abspath(path))
    if group_of(name) and CLUSTER_NAME.fullmatch(os.path.basename(above)):
        raise InvalidArgument(f"{os.fspath(path)} is one group's folder: name the nodes' archive_dir, or {above}")
    return os.access(path, os.R_OK | os.X_OK) and bool(ArchiveReader([path]).clusters())


def readable_entries(
    reader: ArchiveReader, cluster: bytes, group: str, indexes: range, on_error: Callable[[ArchiveError], None]
) -> Iterator[ArchivedEntry]:
    """Yield the entries with these indexes.  Report each gap or unusable part, and continue with the next file."""
    starts = (file.first for file in reader.files(cluster, group))
    index = indexes.start
    while index < indexes.stop:
        try:
            for entry in reader.entries(cluster, group, after=index - 1):
                yield entry
                index += 1
                if index == indexes.stop:
                    break
            return
        except ArchiveError as error:
            on_error(error)
            index = next((start for start in starts if start > index), indexes.stop)


def older_up_to(reader: ArchiveReader, cluster: bytes, group: str, time_us: int) -> int:
    """Return an index up to which all entries are older than `time_us`, without decoding the entries.

    A binary search would read less, but the times are not sorted: clocks may step back, and a node that is catching up
    gives old entries late timestamps.
    """
    index = 0
    for file in reader.files(cluster, group):
        try:
            stamps = read_file(file).stamps
        except ArchiveError:
            continue  # This matters only if no later file is old enough, and then the reader hits the error itself.
        if any(stamp_us >= time_us for _, stamp_us, _ in stamps):
            _, first_us, _ = stamps[0]
            # A gap before this file can hide entries from `time_us` or later only if this file does not start earlier.
            return file.first - 1 if first_us < time_us else min(index, file.first - 1)
        index = max(index, file.last)
    return index


def reaches(reader: ArchiveReader, cluster: bytes, time_us: int) -> bool:
    """Return whether any of a cluster's groups has a last entry from `time_us` or later."""
    for group in reader.groups(cluster):
        last = max((file.last for file in reader.files(cluster, group)), default=0)
        with suppress(ArchiveError):
            if any(entry.time_us >= time_us for entry in reader.entries(cluster, group, after=last - 1)):
                return True
    return False


def begins_before(reader: ArchiveReader, cluster: bytes, time_us: int) -> bool:
    """Return whether any of a cluster's groups has a first entry from before `time_us`."""
    for group in reader.groups(cluster):
        with suppress(ArchiveError):
            if any(entry.time_us < time_us for entry in islice(reader.entries(cluster, group), 1)):
                return True
    return False


def about_unread(files: Sequence[ArchiveFile]) -> str:
    """Return the message for the user about files that `ArchiveReader.unread` lists as skipped."""
    which = f"{files[0].path} and {len(files) - 1:,} more are" if len(files) > 1 else f"{files[0].path} is"
    return f"{which} not read: unpack compressed files, and name a nested copy as an archive of its own"
