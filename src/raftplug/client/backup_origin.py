"""Finds out which of an archive's clusters a backup was taken from.

Not every group logs its cluster's id.  The others take it from the rest of their file, or else from the only cluster
that has archived their last entry.  That the next entry continues the backup proves nothing: so does the first entry
of every cluster that was restored from it.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from raftplug import core
from raftplug.client.backup import Backup
from raftplug.storage.archive.reader import ArchiveError, ArchiveReader


def clusters_of(backups: Sequence[Backup], archive: ArchiveReader) -> dict[Backup, bytes]:
    """Return the cluster id of each group of some files; empty where it is unknown."""
    logged = {each: core.Configuration.from_plain(each.reader().configuration).cluster_id for each in backups}
    clusters = {}
    for backup in backups:
        in_file = {cluster for each, cluster in logged.items() if cluster and each.path == backup.path}
        clusters[backup] = logged[backup] or _only(in_file) or _only(_with_last_entry(backup, archive))
    return clusters


def checksum_at(archive: ArchiveReader, cluster: bytes, group: str, index: int) -> int | None:
    """Return the checksum of a group's log at an entry, if the archive has that entry."""
    with suppress(ArchiveError):  # One node's archive may well have a gap there.
        for entry in archive.entries(cluster, group, after=index - 1):
            return entry.checksum
    return None


def _with_last_entry(backup: Backup, archive: ArchiveReader) -> set[bytes]:
    index, checksum = backup.snapshot.index, backup.snapshot.checksum
    return {each for each in archive.clusters() if checksum_at(archive, each, backup.group, index) == checksum}


def _only(clusters: set[bytes]) -> bytes:
    return min(clusters) if len(clusters) == 1 else b""
