"""`raftplug verify`: checks a backup, an archive, or a stopped node's data directory.  Offline and read-only."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, cast

import click

from raftplug.cli import options, output
from raftplug.errors import Corrupt, MalformedMessage, StateDamaged, StorageError
from raftplug.inspection.foreign import described
from raftplug.offline.points import shown_time

if TYPE_CHECKING:
    from raftplug.storage.archive.reader import ArchiveReader
    from raftplug.storage.backup_format import Backup
    from raftplug.storage.interface import Storage

_ENTRIES_PER_UPDATE: Final = 10_000  # Entries between updates of the progress bar.


@click.command("verify")
@click.argument(
    "paths", type=options.NamedPath(exists=True, allow_dash=True), nargs=-1, required=True, metavar="PATH..."
)
@options.as_json
def command(paths: tuple[str, ...], as_json: bool) -> None:
    """Check a backup, an archive or a stopped node for corruption.

    PATH is a backup file, - for a backup on standard input, or a data directory. In a backup, every byte is checked. In
    a data directory, the command checks what a node reads at startup (the journal, and each group's log and snapshot),
    as well as all keyed objects. Nothing is modified.

    If PATH is an archive (the archive_dir setting), the command checks every file, and that no group has a gap in its
    entries. The nodes may keep running. Give the archives of several nodes to check them as one.

    \b
    Exit codes: 0 intact; 1 corrupt, unreadable or not fully checked; 2 usage error.
    For a backup, "corrupt" in the output of --json is true only if the check has found damage.

    \b
    Examples:
      raftplug verify n1
      gunzip < all.backup.gz | raftplug verify -
    """
    report = _report_on(paths)
    groups, problems = report["groups"], report["problems"]
    if as_json:
        output.emit_json({"ok": not problems, **report})
    else:
        for problem in problems:
            output.error(problem)
        if groups:
            output.table(tuple(groups[0]), [list(each.values()) for each in groups])
    if problems:
        raise click.exceptions.Exit(1)


def _report_on(paths: tuple[str, ...]) -> dict[str, Any]:
    from raftplug.storage.archive.inspection import holds_archive

    directories = [path for path in paths if path != "-" and os.path.isdir(path)]
    others = [path for path in paths if path not in directories or not holds_archive(path)]
    if not others:
        return _of_archives(paths)
    if len(paths) > 1:
        raise click.UsageError(
            f"only archives can be checked together, and {others[0]} has no archived entries: verify data directories "
            "and backups one at a time"
        )
    return _of_directory(Path(paths[0])) if directories else _of_backup(paths[0])


def _of_archives(directories: tuple[str, ...]) -> dict[str, Any]:
    from raftplug.storage.archive.inspection import about_unread
    from raftplug.storage.archive.reader import ArchiveReader

    problems: dict[str, str] = {}
    losses: list[Exception] = []

    def report(error: Exception) -> None:
        # A corrupt file is reported a second time, with a longer message, if it was the only copy.  Keep only that one.
        finding, _, _ = str(error).partition("; no other file")
        problems[finding] = str(error)

    def report_loss(error: Exception) -> None:
        losses.append(error)
        report(error)

    reader = ArchiveReader(directories, on_damage=report)
    groups = [
        _of_archived_group(reader, cluster, group, report_loss)
        for cluster in reader.clusters()
        for group in reader.groups(cluster)
    ]
    if not losses:
        problems = {each: f"{each}; other files have all its entries, so no restore needs it" for each in problems}
    for cluster in reader.clusters():
        reader.ends(cluster, report)
    if unread := reader.unread():
        problems["unread"] = about_unread(unread)
    return {"archives": list(directories), "groups": groups, "problems": list(problems.values())}


def _of_archived_group(
    reader: ArchiveReader, cluster: bytes, group: str, report: Callable[[Exception], None]
) -> dict[str, Any]:
    """Check all files of a group, and return its row of the report."""
    from raftplug.storage.archive.inspection import readable_entries

    files = reader.files(cluster, group)
    indexes = range(files[0].first, max(file.last for file in files) + 1) if files else range(0)
    oldest = newest = None
    with output.progress(f"verify {group}", "entries") as progress:
        for newest in readable_entries(reader, cluster, group, indexes, report):
            oldest = oldest or newest
            if newest.index % _ENTRIES_PER_UPDATE == 0:
                progress(newest.index - indexes.start, indexes.stop - indexes.start)
    return {
        "cluster": cluster.hex(),
        "group": group,
        "first": oldest.index if oldest else None,
        "last": newest.index if newest else None,
        "since": shown_time(oldest.time_us) if oldest else None,
        "until": shown_time(newest.time_us) if newest else None,
    }


def _of_backup(path: str) -> dict[str, Any]:
    from raftplug.storage.backup_format import UnknownVersion, missing_cut, verified

    name = "<stdin>" if path == "-" else path
    unchecked: list[str] = []
    with click.open_file(path, "rb") as file, output.progress(f"verify {name}") as progress:
        try:
            backups = verified(cast(BinaryIO, file), name, progress, partial(_check_state, unchecked))
        except MalformedMessage as error:
            is_corrupt = not isinstance(error, UnknownVersion)
            return {"file": name, "corrupt": is_corrupt, "groups": [], "problems": [str(error)]}
    groups = []
    for backup in backups:
        row = {key: value for key, value in backup.describe().items() if key != "file"}
        groups.append(
            {
                **row,
                "machine": backup.machine,
                "made": datetime.fromtimestamp(backup.made_at_ms // 1000, UTC).isoformat(),
            }
        )
    if no_cut := missing_cut(backups):
        output.note(f"warning: this backup has no consistent cut: {no_cut}")
    cluster = max(each.cluster_id for each in backups).hex()
    cut = {"consistent_cut": not no_cut, "no_cut": no_cut or None}
    return {"file": name, "corrupt": False, "cluster": cluster, **cut, "groups": groups, "problems": unchecked}


def _check_state(unchecked: list[str], backup: Backup, pieces: Iterator[bytes]) -> None:
    """Let the group's plugin check the state itself, which may have been corrupt before the digest was computed.

    If that check cannot run, add the reason to `unchecked`.  The command must then fail, or a backup job would replace
    checked backups with this one.
    """
    from raftplug.plugins import default

    try:
        if backup.machine is not None and backup.machine in default().machines():
            factory = default().machine_factory(backup.machine)
            if hasattr(factory, "check_snapshot"):
                factory.check_snapshot(pieces)
    except StateDamaged as error:
        raise MalformedMessage(str(error)) from None
    except Exception as error:  # For example, no temporary space; that says nothing about the backup.
        unchecked.append(
            f"only the digest of group {backup.group!r} was checked, so the backup may or may not be intact: "
            f"{described(error)}; remove that cause, for example with a larger TMPDIR, and verify it again"
        )


def _of_directory(data_dir: Path) -> dict[str, Any]:
    from raftplug.classes.store import store
    from raftplug.storage.disk import DirectoryStorage
    from raftplug.storage.rows import without_remedy

    problems: list[str] = []
    groups: list[dict[str, Any]] = []
    node = None
    with output.progress(f"verify {data_dir}") as progress, contextlib.ExitStack() as stack:
        try:
            storage = DirectoryStorage(data_dir, None, begin=False, progress=progress)
            stack.callback(storage.close)
            node = storage.identity.node
            if storage.rows.lost:
                problems.append(
                    f"{storage.rows.where} is damaged: {len(storage.rows.lost)} transactions cannot be read"
                )
            names = storage.groups()
        except Corrupt as error:
            problems.append(str(error))
            names = []
        for group in names:
            try:
                groups.append(_of_group(storage, group))
            except (Corrupt, MalformedMessage) as error:
                problems.append(str(error))
        of_objects = [
            f"{file}: {damage}; copy it elsewhere, then delete this file, and the node rebuilds it at its next start"
            for file in sorted(data_dir.glob(f"machines/*/{store.FILE}"))
            if (damage := store.damage_of(file))
        ]
    if problems and (remedy := _remedy_by_start(data_dir)):
        problems = [f"{without_remedy(problem)}: {remedy}" for problem in problems]
    problems += of_objects
    return {"node": node, "groups": groups, "problems": problems}


def _remedy_by_start(data_dir: Path) -> str | None:
    """Open a corrupt data directory as a starting node would.  Return advice if the node can repair it, else None."""
    from raftplug.storage.disk import DirectoryStorage
    from raftplug.storage.interface import SnapshotDamaged

    try:
        with contextlib.closing(DirectoryStorage(data_dir, None, begin=False, is_quick=True)) as storage:
            damaged = [group for group in storage.groups() if not _is_intact(storage, group)]
            if not damaged:
                return "start the node, which repairs this"
            if not storage.heard:
                return None
            for group in damaged:
                with contextlib.suppress(SnapshotDamaged):
                    storage.load(group, repair=True)
    except StorageError:
        return None
    return "start the node, which repairs this once another node is the leader, unless repair_log is off"


def _is_intact(storage: Storage, group: str) -> bool:
    try:
        _of_group(storage, group)
    except (Corrupt, MalformedMessage):
        return False
    return True


def _of_group(storage: Storage, group: str) -> dict[str, Any]:
    """Check a group's snapshot and log, and return its row of the report."""
    from raftplug import core
    from raftplug.storage.scrub import check_snapshot

    stored = storage.load(group)
    assert stored is not None
    if stored.snapshot is not None:
        for _ in check_snapshot(storage, group, stored.snapshot):
            pass
    log = stored.log(core)
    return {"group": group, "term": stored.term, "snapshot": log.base_index, "last": log.last_index}
