"""`raftplug verify`: check a backup, or a stopped node's data directory.  Offline; writes nothing."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, cast

import click

from raftplug._util.foreign import described
from raftplug.cli import options, output
from raftplug.errors import Corrupt, MalformedMessage, StateDamaged, StorageError

if TYPE_CHECKING:
    from raftplug.client.backup import Backup
    from raftplug.storage.interface import Storage


@click.command("verify")
@click.argument("path", type=options.NamedPath(exists=True, allow_dash=True), metavar="PATH")
@options.as_json
def command(path: str, as_json: bool) -> None:
    """Check a backup, or a stopped node's data directory, for corruption.

    PATH is a backup file, - for a backup on standard input, or a data directory. Every byte of a backup is checked. Of
    a directory it reads what a node reads at startup: the journal, and each group's log and snapshot; and all keyed
    objects. Nothing changes.

    \b
    Exit codes: 0 intact; 1 corrupt or unreadable; 2 usage error.

    \b
    Examples:
      raftplug verify n1
      gunzip < all.backup.gz | raftplug verify -
    """
    report = _of_directory(Path(path)) if path != "-" and os.path.isdir(path) else _of_backup(path)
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


def _of_backup(path: str) -> dict[str, Any]:
    from raftplug.client.backup import verified

    name = "<stdin>" if path == "-" else path
    warnings: list[str] = []
    with click.open_file(path, "rb") as file, output.progress(f"verify {name}") as progress:
        try:
            backups = verified(cast(BinaryIO, file), name, progress, partial(_check_state, warnings))
        except MalformedMessage as error:
            return {"file": name, "groups": [], "problems": [str(error)]}
    for warning in warnings:
        output.note(warning)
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
    return {"file": name, "groups": groups, "problems": []}


def _check_state(warnings: list[str], backup: Backup, pieces: Iterator[bytes]) -> None:
    """Have a group's plugin examine its state, which may have been damaged before the digest was computed."""
    from raftplug.plugins import default

    try:
        if backup.machine is not None and backup.machine in default().machines():
            factory = default().machine_factory(backup.machine)
            if hasattr(factory, "check_snapshot"):
                factory.check_snapshot(pieces)
    except StateDamaged as error:
        raise MalformedMessage(str(error)) from None
    except Exception as error:  # Such as a lack of temporary space, which says nothing about the backup.
        warnings.append(f"warning: only the digest of group {backup.group!r} was checked: {described(error)}")


def _of_directory(data_dir: Path) -> dict[str, Any]:
    from raftplug.classes import store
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
            f"{file}: {damage}; delete this file, and the node rebuilds it at its next start"
            for file in sorted(data_dir.glob(f"machines/*/{store.FILE}"))
            if (damage := store.damage_of(file))
        ]
    if problems and (remedy := _remedy_by_start(data_dir)):
        problems = [f"{without_remedy(problem)}: {remedy}" for problem in problems]
    problems += of_objects
    return {"node": node, "groups": groups, "problems": problems}


def _remedy_by_start(data_dir: Path) -> str | None:
    """Open a damaged journal as a node does.  Return what to do if the node can repair it."""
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
    return "start the node, which repairs this once another node leads, unless repair_log is off"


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
