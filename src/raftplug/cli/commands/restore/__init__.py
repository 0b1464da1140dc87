"""`raftplug restore`: creates a data directory from a backup, for one node of a new cluster.  Works offline."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from raftplug.base.ids import Id, listed
from raftplug.base.settings import CONFIG_VARIABLE, Settings
from raftplug.cli import options, output
from raftplug.errors import InvalidArgument
from raftplug.offline.points import microseconds, parse_point, shown_time

if TYPE_CHECKING:
    from raftplug.storage.backup_format import Backup


def _machines_by_group(ctx: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> dict[str, str]:
    parts = (each.partition("=") for each in values)
    return {options.GROUP.convert(name, parameter, ctx): machine for name, _, machine in parts}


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
@click.option(
    "--group",
    "only",
    multiple=True,
    callback=_machines_by_group,
    metavar="NAME[=MACHINE]",
    help="Restore only this group; repeatable. Default: all groups in the backup.",
)
@click.option(
    "--archive",
    "archives",
    type=options.NamedPath(exists=True, file_okay=False),
    multiple=True,
    metavar="DIR",
    help="Replay the entries in this archive (a node's archive_dir) on top of the backup. Repeat it to combine the "
    "archives of several nodes.",
)
@click.option(
    "--before",
    metavar="INDEX|TIME",
    help="Stop the replay before this entry index (for a single group), or before a time such as 14:05 or "
    "2026-03-01T14:05:30+01:00. A time without a zone is local. Default: the end of the archive, or with several "
    "groups, its last consistent cut.",
)
@click.option(
    "--machine",
    metavar="MACHINE",
    help="State machine for the replay: an installed one, or MODULE:CLASS. Default: the configured one, or else the "
    "one recorded in the backup.",
)
@click.option(
    "--machine-option",
    "pairs",
    multiple=True,
    metavar="[GROUP:]NAME=VALUE",
    help="Option for a state machine in the replay, in addition to the configured options. Repeatable.",
)
@click.option(
    "--save",
    type=options.NamedPath(dir_okay=False),
    metavar="FILE",
    help="Also save the replayed state as a backup, which the other hosts can restore without the archive.",
)
@click.option(
    "--allow-incomplete",
    is_flag=True,
    help="Restore even if the result lacks writes: the archive ends before the backup, continues in another cluster "
    "after a recovery or a restore, or has timestamps from a wrong clock. Without --before, each group is replayed to "
    "the end of its own archive, even if that is no consistent cut.",
)
@options.as_json
def command(
    id: Id,
    peers: tuple[Id, ...],
    files: tuple[str, ...],
    data_dir: Path,
    only: dict[str, str],
    archives: tuple[str, ...],
    before: str | None,
    machine: str | None,
    pairs: tuple[str, ...],
    save: str | None,
    allow_incomplete: bool,
    as_json: bool,
) -> None:
    """Create a node's data directory from a backup.

    FILE is the output of `raftplug backup`, or - for standard input. If you give several files, they must hold
    different groups. Run this command for every node of the new cluster, with the same files and --peers, then start
    the nodes with all restored groups. Stop the original cluster first, or use a different Redis server or --prefix:
    restored nodes refuse to run alongside a cluster that still works. If the backup lacks a configured group, nothing
    is restored unless --group names the groups.

    The restored cluster has a new cluster ID, and a client sticks to the first cluster that it found. Therefore
    restart every client that was running before the restore.

    With --archive, the entries logged after the backup are executed again, and their outcomes are compared with the
    original ones. If reproducing them requires different code, the command stops and names that code. Run the command
    again with that code, and it resumes where it stopped. All hosts must replay up to the same entries, so replay on
    one host with --save, and restore the saved file on the others.

    \b
    Example (repeat for n2 and n3):
      raftplug restore accounts.backup --id n1 --peers n1,n2,n3 --data-dir n1
      raftplug node --id n1 --redis redis://localhost:6379 --group accounts --machine kv --data-dir n1

    \b
    To restore the state from just before 14:05 today, as a single-node cluster:
      raftplug restore all.backup --archive archive --before 14:05 --id past --peers past --data-dir past
    """
    from raftplug.offline.restore import checked_directory, restore

    sources = [sys.stdin.buffer if file == "-" else file for file in files]
    if not archives and (before is not None or machine or pairs or save or any(only.values())):
        raise InvalidArgument(
            "--before, --save, the choice of a state machine and its options apply only when replaying an archive: "
            "add --archive DIR"
        )
    point = None if before is None else parse_point(before)
    reached = {}
    with ExitStack() as stack:
        if archives:
            from raftplug.cli.commands.restore.replay import replayed

            directory = checked_directory(data_dir, id, peers)
            replay = replayed(
                sources,
                directory,
                archives=archives,
                before=point,
                groups=only,
                machine=machine,
                pairs=pairs,
                save=save,
                allows_incomplete=allow_incomplete,
                check=partial(_require_configured_groups, only),
            )
            path, spans = stack.enter_context(replay)
            sources = [path]
            for span in spans:
                count = span.target - span.backup.snapshot.index
                time = shown_time(span.time_us)
                reached[span.backup.group] = {"file": span.backup.path, "time": time, "replayed": count}
                if span.next_us is not None:
                    reached[span.backup.group]["next_time"] = shown_time(span.next_us)
        progress = stack.enter_context(output.progress(f"restore of {id}"))
        restored = restore(
            sources,
            data_dir,
            id=id,
            peers=peers,
            group=list(only) or None,
            settings=Settings.load(),
            progress=progress,
            check=partial(_check_backups, only),
        )
    shown_point = shown_time(microseconds(point)) if isinstance(point, datetime) else point
    if (old := set(map(str, restored.old_voters))) and old != set(map(str, peers)):
        output.note(
            f"warning: the backup's voters are {listed(old)}, but the new cluster's are {listed(map(str, peers))}; "
            f"if that is not intended, remove {data_dir} and restore with the same --peers on every host"
        )
    groups = [each | reached.get(each["group"], {}) for each in restored.groups]
    machines = {each["group"]: only.get(each["group"]) or machine for each in restored.groups}
    if lacking := _configured_groups().keys() - machines.keys():
        output.note(
            f"warning: these configured groups were not restored, and would start empty: {listed(lacking)}; "
            f"if that is not intended, remove {data_dir} and restore with backups of all groups"
        )
    if as_json:
        node = {"node": id, "data_dir": str(data_dir), "cluster": restored.cluster.hex()}
        asked = {"before": shown_point} if archives else {}
        output.emit_json({**node, **asked, **groups[0], "groups": groups})
    else:
        members = ", ".join(map(str, peers))
        if isinstance(point, datetime):
            output.echo(f"restored the state before {shown_point}")
        for each in groups:
            when = f" at {each['time']}, {each['replayed']:,} replayed" if archives else ""
            if "next_time" in each:  # A jump shows a wrong clock.
                when += f"; the next entry is dated {each['next_time']}"
            output.echo(f"{data_dir}: node {id} of {members}, group {each['group']} up to entry {each['index']}{when}")
        if archives and len(peers) > 1:
            others = (
                f"restore {shlex.quote(save)} without --archive"
                if save
                else "the restore must end at the entry numbers shown above (or replay once with --save, and restore "
                "that file there)"
            )
            output.echo(f"on the other hosts, {others}")
        output.echo("once the cluster is running, run `raftplug backup`: earlier backups belong to the old cluster")
        output.echo(f"start it: {_start_command(id, data_dir, machines)}")


def _check_backups(only: Collection[str], backups: Sequence[Backup]) -> None:
    """Refuse backups that lack a configured group, and warn if they are not at one consistent cut."""
    from raftplug.storage.backup_format import missing_cut

    _require_configured_groups(only, backups)
    if len(backups) > 1 and (no_cut := missing_cut(backups)):
        output.note(f"warning: the backup has no consistent cut, so messages between its groups may be lost: {no_cut}")


def _require_configured_groups(only: Collection[str], backups: Sequence[Backup]) -> None:
    """Refuse a restore after which the node would serve a group empty, unless --group has named the groups."""
    groups = [each.group for each in backups]
    if not only and (lacking := _configured_groups().keys() - groups):
        raise InvalidArgument(
            f"the backup lacks these configured groups, which would start empty: {listed(lacking)}; give backups of "
            f"all groups, or accept that by naming each group to restore, as in --group {groups[0]}"
        )


def _start_command(id: Id, data_dir: Path, restored: Mapping[str, str | None]) -> str:
    """Return the command that starts the restored node.  It ends with "…" if the operator has to add options.

    `restored` maps each restored group to the state machine that the command line named for it, if any.
    """
    words = ["raftplug", "node", "--id", str(id)]
    if click.get_current_context().get_parameter_source("raftplug_config") is ParameterSource.COMMANDLINE:
        words += ["--config", os.environ[CONFIG_VARIABLE]]
    configured = _configured_groups()
    machines = configured | {group: machine for group, machine in restored.items() if group not in configured}
    # --group replaces all configured groups and their state machines.  So omit it, or else repeat those too.
    if machines != configured:
        for group, machine in machines.items():
            words += ["--group", f"{group}={machine}" if machine else group]
    words += ["--data-dir", str(data_dir)]
    config = options.configuration()
    is_complete = config.has("redis") and (config.has("machine") or all(machines.values()))
    return shlex.join(words) if is_complete else f"{shlex.join(words)} …"


def _configured_groups() -> dict[str, str]:
    """Return the groups in the node's configuration, each with its state machine or "".

    The result is empty if that setting is invalid.  It is left to the node to report that.
    """
    config = options.configuration()
    try:
        entries = config.get("groups") if config.has("groups") else []
    except InvalidArgument:
        return {}
    return {group: machine for group, _, machine in (each.partition("=") for each in entries)}
