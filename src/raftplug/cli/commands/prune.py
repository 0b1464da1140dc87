"""`raftplug prune`: deletes archive files that no retained backup needs.  Works offline; nodes may be running."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple

import click

from raftplug.base.ids import Id
from raftplug.cli import options, output
from raftplug.errors import InvalidArgument
from raftplug.offline.backup_origin import checksum_at, clusters_of
from raftplug.storage.archive.reader import ArchiveReader
from raftplug.storage.backup_format import seekable, verified
from raftplug.storage.filesystem import os_errors
from raftplug.storage.interface import StoredSnapshot


class _Kept(NamedTuple):
    """One group in a backup that is kept.  `cluster` is empty if the backup's cluster is unknown."""

    file: str
    cluster: bytes
    group: str
    snapshot: StoredSnapshot


@click.command("prune")
@click.argument(
    "files", type=click.Path(exists=True, dir_okay=False, allow_dash=True), nargs=-1, required=True, metavar="BACKUP..."
)
@click.option(
    "--archive",
    "directories",
    type=options.NamedPath(exists=True, file_okay=False),
    multiple=True,
    metavar="DIR",
    help="Archive to prune; repeatable. Default: the archive_dir setting.",
)
@options.configured(
    "id", "--id", type=options.NODE_ID, metavar="ID", help="ID of the node, needed if archive_dir contains ${id}."
)
@options.as_json
def command(files: tuple[str, ...], directories: tuple[str, ...], id: Id | None, as_json: bool) -> None:
    """Delete the archived entries that no kept backup needs.

    List every backup that you intend to keep; - is standard input. For each group in these backups, the command deletes
    the archive files that end before the group's oldest backup. Other groups and other clusters are left alone. If any
    backup is corrupt, nothing is deleted.

    \b
    Example:
      raftplug prune monday.backup tuesday.backup --archive /var/lib/raftplug/archive
    """
    config = options.configuration()
    config.id = id
    if not directories and os.path.isdir(configured := config.archive_dir()):
        directories = (configured,)
    rows = []
    if directories:
        reader = ArchiveReader(directories)
        kept = [group for file in files for group in _groups_in(file, reader)]
        plan = list(_plan(reader, kept))  # Finish all checks before deleting anything.
        rows = [_prune(reader, cluster, group, index) for cluster, group, index in plan]
    else:
        output.note("no archive to prune: archive_dir is not set, or does not exist on this host")
    if as_json:
        output.emit_json({"groups": rows})
    else:
        for row in rows:
            files_text = "1 file" if row["files"] == 1 else f"{row['files']:,} files"
            line = "group {group}: deleted {files_text} with {bytes:,} bytes before entry {before}"
            output.say(line.format(files_text=files_text, **row))


def _groups_in(file: str, reader: ArchiveReader) -> Iterator[_Kept]:
    source, name = (sys.stdin.buffer, "<stdin>") if file == "-" else (file, file)
    with ExitStack() as stack, output.progress(f"verify {name}") as progress:
        # Spool a pipe to the temporary directory, not to the archive's disk, which may be full.
        stream = seekable(source, name, None, stack)
        clusters = clusters_of(verified(stream, name, progress), reader)
    for backup, cluster in clusters.items():
        yield _Kept(name, cluster, backup.group, backup.snapshot)


def _plan(reader: ArchiveReader, kept: Sequence[_Kept]) -> Iterator[tuple[bytes, str, int]]:
    """Yield each cluster and group that has a backup, with the log index of its oldest backup."""
    for cluster in reader.clusters():
        without_backup = []
        for group in reader.groups(cluster):
            # A backup from an unknown cluster may belong to this one, so it protects files but permits no deletion.
            candidates = [each for each in kept if each.group == group and each.cluster in (cluster, b"")]
            own = [each for each in candidates if each.cluster]
            for backup in own:
                _check_history(reader, backup)
            if own:
                _warn_of_gaps(own, min((file.first for file in reader.files(cluster, group)), default=0))
                yield cluster, group, min(each.snapshot.index for each in candidates)
            else:
                without_backup.append(group)
        if without_backup:
            output.note(f"left as it is, for lack of a backup: {', '.join(without_backup)} of cluster {cluster.hex()}")


def _check_history(reader: ArchiveReader, backup: _Kept) -> None:
    """Reject a backup whose last entry differs from the archived entry at the same index.

    Matching cluster ids are not enough, since copies of a data directory share their cluster id.
    """
    if checksum_at(reader, backup.cluster, backup.group, backup.snapshot.index) not in (None, backup.snapshot.checksum):
        raise InvalidArgument(
            f"{backup.file} is of another history than the archive: they differ in entry {backup.snapshot.index} of "
            f"group {backup.group!r}; nothing was deleted"
        )


def _warn_of_gaps(backups: Sequence[_Kept], first: int) -> None:
    """Warn about each backup that leaves a gap before `first`, the first entry in the archive."""
    for backup in backups:
        if first > backup.snapshot.index + 1:
            output.note(
                f"warning: this archive cannot bring {backup.file} up to date: in group {backup.group}, the backup "
                f"ends with entry {backup.snapshot.index}, and the archive begins with {first}"
            )


def _prune(reader: ArchiveReader, cluster: bytes, group: str, before: int) -> dict[str, Any]:
    """Delete a group's archive files that end before index `before`, and return the group's row for the report."""
    # Keep the backup's own last entry: for an idle group, it proves that the archive reaches as far as the backup.
    obsolete = [file for file in reader.files(cluster, group) if file.last < before]
    count = total_bytes = 0
    for file in sorted(obsolete, key=lambda file: file.last):  # Oldest first, so that an interruption leaves no gap.
        with os_errors(file.path, "deleted"), suppress(FileNotFoundError):  # Another host may prune, too.
            size = os.lstat(file.path).st_size
            os.unlink(file.path)
            count += 1
            total_bytes += size
    return {"cluster": cluster.hex(), "group": group, "before": before, "files": count, "bytes": total_bytes}
