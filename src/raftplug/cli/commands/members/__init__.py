"""`raftplug members`: lists and changes the members of a group."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from raftplug.base.ids import Id
from raftplug.cli import options, output
from raftplug.cli.commands.members import living_quorum
from raftplug.cli.commands.members.member_changes import MemberChanges, Roles
from raftplug.cli.many_groups import ManyGroups
from raftplug.errors import RaftplugError

_Command = TypeVar("_Command", bound=Callable[..., Any])
_asks_group = options.request_options(30.0)


@click.group("members")
def command() -> None:
    """List and change the members of a group.

    Changes use joint consensus and are made one at a time, while writes continue. To add a node, start it with
    `raftplug node --join`, then run `raftplug members add`. Without --group, the subcommands add, remove and replace
    apply to all of the node's groups. If such a command is interrupted, run it again to finish the change.

    \b
    Example:
      raftplug members list --redis redis://localhost:6379 --group accounts
      raftplug members replace n1 n4 --redis redis://localhost:6379 --group accounts
    """


def _id(name: str, metavar: str = "ID") -> Callable[[_Command], _Command]:
    return click.argument(name, type=options.NODE_ID, metavar=metavar)


def _asks_groups(function: Callable[..., dict[str, Roles]]) -> Callable[..., None]:
    """Add the options for a subcommand that can change several groups.

    The subcommand receives `groups`, a `MemberChanges`, and returns the members to print, by group.
    """

    @functools.wraps(function)
    def change(
        *, url: Any, names: Sequence[str], prefix: str, key: Any, timeout: float, as_json: bool, **others: Any
    ) -> None:
        force, dry_run = others.pop("force"), others.pop("dry_run")
        changed = function(groups=MemberChanges(ManyGroups(url, prefix, key, timeout), names, force, dry_run), **others)
        _note_dry_run(dry_run)
        if len(changed) == 1:
            _show(changed.popitem()[1], as_json)
        elif as_json:
            output.emit_json({"groups": changed})
        else:
            output.table(("group", "id", "is"), [(name, *row) for name in changed for row in _rows(changed[name])])

    text = "Change only this group. Repeatable; by default all groups of the node."
    group = click.option("--group", "names", type=options.GROUP, metavar="NAME", multiple=True, help=text)
    return options.redis(group(options.prefix(options.key(options.timeout(30.0)(options.as_json(_guarded(change)))))))


def _guarded(function: _Command) -> _Command:
    """Add the options --force and --dry-run."""
    force = click.option("--force", is_flag=True, help="Make the change even if it leaves no working quorum.")
    dry_run = click.option("--dry-run", is_flag=True, help="Check the change and print its result; change nothing.")
    return force(dry_run(function))


def _note_dry_run(dry_run: bool) -> None:
    if dry_run:
        click.echo("dry run: nothing was changed; the members would be:", err=True)


@command.command("list")
@_asks_group
def list_(target: options.Target, timeout: float, as_json: bool) -> None:
    """List the members, as known to the leader.

    \b
    Example:
      raftplug members list --redis redis://localhost:6379 --group accounts
    """
    with target.connect() as client:
        _show(client.members(timeout=timeout), as_json)


@command.command("add", short_help="Add a node to all groups that it runs.")
@_id("id")
@click.option("--learner", is_flag=True, help="Add a learner: a full replica that does not vote.")
@click.option(
    "--witness",
    is_flag=True,
    help="Add a witness: it votes and stores the log, but has no state machine and never leads.",
)
@_asks_groups
def add(id: Id, learner: bool, witness: bool, groups: MemberChanges) -> dict[str, Roles]:
    """Add a node to all groups that it runs, even if it was removed before.

    The node joins as a learner and is promoted to voter automatically once it has caught up.

    \b
    Example:
      raftplug members add n4 --witness --redis redis://localhost:6379 --group accounts
    """
    if learner and witness:
        raise click.UsageError("use either --learner or --witness, not both")
    return groups.add("witness" if witness else "learn" if learner else "add", id)


@command.command("remove")
@_id("id")
@_asks_groups
def remove(id: Id, groups: MemberChanges) -> dict[str, Roles]:
    """Remove a node from all of its groups.

    A node shuts down when it learns that it has been removed from its last group. It does not join again
    automatically. The command fails if, in any of the groups, too few healthy voters would remain to form a quorum.

    \b
    Example:
      raftplug members remove n1 --redis redis://localhost:6379 --group accounts
    """
    return groups.remove(id)


@command.command("promote")
@_id("id")
@_asks_group
def promote(id: Id, target: options.Target, timeout: float, as_json: bool) -> None:
    """Promote a learner to voter once it has caught up.

    \b
    Example:
      raftplug members promote n4 --redis redis://localhost:6379 --group accounts
    """
    with target.connect() as client:
        until = time.monotonic() + timeout
        client.change_members("promote", id, timeout=timeout)
        _show(client.wait_for_voter(id, max(0.0, until - time.monotonic())), as_json)


@command.command("demote")
@_id("id")
@_asks_group
@_guarded
def demote(id: Id, target: options.Target, timeout: float, as_json: bool, force: bool, dry_run: bool) -> None:
    """Demote a voter to learner.

    The command fails if too few healthy voters would remain to form a quorum.

    \b
    Example:
      raftplug members demote n1 --redis redis://localhost:6379 --group accounts
    """
    with target.connect() as client:
        members = client.change_members("demote", id, timeout=timeout, force=force, dry_run=dry_run)
    _note_dry_run(dry_run)
    _show(members, as_json)


@command.command("replace")
@_id("old", "OLD")
@_id("new", "NEW")
@_asks_groups
def replace(old: Id, new: Id, groups: MemberChanges) -> dict[str, Roles]:
    """Replace node OLD with node NEW in all of OLD's groups.

    OLD is removed only once NEW is a voter, so the number of voters never drops.

    To replace a lost data directory, give the same ID twice. While the command waits, start the node with --join on an
    empty directory. If the member still responds with its existing data directory, it is left unchanged.

    \b
    Example:
      raftplug members replace n1 n4 --redis redis://localhost:6379 --group accounts
    """
    return groups.renew(old) if old == new else groups.replace(old, new)


@command.command("transfer")
@click.argument("id", type=options.NODE_ID, metavar="[ID]", required=False)
@_asks_group
def transfer(id: Id | None, target: options.Target, timeout: float, as_json: bool) -> None:
    """Transfer leadership to another voter.

    Without ID, the leader chooses its successor.

    \b
    Example:
      raftplug members transfer n2 --redis redis://localhost:6379 --group accounts
    """
    with target.connect() as client:
        leader = client.transfer_leadership(id, timeout=timeout)
        if as_json:
            output.emit_json({"leader": leader})
        else:
            output.echo(f"{leader} leads")


_WHAT_IS_LOST: Final = """\
This makes node {id} the only voter of every group in data directory {data_dir}, using only the data stored there:
- Any write stored only on the lost nodes is lost, even if it was acknowledged.
- Uncommitted entries in this node's log become committed.
Use the node with the longest log: compare the nodes with `raftplug verify` or `raftplug status`.
"""
_REPLACE_OTHERS: Final = """\
The other old nodes must never run again alongside this one: start new nodes with --auto-join and new data directories.
Keep the old data directories until the recovered cluster serves every group with its data.
"""
_WAS_REMOVED: Final = """\
warning: {id} was removed from its cluster, or never finished joining it, and lacks all later writes.
Recover it only if no member's directory is left. It becomes a separate cluster, which is refused while the old one
runs under the same prefix. Clients must be restarted to reach it.
"""
_LEFT_OUT: Final = """\
warning: {id} does not hold these groups of the cluster: {groups}.
They are not recovered, and their nodes cannot join the recovered cluster. Keep those nodes' directories: they have the
only copy. To keep all groups, back up each one (`raftplug backup --group`, with --stale if it has no quorum) and
restore the files together; see 'Groups on different nodes' in the manual.
"""


@command.command("recover")
@options.configured("id", "--id", type=options.NODE_ID, required=True, metavar="ID", help="ID of the surviving node.")
@options.configured(
    "data_dir",
    "--data-dir",
    type=options.NamedPath(exists=True, file_okay=False, path_type=Path),
    required=True,
    metavar="DIR",
    help="Data directory of the surviving node, which must be stopped.",
)
@click.option("--unsafe", is_flag=True, help="Confirm that acknowledged writes may be lost.")
@click.option("--force", is_flag=True, help="Recover even if a quorum of the cluster still responds.")
@living_quorum.transport_options
@options.as_json
def recover(id: Id, data_dir: Path, unsafe: bool, force: bool, as_json: bool, **transport: Any) -> None:
    """Recover from a permanent loss of quorum (offline, unsafe).

    Makes one surviving node the only voter of every group in its data directory. Without --unsafe, the command explains
    the consequences and changes nothing. If a transport is configured, the command first spends a few seconds looking
    for running members, and refuses to recover while a quorum responds.

    \b
    Example:
      raftplug members recover --id n1 --data-dir n1 --unsafe
    """
    click.echo(_WHAT_IS_LOST.format(id=id, data_dir=data_dir), err=True)
    from raftplug.offline.recovery import Scope, recover, survey

    covered: dict[str, Any] = {}

    def announce(scope: Scope) -> None:
        if unsafe and not force:
            living_quorum.refuse_beside([*scope.groups, *scope.left_out], **transport)
        covered.update(left_out=scope.left_out, was_removed=scope.was_removed)
        if scope.was_removed:
            click.echo(_WAS_REMOVED.format(id=id), err=True)
        if scope.left_out:
            click.echo(_LEFT_OUT.format(id=id, groups=", ".join(scope.left_out)), err=True)
        elif not scope.was_removed:
            click.echo(_REPLACE_OTHERS, err=True)

    if not unsafe:
        with suppress(RaftplugError):  # The node may still be running.
            announce(survey(data_dir, id))
        raise click.UsageError("nothing was changed: pass --unsafe to confirm")
    groups = recover(data_dir, id, announce)
    if as_json:
        output.emit_json({"node": id, "groups": groups, **covered})
    else:
        rows = [
            (each["group"], each["last"], each["term"], ", ".join(map(str, each["voters_before"]))) for each in groups
        ]
        output.table(("group", "last", "term", "voters before"), rows)
        for each in groups:
            if each["acknowledged"] > each["last"]:
                text = f"entries {each['last'] + 1:,} to {each['acknowledged']:,} of group {each['group']} are lost"
                click.echo(f"{text}: this node had acknowledged them, and its disk was damaged", err=True)
        click.echo(
            "once the node is running, run `raftplug backup`: earlier backups belong to the old cluster", err=True
        )
        output.echo(f"{id} is the only voter now: start it as before")


def _show(members: dict[str, list[Any]], as_json: bool) -> None:
    if as_json:
        output.emit_json(members)
    else:
        output.table(("id", "is"), _rows(members))


def _rows(members: Roles) -> list[tuple[Id, str]]:
    witnesses = members["witnesses"]
    rows = [(id, "witness" if id in witnesses else "voter") for id in members["voters"]]
    rows += [(id, "voter that leaves") for id in members["outgoing"] if id not in members["voters"]]
    soon = {id: "learner, soon a witness" if id in witnesses else "learner, soon a voter" for id in members["joining"]}
    rows += [(id, soon.get(id, "learner")) for id in members["learners"]]
    return rows
