"""`raftplug members`: the members of a group, and changes of them."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from raftplug.cli import options, output
from raftplug.errors import InvalidArgument, Unavailable, Unconfirmed
from raftplug.ids import Id
from raftplug.outcomes import may_take_effect
from raftplug.settings import Settings

if TYPE_CHECKING:
    from raftplug.client.client import Client

_Members = dict[str, list[Id]]
_Command = TypeVar("_Command", bound=Callable[..., Any])
_asks_group = options.request_options(30.0)


@click.group("members")
def command() -> None:
    """List and change the members of a group.

    Changes use joint consensus, one at a time, while writes continue. Start a new node with `raftplug node --join`,
    then add it. Without --group, add, remove and replace apply to all groups; repeat an interrupted one to finish it.

    \b
    Example:
      raftplug members list --redis redis://localhost:6379 --group accounts
      raftplug members replace n1 n4 --redis redis://localhost:6379 --group accounts
    """


def _id(name: str, metavar: str = "ID") -> Callable[[_Command], _Command]:
    return click.argument(name, type=options.NODE_ID, metavar=metavar)


class _Groups:
    """The groups that one command changes."""

    def __init__(self, targets: Sequence[options.Target], timeout: float, force: bool, dry_run: bool) -> None:
        self._targets, self._timeout, self.force, self.dry_run = targets, timeout, force, dry_run

    def change(self, action: str, id: Id) -> dict[str, _Members]:
        """Make a change in all groups, unless one of them refuses it."""
        from raftplug.client.admin import LeaderTooOld

        def check(client: Client, timeout: float) -> _Members:
            try:
                return client.change_members(action, id, timeout=timeout, force=self.force, dry_run=True)
            except LeaderTooOld:
                if self.dry_run:
                    raise
                return {}

        if self.dry_run or len(self._targets) > 1:
            planned = self.each(check, changes=False)
            if self.dry_run:
                return planned
        return self.each(lambda client, timeout: client.change_members(action, id, timeout=timeout, force=self.force))

    def each(
        self, step: Callable[[Client, float], _Members], *, where_valid: bool = False, changes: bool = True
    ) -> dict[str, _Members]:
        """Take a step in one group after the other, and return their members.

        Args:
            step: is given a client and the timeout.
            where_valid: skip the groups that refuse the step as invalid, unless all do.
            changes: False if the step only looks.
        """
        done, errors = {}, []
        for target in self._targets:
            try:
                with target.connect() as client:
                    done[target.group] = step(client, self._timeout)
            except (InvalidArgument, Unavailable) as error:
                if where_valid and isinstance(error, InvalidArgument):
                    errors.append(error)
                    continue
                if len(self._targets) == 1:
                    raise
                if not changes or self.dry_run:
                    raise type(error)(f"group {target.group}: {error}") from None
                unanswered = Unconfirmed if done or isinstance(error, Unconfirmed) else Unavailable
                kind = InvalidArgument if isinstance(error, InvalidArgument) else unanswered
                raise kind(f"group {target.group}: {error}; repeat the command to finish the change") from None
        if not done:
            raise errors[0]
        return done


def _asks_groups(function: Callable[..., dict[str, _Members]]) -> Callable[..., None]:
    """The options of a change of all groups.  The command gets `groups`, and returns the members to print."""

    @functools.wraps(function)
    def change(
        *, url: Any, names: Sequence[str], prefix: str, key: Any, timeout: float, as_json: bool, **others: Any
    ) -> None:
        from raftplug.client.groups import served_groups

        if not names:
            config, limit = options.configuration(), min(timeout, options.DISCOVERY_S)
            own = config.get("group") if config.has("group") else "default"
            names = served_groups(url, prefix=prefix, key=key, settings=Settings.load(), including=own, timeout=limit)
        targets = [options.Target(url, name, prefix, key) for name in dict.fromkeys(names)]
        groups = _Groups(targets, timeout, others.pop("force"), others.pop("dry_run"))
        changed = function(groups=groups, **others)
        _note_dry_run(groups.dry_run)
        if len(changed) == 1:
            _show(changed.popitem()[1], as_json)
        elif as_json:
            output.emit_json({"groups": changed})
        else:
            output.table(("group", "id", "is"), [(name, *row) for name in changed for row in _rows(changed[name])])

    text = "Change only this group. Repeatable; by default all groups of the cluster."
    group = click.option("--group", "names", type=options.GROUP, metavar="NAME", multiple=True, help=text)
    return options.redis(group(options.prefix(options.key(options.timeout(30.0)(options.as_json(_guarded(change)))))))


def _guarded(function: _Command) -> _Command:
    """The options --force and --dry-run."""
    force = click.option("--force", is_flag=True, help="Make the change even if it leaves no working quorum.")
    dry_run = click.option("--dry-run", is_flag=True, help="Check the change and print its result; change nothing.")
    return force(dry_run(function))


def _note_dry_run(dry_run: bool) -> None:
    if dry_run:
        click.echo("dry run: nothing was changed; the members would be:", err=True)


def _lists(members: _Members, id: Id, *roles: str) -> bool:
    return any(str(id) in map(str, members[role]) for role in roles)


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


@command.command("add")
@_id("id")
@click.option("--learner", is_flag=True, help="Add a learner: a full replica that does not vote.")
@click.option(
    "--witness",
    is_flag=True,
    help="Add a witness: it votes and stores the log, but has no state machine and never leads.",
)
@_asks_groups
def add(id: Id, learner: bool, witness: bool, groups: _Groups) -> dict[str, _Members]:
    """Add a node to all groups, also one that was removed before.

    The node joins as a learner and is promoted to voter automatically once it has caught up.

    \b
    Example:
      raftplug members add n4 --witness --redis redis://localhost:6379 --group accounts
    """
    if learner and witness:
        raise click.UsageError("use either --learner or --witness, not both")
    action = "witness" if witness else "learn" if learner else "add"
    added = groups.change(action, id)
    if learner or groups.dry_run:
        return added
    return groups.each(lambda client, timeout: client.wait_for_voter(id, timeout))


@command.command("remove")
@_id("id")
@_asks_groups
def remove(id: Id, groups: _Groups) -> dict[str, _Members]:
    """Remove a node from all groups.

    A node shuts down when it learns that it has been removed from its last group. It does not join again
    automatically. The command is refused if the remaining voters that work would be no quorum in one of the groups.

    \b
    Example:
      raftplug members remove n1 --redis redis://localhost:6379 --group accounts
    """

    def find(client: Client, timeout: float) -> _Members:
        members = client.members(timeout)
        try:
            return members if _lists(members, id, *members) else client.change_members("known", id, timeout=timeout)
        except InvalidArgument:  # Also from a leader of release 0.1.1, which keeps no former members.
            raise InvalidArgument(f"{id} is not a member: see `raftplug members list`") from None

    groups.each(find, where_valid=True)
    return groups.change("remove", id)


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

    The command is refused if the remaining voters that work would be no quorum.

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
def replace(old: Id, new: Id, groups: _Groups) -> dict[str, _Members]:
    """Replace node OLD with node NEW in all groups.

    OLD is removed only once NEW is a voter, so the number of voters never drops.

    With the same id twice, it replaces a lost data directory: run the command, and start the node with --join on an
    empty directory while the command waits. A member whose directory still answers stays as it is.

    \b
    Example:
      raftplug members replace n1 n4 --redis redis://localhost:6379 --group accounts
    """

    def begin(client: Client, timeout: float) -> _Members:
        if groups.dry_run:
            return client.change_members("replace", old, new, timeout=timeout, force=groups.force, dry_run=True)
        if old == new:
            return client.change_members("renew", old, timeout=timeout)
        members = client.members(timeout)
        if _lists(members, old, *members):
            return members
        return client.change_members("replace", old, new, timeout=timeout)  # Fails unless it was done before.

    def finish(client: Client, timeout: float) -> _Members:
        members = client.members(timeout)
        if old == new and _lists(members, new, "joining", "voters"):
            return client.wait_for_voter(new, timeout)
        if old != new and _lists(members, old, *members):
            return client.change_members("replace", old, new, timeout=timeout, force=groups.force)
        return members

    begun = groups.each(begin, where_valid=True)
    if groups.dry_run:
        return begun
    if old == new:
        click.echo(f"if {new} is not running, start it now with --join on an empty data directory", err=True)
    with may_take_effect("the replacement may have begun: repeat the command to finish it"):
        return groups.each(finish)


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
            click.echo(f"{leader} leads")


_WHAT_IS_LOST: Final = """\
This makes {id} the only voter of every group in {data_dir}, using only the data in that directory:
- Any write stored only on the lost nodes is lost, even if it was acknowledged.
- Uncommitted entries in this node's log become committed.
- The other old nodes must never run again: start new ones on new directories, with --auto-join.
Use the node with the longest log: compare them with `raftplug verify` or `raftplug status`.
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
@options.as_json
def recover(id: Id, data_dir: Path, unsafe: bool, as_json: bool) -> None:
    """Recover from a permanent loss of quorum (offline, unsafe).

    Makes one surviving node the only voter of every group in its data directory. Without --unsafe, the command explains
    the consequences and changes nothing.

    \b
    Example:
      raftplug members recover --id n1 --data-dir n1 --unsafe
    """
    click.echo(_WHAT_IS_LOST.format(id=id, data_dir=data_dir), err=True)
    if not unsafe:
        raise click.UsageError("nothing was changed: pass --unsafe to confirm")
    from raftplug.node.recovery import recover

    groups = recover(data_dir, id)
    if as_json:
        output.emit_json({"node": id, "groups": groups})
    else:
        rows = [
            (each["group"], each["last"], each["term"], ", ".join(map(str, each["voters_before"]))) for each in groups
        ]
        output.table(("group", "last", "term", "voters before"), rows)
        for each in groups:
            if each["acknowledged"] > each["last"]:
                text = f"entries {each['last'] + 1:,} to {each['acknowledged']:,} of group {each['group']} are lost"
                click.echo(f"{text}: this node had acknowledged them, and its disk was damaged", err=True)
        click.echo(f"{id} is the only voter now: start it as before")


def _show(members: dict[str, list[Any]], as_json: bool) -> None:
    if as_json:
        output.emit_json(members)
    else:
        output.table(("id", "is"), _rows(members))


def _rows(members: _Members) -> list[tuple[Id, str]]:
    witnesses = members["witnesses"]
    rows = [(id, "witness" if id in witnesses else "voter") for id in members["voters"]]
    rows += [(id, "voter that leaves") for id in members["outgoing"] if id not in members["voters"]]
    soon = {id: "learner, soon a witness" if id in witnesses else "learner, soon a voter" for id in members["joining"]}
    rows += [(id, soon.get(id, "learner")) for id in members["learners"]]
    return rows
