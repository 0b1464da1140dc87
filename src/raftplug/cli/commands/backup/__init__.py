"""`raftplug backup`: writes the groups of a cluster to one file or stream."""

from __future__ import annotations

import sys
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, BinaryIO, Final, cast

import click

from raftplug.base.ids import Id, listed
from raftplug.cli import options, output, result_stream
from raftplug.cli.commands.backup.copying import Copying
from raftplug.cli.commands.status.search import Search
from raftplug.cli.many_groups import ManyGroups, configured_group
from raftplug.cli.termination import TERMINATED, sigterm_raises
from raftplug.errors import InvalidArgument, RaftplugError, Unavailable
from raftplug.wire.administration import FOREIGN_BACKUP, RecordBackup

if TYPE_CHECKING:
    from raftplug.client.groups import Placement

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
    All groups are copied at one consistent cut, so the backup contains the cause of everything that it contains. Writes
    pause briefly for that, and continue while the groups are copied. The file is verified before it is renamed to FILE.
    --timeout applies to the cut, and to each group's copy. Use `raftplug restore` to create a new cluster from it.

    If no node runs one of the cluster's groups, the other groups are still written, but the command exits with 1 and
    records nothing. The same holds in a split brain. To back up only some groups, name them with --group.

    With --stale, no leader is needed: each group is copied from the running node that has applied the most entries, or
    from the node given by --id. Such a backup may lack the newest writes, even acknowledged ones, and has no
    consistent cut. Nor is there a cut while a member runs a release before 0.10.0.

    If the nodes have max_backup_age_ms set or keep a log archive, each group records that it was backed up. Add
    --no-record to a drill or a test, so that it does not hide failing scheduled backups. To record a backup only after
    it has been uploaded, take it with --no-record, upload it, and then repeat the command with --record-only instead.

    With - as FILE, the backup is streamed to standard output, and the report goes to standard error. A stream is
    not recorded until you have stored it, and confirm that with --record-only. Another cluster's file is refused.

    \b
    Examples:
      raftplug backup all.backup --redis redis://localhost:6379
      raftplug backup - --redis redis://localhost:6379 --group accounts | gzip > accounts.backup.gz
    """
    cluster, counts = ManyGroups(url, prefix, key, timeout), not (stale or no_record)
    if record_only:
        _show_records(file, _record_file(cluster, file) if counts else {}, as_json)
        return
    streams = file == "-"
    if streams and sys.stdout.isatty():
        raise InvalidArgument("a backup is binary: redirect standard output, or name a file")
    groups = list(dict.fromkeys(only))
    placement = {} if only else cluster.placement(id=id)
    if not only:
        groups = _running_groups(cluster, placement) if id is None else list(placement)
    copying = Copying(cluster, groups, id, stale, placement if id is None else {})
    # On SIGTERM, clean up the unfinished file.  A stream has no such file, and a clean exit could block on its reader.
    with nullcontext() if streams else sigterm_raises(SystemExit(TERMINATED)):
        done = copying.write(result_stream.stdout().buffer if streams else file, force)
    if stale:
        output.note("warning: no quorum has confirmed this backup, so it may lack the newest writes")
    if copying.no_cut:
        risk = "; a restore can lose messages between its groups" if len(groups) > 1 else ""
        output.note(f"warning: this backup has no consistent cut: {copying.no_cut}{risk}")
    shortfall = _conflicts(cluster, groups, placement if id is None else {})
    if not (shortfall or only):
        shortfall = _shortfall(cluster, groups, placement, id, stale)
    if counts and not shortfall:
        if streams:  # Its reader may yet fail to store it.
            output.note("a stream is not recorded: once it is stored, run `raftplug backup FILE --record-only`")
        else:
            _record(cluster, {each["group"]: RecordBackup(each["index"]) for each in done}, placement)
    if as_json:
        cut = {"consistent_cut": not copying.no_cut, "no_cut": copying.no_cut or None}
        output.echo(output.as_json({**done[0], **cut, "groups": done}), err=streams)
    else:
        for each in done:
            line = "{file}: group {group} up to entry {index}, {bytes:,} bytes, {digest:.16}"
            output.echo(line.format_map(each), err=streams)
    if shortfall:
        raise Unavailable(f"the backup was written, but does not count: {shortfall}")


def _running_groups(cluster: ManyGroups, placement: Placement) -> list[str]:
    """Return the cluster's groups, except those whose nodes are all down: the others still need their backup."""
    if (own := configured_group()) is not None and own not in placement:
        raise Unavailable(f"no node of the configured group {own!r} was found; groups found: {listed(placement)}")
    groups = cluster.existing(placement)
    failures: dict[frozenset[str], Unavailable] = {}
    for nodes, group in {frozenset(placement[each]): each for each in groups}.items():
        try:
            with cluster.connect(group) as client:
                client.info(min(cluster.timeout, options.DISCOVERY_S))
        except Unavailable as error:
            failures[nodes] = error
    running = [group for group in groups if frozenset(placement[group]) not in failures]
    if not running:
        raise next(iter(failures.values()))
    return running


def _shortfall(cluster: ManyGroups, groups: list[str], placement: Placement, id: Id | None, stale: bool) -> str:
    """Return why a backup of `groups` may lack a part of the cluster; empty if it does not.

    A node that is named with --id need not run every group.  For the groups of other nodes, only a warning is printed.
    """
    copied = {group: placement[group] for group in groups}
    if id is not None:
        placement = cluster.placement(groups[0])
    try:
        rows = cluster.listed(copied) if stale else cluster.ask_list(copied, cluster.timeout)[1]
    except InvalidArgument:  # The cluster keeps no list of its groups.
        rows = []
    except Unavailable as error:
        return f"no leader has confirmed that it has all groups: {error}"
    lacking = set(cluster.with_data(rows, placement)).difference(groups)
    if id is not None and (elsewhere := lacking.intersection(placement)):
        output.note(f"warning: the backup lacks {listed(elsewhere)}, which only other nodes run")
        lacking -= elsewhere
    if not lacking:
        return ""
    return (
        f"it lacks {listed(lacking)}, which no node runs. Start those nodes, remove the group with `raftplug groups "
        "remove`, or name the other groups with --group"
    )


def _show_records(file: str, outcomes: dict[str, bool], as_json: bool) -> None:
    """Print which groups have recorded the backup, and which have not."""
    recorded = [group for group, is_recorded in outcomes.items() if is_recorded]
    others = [group for group, is_recorded in outcomes.items() if not is_recorded]
    if as_json:
        output.echo(output.as_json({"file": file, "recorded": recorded, "not_recorded": others}))
        return
    if recorded:
        output.echo(f"{file}: recorded by {listed(recorded)}")
    if others:
        output.echo(
            f"{file}: not recorded by {listed(others)}: a group records backups only if its leader responds and has "
            "max_backup_age_ms set or keeps an archive"
        )
    if not outcomes:
        output.echo(f"{file}: not recorded, because of --stale or --no-record")


def _record_file(cluster: ManyGroups, file: str) -> dict[str, bool]:
    """Verify an existing backup file, and ask each group in it to record the backup."""
    from raftplug.storage.backup_format import STALE, verified
    from raftplug.storage.filesystem import os_errors

    with os_errors(file, "read"), click.open_file(file, "rb") as stream:
        backups = verified(cast(BinaryIO, stream), file)
    if any(each.no_cut == STALE for each in backups):
        raise InvalidArgument(
            f"{file} was not recorded, because {STALE}, and may lack acknowledged writes: take a backup without --stale"
        )
    origin = max(each.cluster_id for each in backups).hex()  # Not every group has the cluster id in its log.
    placement = cluster.placement_of([each.group for each in backups])
    records = {}
    for each in backups:
        own = each.cluster_id.hex() or origin
        running = {node.cluster_id.hex() for node in placement.get(each.group, {}).values()}
        if not running or (own and own not in running):
            why = f"it is from cluster {own}" if running else f"no node runs its group {each.group!r}"
            raise InvalidArgument(f"{file} was not recorded, because it is not a backup of this cluster: {why}")
        records[each.group] = RecordBackup(each.snapshot.index, own, each.snapshot.checksum)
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
        except RaftplugError as error:
            if str(error).startswith(FOREIGN_BACKUP):
                raise InvalidArgument(f"group {group} has not recorded the file: {error}") from None
            output.note(f"warning: the backup is complete, but group {group} has not recorded it: {error}")
            break
    return outcomes


def _conflicts(cluster: ManyGroups, groups: list[str], placement: Placement) -> str:
    """Describe the groups that two conflicting clusters serve, of which a backup has only one log; empty if none.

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
    sides = [f"it has only one side of group {group}: {texts[group]}" for group in groups if group in texts]
    return "; ".join([*sides, "resolve the conflict that `raftplug status` shows, and back up again"]) if sides else ""
