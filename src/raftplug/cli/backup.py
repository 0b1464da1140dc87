"""`raftplug backup`: a whole group in one file."""

from __future__ import annotations

from pathlib import Path

import click

from raftplug.cli import options, output
from raftplug.ids import Id


@click.command("backup")
@click.argument("file", type=options.NamedPath(dir_okay=False, path_type=Path), metavar="FILE")
@click.option("--id", type=options.NODE_ID, metavar="ID", help="Node to take the backup from. Default: the leader.")
@click.option("--force", is_flag=True, help="Overwrite FILE if it exists.")
@options.request_options(600.0)
def command(file: Path, id: Id | None, force: bool, target: options.Target, timeout: float, as_json: bool) -> None:
    """Back up a group to a file.

    The backup contains the group's state, sessions and membership, including every write acknowledged before the
    command started. Its digest is verified before it is renamed to FILE. Writes continue during the backup. Use
    `raftplug restore` to create a new cluster from it.

    \b
    Example:
      raftplug backup accounts.backup --redis redis://localhost:6379 --group accounts
    """
    with target.connect() as client, output.progress(f"backup of {target.group}") as progress:
        client.info(min(timeout, options.DISCOVERY_S))
        done = client.backup(file, id=id, overwrite=force, timeout=timeout, progress=progress)
    if as_json:
        output.emit_json(done)
    else:
        click.echo(
            f"{file}: group {target.group} up to entry {done['index']}, {done['bytes']:,} bytes, {done['digest'][:16]}"
        )
