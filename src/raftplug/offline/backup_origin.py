"""Determines which of the clusters in a log archive a backup was taken from.

Not every group logs its cluster id.  A group without one takes the id from the other groups in its backup file, or
otherwise from the only cluster that has archived the backup's last entry.  It would not be enough to check that the
next archived entry continues the backup, because so does the first entry of every cluster restored from that backup.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from raftplug import core
from raftplug.storage.archive.reader import ArchiveError, ArchiveReader
from raftplug.storage.backup_format import Backup


def clusters_of(backups: Sequence[Backup], archive: ArchiveReader) -> dict[Backup, bytes]:
    """Return the id of the cluster that each group's backup was taken from; empty if it cannot be determined.

    The id normally comes from the backup's configuration, but not every group stores it there.  The first fallback is
    the id of the other groups in the same file.  The second is the cluster that has the backup's last log entry in
    `archive`.  A fallback is used only if it gives exactly one id.
    """
    logged = {each: core.Configuration.from_plain(each.reader().configuration).cluster_id for each in backups}
    clusters = {}
    for backup in backups:
        in_file = {cluster for each, cluster in logged.items() if cluster and each.path == backup.path}
        clusters[backup] = logged[backup] or _only(in_file) or _only(_with_last_entry(backup, archive))
    return clusters


def checksum_at(archive: ArchiveReader, cluster: bytes, group: str, index: int) -> int | None:
    """Return the checksum of a group's log at `index`, or None if the archive lacks that entry."""
    with suppress(ArchiveError):  # The archive may come from a single node, and have a gap at `index`.
        for entry in archive.entries(cluster, group, after=index - 1):
            return entry.checksum
    return None


def _with_last_entry(backup: Backup, archive: ArchiveReader) -> set[bytes]:
    """Return the ids of the clusters that have archived the backup's last entry, with the same checksum."""
    index, checksum = backup.snapshot.index, backup.snapshot.checksum
    return {each for each in archive.clusters() if checksum_at(archive, each, backup.group, index) == checksum}


def _only(clusters: set[bytes]) -> bytes:
    return min(clusters) if len(clusters) == 1 else b""
