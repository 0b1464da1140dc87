"""Deletes the archive's files that are older than `archive_retention_ms`.

However old a file is, it is deleted only if it ends before the last recorded backup.  That bound is an index from the
group's log, so a wrong clock cannot move it.  A node that knows of no backup deletes nothing, since it may just be
lagging.

A node deletes the files that any node has written, since a replaced node leaves its files behind.  It never touches
another cluster's folder, since that cluster may be running.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from heapq import heappop, heappush
from typing import Final

from raftplug.base.constants import NEVER
from raftplug.errors import StorageError
from raftplug.runtime.threads import Clock, Worker
from raftplug.storage import filesystem, owner
from raftplug.storage.archive.files import ArchiveError, ArchiveFile, Source, files_in, folder_name, read_file

_logger = logging.getLogger("raftplug")
_SWEEPS_PER_RETENTION: Final = 16
_MIN_PAUSE_US: Final = 1_000_000
_MAX_PAUSE_US: Final = 3_600_000_000


class Retention:
    """Periodically deletes old archive files.  It has a dedicated thread, so a long sweep does not delay new files.

    Args:
        directory: the archive directory.
        retention_ms: the `archive_retention_ms` setting.
        clock: starts that thread, and supplies the time.

    Attributes:
        due_at: when to call `sweep` next, in monotonic µs; NEVER during a sweep.
        errors: why the last sweep failed, by group.
    """

    def __init__(self, directory: str, retention_ms: int, clock: Clock) -> None:
        self.due_at = 0
        self.errors: dict[str, str] = {}
        self._directory = directory
        self._retention_us = 1000 * retention_ms
        self._wall_us = clock.wall_us
        self._worker = Worker("raftplug-retention", may_wait=False, clock=clock)
        self._is_closed = False

    def is_due(self, now: int) -> bool:
        """Return whether it is time to delete old files with `sweep`.  Call it once per heartbeat."""
        self._worker.tend()
        return now >= self.due_at

    def sweep(self, cluster: bytes, backups: Mapping[str, int], now: int) -> None:
        """Start deleting a cluster's old files in the background.

        `backups` maps each group to the log index at which its last recorded backup ends.  Only files that end before
        that index may be deleted.
        """
        pause_us = max(_MIN_PAUSE_US, min(_MAX_PAUSE_US, self._retention_us // _SWEEPS_PER_RETENTION))
        self.due_at = NEVER
        self._worker.submit(partial(self._sweep, cluster, backups, now + pause_us))

    def close(self) -> None:
        """Stop any running sweep after its current file."""
        self._is_closed = True
        self._worker.stop(1)

    def _sweep(self, cluster: bytes, backups: Mapping[str, int], next_at: int) -> None:
        errors = {}
        for group, index in backups.items():
            try:
                with filesystem.os_errors(self._directory, "pruned"):
                    if last := self._delete_old(self._files_before(cluster, group, index)):
                        _logger.info("group %s: archive_retention_ms has deleted the files up to entry %d", group, last)
            except (StorageError, ArchiveError) as error:
                errors[group] = str(error)
                if group not in self.errors:
                    _logger.error("group %s: old files of the archive are not deleted: %s", group, error)
        self.errors = errors
        self.due_at = next_at

    def _files_before(self, cluster: bytes, group: str, index: int) -> Iterator[ArchiveFile]:
        """Yield a group's files that end before `index`, the last entry of its latest backup.

        They are ordered by their last entry, so that deleting them in order leaves no gap.
        """
        folder = os.path.join(self._directory, cluster.hex())
        owner.refuse_planted(os.path.join(folder, folder_name(group)))
        heap: list[tuple[int, int, str]] = []  # Sorting a million files in one call would block the other threads.
        for file in files_in(folder, cluster, group):
            # Keep the file with the backup's last entry.  For an idle group, it is what shows that the archive reaches
            # up to the backup.
            if file.last < index:
                heappush(heap, (file.last, file.first, file.path))
        while heap and not self._is_closed:
            last, first, path = heappop(heap)
            yield ArchiveFile(path, cluster, group, first, last)

    def _delete_old(self, files: Iterator[ArchiveFile]) -> int:
        """Delete `files` in order, until one is within the retention period.

        A file of unknown age is deleted once a later file turns out to be old enough.

        Returns: the index of the last deleted entry, or 0.
        """
        last = 0
        passed = []
        for file in files:
            passed.append(file.path)
            try:
                _, time_us, source = read_file(file).stamps[-1]
            except ArchiveError:
                continue
            age_us = self._wall_us() - time_us
            if age_us > self._retention_us:
                for path in passed:
                    with suppress(FileNotFoundError):  # Another node has deleted it first.
                        os.unlink(path)
                passed.clear()
                last = file.last
            # Stop only if the file is known to be recent.  A timestamp in the future does not show its age.  Nor does a
            # LATE timestamp, which was taken some time after the entry was created.
            elif age_us >= 0 and source != Source.LATE:
                break
        return last
