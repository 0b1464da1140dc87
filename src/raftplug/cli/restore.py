"""`raftplug restore`: makes the data directory of a node of a new cluster from a backup.  Offline."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

import click

from raftplug._base.ids import Id, listed
from raftplug.cli import options, output
from raftplug.errors import InvalidArgument


@click.command("restore")
@click.argument(
    "files", type=click.Path(exists=True, dir_okay=False, allow_dash=True), nargs=-1, required=True, metavar="FILE..."
)
@options.configured("id", "--id", type=options.NODE_ID, required=True, metavar="ID", help="ID of the node, such as n1.")
@options.configured(
    "peers",
    "--peers",
    type=options.NODE_IDS,
    required=True,
    metavar="IDS",
    help="Members of the new cluster, including this node, such as n1,n2,n3. Use the same list on every node.",
)
@options.configured(
    "data_dir",
    "--data-dir",
    type=options.NamedPath(file_okay=False, path_type=Path),
    required=True,
    metavar="DIR",
    help="Data directory to create. It must be empty or not exist.",
)
@options.only_groups("Restore only this group; repeatable. Default: all groups in the backup.")
@options.as_json
def command(
    id: Id, peers: tuple[Id, ...], files: tuple[str, ...], data_dir: Path, only: tuple[str, ...], as_json: bool
) -> None:
    """Create a node's data directory from a backup.

    FILE is the output of `raftplug backup`, or - for standard input. Several files must hold different groups. Run this
    command for every node of the new cluster, with the same files and --peers, then start the nodes with all restored
    groups. Stop the original cluster first, or use a different Redis server or --prefix: the restored nodes are
    refused beside a cluster that still works.

    The restored cluster has a new cluster ID, and a client stays with the first cluster that it found. Therefore
    restart every client that was running before the restore.

    \b
    Example (repeat for n2 and n3):
      raftplug restore accounts.backup --id n1 --peers n1,n2,n3 --data-dir n1
      raftplug node --id n1 --redis redis://localhost:6379 --group accounts --machine kv --data-dir n1
    """
    from raftplug._base.settings import Settings
    from raftplug.client.restore import restore

    sources = [sys.stdin.buffer if file == "-" else file for file in files]
    with output.progress(f"restore of {id}") as progress:
        restored = restore(
            sources, data_dir, id=id, peers=peers, group=only or None, settings=Settings.load(), progress=progress
        )
    if (old := set(map(str, restored.old_voters))) and old != set(map(str, peers)):
        output.note(
            f"warning: the backup's voters are {listed(old)}, but the new cluster's are {listed(map(str, peers))}; "
            f"if that is not intended, remove {data_dir} and restore with the same --peers on every host"
        )
    groups = list(restored.groups)
    if lacking := _configured_groups().difference(each["group"] for each in groups):
        output.note(
            f"warning: these configured groups were not restored, and would start empty: {listed(lacking)}; "
            f"if that is not intended, remove {data_dir} and restore with backups of all groups"
        )
    if as_json:
        node = {"node": id, "data_dir": str(data_dir), "cluster": restored.cluster.hex()}
        output.emit_json({**node, **groups[0], "groups": groups})
    else:
        members = ", ".join(map(str, peers))
        for each in groups:
            click.echo(f"{data_dir}: node {id} of {members}, group {each['group']} up to entry {each['index']}")
        names = " ".join(f"--group {each['group']}" for each in groups)
        click.echo(f"start it: raftplug node --id {id} {names} --data-dir {shlex.quote(str(data_dir))} …")


def _configured_groups() -> set[str]:
    """Empty if their setting is invalid: that is the node's concern, and the restore has succeeded."""
    try:
        return set(options.configuration().group_names())
    except InvalidArgument:
        return set()
