"""`raftplug backup`: writes the groups of a cluster to one file or stream."""

from __future__ import annotations

import sys
import time
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any, BinaryIO, Final, cast

import click

from raftplug._base.ids import Id, listed
from raftplug.cli import options, output, result_stream
from raftplug.cli.many_groups import ManyGroups, configured_group
from raftplug.cli.status_search import Search
from raftplug.cli.termination import TERMINATED, sigterm_raises
from raftplug.errors import InvalidArgument, PermissionDenied, RaftplugError, Unavailable
from raftplug.wire.administration import RecordBackup

if TYPE_CHECKING:
    from raftplug.client.client import Client
    from raftplug.client.groups import Placement

_QUIET_S: Final = 3.0  # Wait this long for a leader before saying so; longer than an ordinary election.
_WITHOUT_LEADER: Final = "see `raftplug status`, or use --stale to back up from a node that is still running"
_STATUS_S: Final = 3.0


@click.command("backup")
@click.argument("file", type=options.NamedPath(dir_okay=False, allow_dash=True), metavar="FILE")
@click.option("--id", type=options.NODE_ID, metavar="ID", help="Node to take the backup from. Default: the leaders.")
@click.option("--force", is_flag=True, help="Overwrite FILE if it exists.")
@click.option("--stale", is_flag=True, help="Work without a quorum; the backup may lack the newest writes.")
@click.option("--no-record", is_flag=True, help="Do not record this as the latest backup; use for throwaway copies.")
@click.option("--record-only", is_flag=True, help="Take no backup; record the existing FILE as a backup made just now.")
@options.redis
@options.only_groups("Back up only this group; repeatable. Default: all groups of the cluster, or of the node --id.")
@options.prefix
@options.key
@options.timeout(600.0)
@options.as_json
def command(
    file: str,
    id: Id | None,
    force: bool,
    stale: bool,
    no_record: bool,
    record_only: bool,
    url: str,
    only: tuple[str, ...],
    prefix: str,
    key: options.KeyOption,
    timeout: float,
    as_json: bool,
) -> None:
    """Back up all groups to a file, or to standard output.

    The backup contains each group's state and sessions, including every write acknowledged before the command started.
    It is verified before it is renamed to FILE. Writes continue during the backup, and --timeout applies to each group.
    Use `raftplug restore` to create a new cluster from it.

    With --stale, no leader is needed: each group is copied from the running node that has applied the most entries, or
    from the node given by --id. Such a backup may lack the newest writes, even acknowledged ones.

    If the nodes have max_backup_age_ms set or keep a log archive, each group records that it was backed up. Add
    --no-record to a drill or a test, so that it does not hide failing scheduled backups. To record a backup only after
    it has been uploaded, take it with --no-record, upload it, and then repeat the command with --record-only instead.

    With - as FILE, the backup is streamed to standard output, and the report goes to standard error.

    \b
    Examples:
      raftplug backup all.backup --redis redis://localhost:6379
      raftplug backup - --redis redis://localhost:6379 --group accounts | gzip > accounts.backup.gz
    """
    from raftplug.client.backup import Archive

    counts = not (stale or no_record)
    if record_only:
        outcomes = _record_file(ManyGroups(url, prefix, key, timeout), file) if counts else {}
        _show_records(file, outcomes, as_json)
        return
    streams, find_s = file == "-", min(timeout, options.DISCOVERY_S)
    if streams and sys.stdout.isatty():
        raise InvalidArgument("a backup is binary: redirect standard output, or name a file")
    cluster, groups = ManyGroups(url, prefix, key, timeout), list(dict.fromkeys(only))
    placement = {} if only else cluster.placement(id=id)
    if not groups:
        groups = cluster.existing(placement, "the backup lacks") if id is None else list(placement)
        if id is None and (own := configured_group()) is not None and own not in placement:
            raise Unavailable(f"no node of the configured group {own!r} was found; groups found: {listed(groups)}")
    done: list[dict[str, Any]] = []
    archive = Archive(result_stream.binary() if streams else file, len(groups), overwrite=force)
    # On SIGTERM, clean up the unfinished file.  A stream has no such file, and a clean exit could block on its reader.
    with nullcontext() if streams else sigterm_raises(SystemExit(TERMINATED)), archive:
        for group in groups:
            with cluster.connect(group) as client, output.progress(f"backup of {group}") as progress:
                try:
                    client.info(find_s)
                    left = timeout if stale else _await_leader(client, group, timeout)
                    done.append(client.backup(archive, id=id, timeout=left, progress=progress, stale=stale))
                except PermissionDenied as error:  # The error may name only the right to read, if a read was denied.
                    raise PermissionDenied(f"{error}; a backup needs the right 'backup' in each group") from None
                except (InvalidArgument, Unavailable) as error:
                    if len(groups) == 1:
                        raise
                    raise type(error)(
                        f"group {group}: {error}; to leave the group out, name the others with --group"
                    ) from None
    if stale:
        output.note("warning: no quorum has confirmed this backup, so it may lack the newest writes")
    _warn_of_conflicts(cluster, groups, placement if id is None else {})
    if counts:
        _record(cluster, {each["group"]: RecordBackup(each["index"]) for each in done}, placement)
    if as_json:
        click.echo(output.as_json({**done[0], "groups": done}), err=streams)
    else:
        for each in done:
            line = "{file}: group {group} up to entry {index}, {bytes:,} bytes, {digest:.16}"
            click.echo(line.format_map(each), err=streams)


def _show_records(file: str, outcomes: dict[str, bool], as_json: bool) -> None:
    """Print which groups have recorded the backup, and which have not."""
    recorded = [group for group, is_recorded in outcomes.items() if is_recorded]
    others = [group for group, is_recorded in outcomes.items() if not is_recorded]
    if as_json:
        click.echo(output.as_json({"file": file, "recorded": recorded, "not_recorded": others}))
        return
    if recorded:
        click.echo(f"{file}: recorded by {listed(recorded)}")
    if others:
        click.echo(
            f"{file}: not recorded by {listed(others)}: a group records backups only if its leader responds and has "
            "max_backup_age_ms set or keeps an archive"
        )
    if not outcomes:
        click.echo(f"{file}: not recorded, because of --stale or --no-record")


def _record_file(cluster: ManyGroups, file: str) -> dict[str, bool]:
    """Verify an existing backup file, and ask each group in it to record the backup."""
    from raftplug.client.backup import verified
    from raftplug.storage.filesystem import os_errors

    with os_errors(file, "read"), click.open_file(file, "rb") as stream:
        backups = verified(cast(BinaryIO, stream), file)
    origin = max(each.cluster_id for each in backups).hex()  # Not every group has the cluster id in its log.
    placement: Placement = {}
    if len(backups) > 1:
        with suppress(RaftplugError):  # The placement is optional: it only saves requests.
            placement = cluster.placement(backups[0].group)
    records = {each.group: RecordBackup(each.snapshot.index, origin, each.snapshot.checksum) for each in backups}
    return _record(cluster, records, placement)


def _record(cluster: ManyGroups, records: dict[str, RecordBackup], placement: Placement) -> dict[str, bool]:
    """Ask each group to record that it was backed up now.  Return whether it did, by group."""
    outcomes = dict.fromkeys(records, False)
    # Node sets that do not record backups.  Groups on the same nodes share their settings, so one request is enough.
    unwatched = set()
    for group, record in records.items():
        if (nodes := frozenset(placement.get(group, ()))) and nodes in unwatched:
            continue
        try:
            with cluster.connect(group) as client:
                outcomes[group] = client._admin().record_backup(min(cluster.timeout, options.DISCOVERY_S), *record)
                if not outcomes[group]:
                    unwatched.add(nodes)
                elif record.cluster not in ("", client._loop.discovery().cluster_id.hex()):
                    output.note(f"warning: group {group} has recorded a backup of another cluster, {record.cluster}")
        except RaftplugError as error:
            output.note(f"warning: the backup is complete, but group {group} has not recorded it: {error}")
            break
    return outcomes


def _warn_of_conflicts(cluster: ManyGroups, groups: list[str], placement: Placement) -> None:
    """Warn about each group that two conflicting clusters serve, since the backup holds only one of the two logs.

    One status request covers all groups that run on the same nodes.
    """
    limit, texts = min(cluster.timeout, _STATUS_S), {}
    if not placement and len(groups) > 1:
        with suppress(RaftplugError):
            placement = cluster.placement(groups[0])
    for group in {frozenset(placement.get(each, [each])): each for each in groups}.values():
        target = options.Target(cluster.url, group, cluster.prefix, cluster.key)
        with suppress(RaftplugError), target.connect() as client:
            status = Search(target, True, limit).status(client, False)
            texts.update({each["group"]: each["text"] for each in status.get("conflicts", ())})
    for group in filter(texts.__contains__, groups):
        output.note(f"warning: the backup has only one side of group {group}: {texts[group]}; see `raftplug status`")


def _await_leader(client: Client, group: str, timeout: float) -> float:
    """Wait until the group has a leader, with a notice if that takes long.  Return what is left of the timeout."""
    until = time.monotonic() + timeout
    try:
        try:
            client.members(min(_QUIET_S, timeout))
        except Unavailable:
            if timeout <= _QUIET_S:
                raise
            output.note(f"group {group} has no leader; waiting up to {timeout:.0f} s (--timeout): {_WITHOUT_LEADER}")
            client.members(max(0.0, until - time.monotonic()))
    except Unavailable as error:
        raise type(error)(f"{error}: {_WITHOUT_LEADER}") from None
    return max(0.0, until - time.monotonic())
