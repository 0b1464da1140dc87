"""`raftplug verify`: check a stopped node's data directory.  Offline; writes nothing."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import click

from raftplug.cli import options, output
from raftplug.errors import Corrupt, MalformedMessage


@click.command("verify")
@click.argument("data_dir", type=options.NamedPath(exists=True, file_okay=False, path_type=Path), metavar="DIR")
@options.as_json
def command(data_dir: Path, as_json: bool) -> None:
    """Check the data directory of a stopped node for corruption.

    Reads everything that a node reads at startup: the journal, and each group's log and snapshot. DIR is not modified.

    \b
    Exit codes: 0 intact; 1 corrupt or unreadable; 2 usage error.

    \b
    Example:
      raftplug verify n1
    """
    from raftplug import core
    from raftplug.replica import snapshots
    from raftplug.storage.disk import DirectoryStorage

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
                    pieces = (storage.piece(group, base.slot, number) for number in range(base.count))
                    for _ in snapshots.verify(base, pieces):
                        pass
                log = stored.log(core)
                groups.append({"group": group, "term": stored.term, "snapshot": log.base_index, "last": log.last_index})
            except (Corrupt, MalformedMessage) as error:
                problems.append(str(error))
    if as_json:
        output.emit_json({"ok": not problems, "node": node, "groups": groups, "problems": problems})
    else:
        for problem in problems:
            output.error(problem)
        if groups:
            output.table(("group", "term", "snapshot", "last"), [list(each.values()) for each in groups])
    if problems:
        raise click.exceptions.Exit(1)
