"""Records when a group was last backed up, and reports a backup that is too old.

The time is stored in the group's description.  So every replica knows the time, and it survives restarts and leader
changes.  If an archive is configured, the backup's last index is stored too.  All of this is disabled unless
`max_backup_age_ms` or `archive_dir` is set.
"""

from __future__ import annotations

from typing import Final

from raftplug.errors import InvalidArgument
from raftplug.problems import Problem
from raftplug.replica.environment import Context
from raftplug.wire.administration import FOREIGN_BACKUP, RecordBackup
from raftplug.wire.description import Description, description_of

_HOUR_MS: Final = 3_600_000
_STEP_MS: Final = 60_000  # Times are rounded, so that thousands of groups share a few distinct descriptions.


class Backups:
    """Reads and updates the time of one group's last backup.  Event loop thread only."""

    def __init__(self, context: Context) -> None:
        self._raft = context.raft
        self._limit_ms = context.settings.max_backup_age_ms
        settings = context.settings
        # The archive is a directory of copied log entries, for point-in-time recovery.  A retention setting also shows
        # that the cluster has one, since `archive_dir` may be set only on other nodes.
        self._has_archive = bool(settings.archive_dir or settings.archive_retention_ms)
        self._cluster_identity = context.node.cluster_identity
        self._clock = context.environment.clock
        self._wall_us = context.environment.wall_us
        self._started_us = self._clock() if self._limit_ms else 0

    def last_ms(self) -> int:
        """Return the Unix time of the last recorded backup in ms, or 0 if there is none."""
        return description_of(self._raft.configuration).backup_ms

    def last_index(self) -> int:
        """Return the index of the last entry in the last recorded backup, or 0 if it is unknown.

        The entry that records the backup need not be committed: the backup exists either way, and contains only
        committed entries.
        """
        return description_of(self._raft.configuration).backup_index

    def record(self, backup: RecordBackup) -> Description:
        """Return the group's metadata, updated with the time of a backup that has just finished, for the caller to log.

        If the log is archived for point-in-time recovery, the metadata also gets the backup's last index.

        Raises:
            InvalidArgument: this node is not configured to track backups, or the backup is from another cluster.
        """
        if not self._limit_ms and not self._has_archive:
            raise InvalidArgument("backups are not recorded without max_backup_age_ms: set it on every node")
        is_own = self._is_of_this_log(backup)
        if is_own is False:
            raise InvalidArgument(f"{FOREIGN_BACKUP}: the group's log does not have its entry {backup.last}")
        now_ms = self._wall_us() // 1000
        # Round the time down, so that many groups share the same metadata.  Keep the rounding error small relative to
        # `max_backup_age_ms`.
        step_ms = min(_STEP_MS, self._limit_ms // 100 + 1)
        index = backup.last if self._has_archive and is_own else 0
        description = description_of(self._raft.configuration)
        return description._replace(backup_ms=now_ms - now_ms % step_ms, backup_index=index)

    def _is_of_this_log(self, backup: RecordBackup) -> bool | None:
        """Return whether the backup was taken from this group's log, or None if that cannot be told.

        Archived log entries may be deleted up to the last index of the recorded backup.  An index from another
        cluster's backup must never cause that, since the archive does not continue where that backup ends.
        """
        log = self._raft.log
        if backup.last <= 0:
            return None
        if backup.last > log.last_index:
            return False
        if backup.checksum is not None and backup.last >= log.base_index:
            # Copies of a data directory share their cluster id, so compare the entry whenever the log still has it.
            if backup.checksum != log.checksum_at(backup.last):
                return False
        elif backup.checksum is not None and not backup.cluster:
            return None
        if backup.cluster and self._cluster_identity is not None:
            return backup.cluster == (self._cluster_identity.id or b"").hex()
        return True

    def problem(self) -> Problem | None:
        """Return the problem to report if the last backup is too old."""
        if not self._limit_ms:
            return None
        if not self._raft.configuration.voters:
            return None  # A joining replica has no configuration yet, and so does not know of any backup.
        last_ms = self.last_ms()
        if last_ms:  # Another node may have recorded it, so only the wall clock can tell its age.
            age_ms = self._wall_us() // 1000 - last_ms
            text = f"the last backup is {_duration(age_ms)} old"
        else:
            # There has been no backup yet.  Count from this replica's startup, on the monotonic clock, so that a new
            # cluster is not reported before it has had time for its first backup.
            age_ms = (self._clock() - self._started_us) // 1000
            text = f"no backup was made in {_duration(age_ms)}"
        if age_ms <= self._limit_ms:
            return None
        return Problem("backup_old", text)


def _duration(ms: int) -> str:
    return f"{ms // _HOUR_MS} h" if ms >= 2 * _HOUR_MS else f"{ms // 1000} s"
