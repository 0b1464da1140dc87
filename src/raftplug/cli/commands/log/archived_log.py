"""Selects the archived log entries that `raftplug log` shows: those of one cluster and group, within a period."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final

from raftplug.base.constants import SESSION_TRANSITION
from raftplug.cli import options, output
from raftplug.core import decode_transition
from raftplug.errors import InvalidArgument, MalformedMessage
from raftplug.offline.points import Point, microseconds, shown_time
from raftplug.storage.archive.files import ArchiveError, read_file
from raftplug.storage.archive.inspection import about_unread, older_up_to, readable_entries
from raftplug.storage.archive.reader import ArchivedEntry, ArchiveReader

_RECENT_REQUESTS: Final = 100_000  # A retry is recognized if the original is among this many recent requests.


class ArchivedLog:
    """One group's entries, read from one or more archives.  Gaps and corruption are reported on stderr when found.

    Attributes:
        first, last: the indexes of the oldest and the newest archived entry.
        is_complete: whether every selected entry so far could be read.
    """

    def __init__(self, directories: Sequence[Path], group: str) -> None:
        self._reader = ArchiveReader(directories, lambda error: output.note(f"warning: {error}"))
        if unread := self._reader.unread():
            output.note(f"warning: {about_unread(unread)}")
        self._cluster = _only_cluster(self._reader)
        groups = self._reader.groups(self._cluster)
        self.group = options.stored_group(group, groups)
        ranges = self._reader.ranges(self._cluster, self.group)
        if not ranges:
            raise InvalidArgument(f"the archive has no entries of group {self.group!r}: it has {', '.join(groups)}")
        self.first, _ = ranges[0]
        _, self.last = ranges[-1]
        self.is_complete = True
        self._requests: OrderedDict[tuple[int, int], int] = OrderedDict()

    def entries(self, first: int, since: datetime | None, before: Point | None) -> Iterator[ArchivedEntry]:
        """Yield the selected entries.  `before` cuts them off at the same entry as `raftplug restore --before`."""
        since_us = None if since is None else microseconds(since)
        before_us = microseconds(before) if isinstance(before, datetime) else None
        begins_earlier = first < self.first and (first > 1 or since is not None)
        if since_us is not None:
            first = max(first, older_up_to(self._reader, self._cluster, self.group, since_us) + 1)
        end = min(before, self.last + 1) if isinstance(before, int) else self.last + 1
        indexes = range(max(first, self.first), end)
        for entry in readable_entries(self._reader, self._cluster, self.group, indexes, self._report):
            if begins_earlier and entry.index == self.first and (since_us is None or since_us < entry.time_us):
                output.note(
                    f"warning: the archive of group {self.group} begins only with entry {entry.index} at "
                    f"{shown_time(entry.time_us)}: earlier ones were pruned, or not archived here"
                )
            if before_us is not None and entry.time_us >= before_us:
                if entry.is_late:
                    output.note(f"warning: entry {entry.index} has no exact time, and may also precede --before")
                return
            if since_us is None or entry.time_us >= since_us:
                yield entry

    def note_on(self, entry: ArchivedEntry) -> str:
        """Return a remark for an entry that has an inexact time or is a retry, or else an empty string.

        Call this in log order, since retries are recognized from the entries seen before.
        """
        notes = ["at this time or earlier"] if entry.is_late else []
        if entry.kind == SESSION_TRANSITION:
            with suppress(MalformedMessage):
                _, session, sequence, _, _ = decode_transition(entry.payload)
                original = self._requests.setdefault((session, sequence), entry.index)
                if original != entry.index:
                    notes.append(f"a retry of entry {original}, executed at most once")
            if len(self._requests) > _RECENT_REQUESTS:
                self._requests.popitem(last=False)
        return "; ".join(notes)

    def _report(self, error: ArchiveError) -> None:
        self.is_complete = False
        output.error(str(error))


def _only_cluster(reader: ArchiveReader) -> bytes:
    """Return the id of the archive's only cluster, or raise InvalidArgument if it has several.

    The user must choose among several clusters, because the newest one may come from a restore drill.
    """
    cluster, *others = clusters = reader.clusters()
    if others:
        folders = ", ".join(f"{each.hex()} ({_period(reader, each)})" for each in clusters)
        raise InvalidArgument(f"the archive has {len(clusters)} clusters, so name one of its folders: {folders}")
    return cluster


def _period(reader: ArchiveReader, cluster: bytes) -> str:
    """Describe the time span that a cluster's archived entries cover."""
    times: list[int] = []
    for group in reader.groups(cluster):
        files = reader.files(cluster, group)
        for file in files[:1] + files[-1:]:
            with suppress(ArchiveError):
                stamped = [time_us for _, time_us, _ in read_file(file).stamps]
                times += min(stamped), max(stamped)
    return f"{shown_time(min(times))} to {shown_time(max(times))}" if times else "no readable entries"
