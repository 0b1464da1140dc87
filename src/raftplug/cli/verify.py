"""`raftplug verify`: check a backup, or a stopped node's data directory.  Offline; writes nothing."""

from __future__ import annotations

import contextlib
import os
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, BinaryIO, cast

import click

from raftplug.cli import options, output
from raftplug.errors import Corrupt, MalformedMessage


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
    with click.open_file(path, "rb") as file, output.progress(f"verify {name}") as progress:
        try:
            backups = verified(cast(BinaryIO, file), name, progress)
        except MalformedMessage as error:
            return {"file": name, "groups": [], "problems": [str(error)]}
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


def _of_directory(data_dir: Path) -> dict[str, Any]:
    from raftplug import core
    from raftplug.classes import store
    from raftplug.storage.disk import DirectoryStorage
    from raftplug.storage.scrub import check_snapshot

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
                stored = storage.load(group)
                assert stored is not None
                base = stored.snapshot
                if base is not None:
                    for _ in check_snapshot(storage, group, base):
                        pass
                log = stored.log(core)
                groups.append({"group": group, "term": stored.term, "snapshot": log.base_index, "last": log.last_index})
            except (Corrupt, MalformedMessage) as error:
                problems.append(str(error))
        for file in sorted(data_dir.glob(f"machines/*/{store.FILE}")):
            if damage := store.damage_of(file):
                problems.append(f"{file}: {damage}; delete this file, and the node rebuilds it at its next start")
    return {"node": node, "groups": groups, "problems": problems}
