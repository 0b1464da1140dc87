"""`raftplug restore`: makes the data directory of a node of a new cluster from a backup.  Offline."""

from __future__ import annotations

from pathlib import Path

import click

from raftplug.cli import options, output
from raftplug.ids import Id


@click.command("restore")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path), metavar="FILE")
@click.option("--id", type=options.NODE_ID, required=True, metavar="ID", help="ID of the node, such as n1.")
@click.option(
    "--peers",
    type=options.NODE_IDS,
    required=True,
    metavar="IDS",
    help="Members of the new cluster, including this node, such as n1,n2,n3. Use the same list on every node.",
)
@click.option(
    "--data-dir",
    type=options.NamedPath(file_okay=False, path_type=Path),
    required=True,
    metavar="DIR",
    help="Data directory to create. It must be empty or not exist.",
)
@click.option("--group", type=options.GROUP, metavar="NAME", help="Fail unless the backup is of this group.")
@options.as_json
def command(id: Id, peers: tuple[Id, ...], file: Path, data_dir: Path, group: str | None, as_json: bool) -> None:
    """Create a node's data directory from a backup.

    FILE is the output of `raftplug backup`. Run this command for every node of the new cluster, with the same FILE and
    --peers, then start the nodes without --bootstrap. Stop the original cluster first, or use a different Redis server
    or --prefix: clients cannot tell which of the two to use.

    The restored cluster has a new cluster ID, and a client stays with the first cluster that it found. Therefore
    restart every client that was running before the restore.

    \b
    Example (repeat for n2 and n3):
      raftplug restore accounts.backup --id n1 --peers n1,n2,n3 --data-dir n1
      raftplug node --id n1 --redis redis://localhost:6379 --group accounts --machine kv --data-dir n1
    """
    from raftplug.client.backup import Backup
    from raftplug.client.restore import restore
    from raftplug.settings import Settings

    with output.progress(f"restore of {id}") as progress:
        restored = restore(file, data_dir, id=id, peers=peers, group=group, settings=Settings.load(), progress=progress)
    with Backup(file) as backup:
        description = backup.describe()
    if as_json:
        output.emit_json({"node": id, "data_dir": str(data_dir), "cluster": restored.cluster.hex(), **description})
    else:
        name, index = description["group"], description["index"]
        click.echo(f"{data_dir}: node {id} of {', '.join(map(str, peers))}, group {name} up to entry {index}")
        click.echo(f"start it without --bootstrap: raftplug node --id {id} --group {name} --data-dir {data_dir} …")
