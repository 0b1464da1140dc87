"""`raftplug members`: the members of a group, and changes of them."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from raftplug.cli import options, output
from raftplug.errors import InvalidArgument, Unavailable
from raftplug.ids import Id, as_known

_Command = TypeVar("_Command", bound=Callable[..., Any])
_LOOK_S: Final = 0.1
_asks_group = options.request_options(30.0)


@click.group("members")
def command() -> None:
    """List and change the members of a group.

    Changes use joint consensus, one at a time, while writes continue. Start a new node with `raftplug node --join`,
    then add it.

    \b
    Example:
      raftplug members list --redis redis://localhost:6379 --group accounts
      raftplug members replace n1 n4 --redis redis://localhost:6379 --group accounts
    """


def _id(name: str, metavar: str = "ID") -> Callable[[_Command], _Command]:
    return click.argument(name, type=options.NODE_ID, metavar=metavar)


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
@_asks_group
def add(id: Id, learner: bool, witness: bool, target: options.Target, timeout: float, as_json: bool) -> None:
    """Add a node to the group.

    The node joins as a learner and is promoted to voter automatically once it has caught up.

    \b
    Example:
      raftplug members add n4 --witness --redis redis://localhost:6379 --group accounts
    """
    if learner and witness:
        raise click.UsageError("use either --learner or --witness, not both")
    with target.connect() as client:
        until = time.monotonic() + timeout
        action = "witness" if witness else "learn" if learner else "add"
        members = client.change_members(action, id, timeout=timeout)
        if not learner:
            members = client.wait_for_voter(id, max(0.0, until - time.monotonic()))
        _show(members, as_json)


@command.command("remove")
@_id("id")
@_asks_group
def remove(id: Id, target: options.Target, timeout: float, as_json: bool) -> None:
    """Remove a node from the group.

    A node shuts down when it learns that it has been removed from its last group.

    \b
    Example:
      raftplug members remove n1 --redis redis://localhost:6379 --group accounts
    """
    with target.connect() as client:
        known = {member for members in client.members(timeout=timeout).values() for member in members}
        id = as_known(id, known)
        if id not in known:
            raise InvalidArgument(f"{id} is not a member of group {target.group}")
        _show(client.change_members("remove", id, timeout=timeout), as_json)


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
def demote(id: Id, target: options.Target, timeout: float, as_json: bool) -> None:
    """Demote a voter to learner.

    \b
    Example:
      raftplug members demote n1 --redis redis://localhost:6379 --group accounts
    """
    with target.connect() as client:
        _show(client.change_members("demote", id, timeout=timeout), as_json)


@command.command("replace")
@_id("old", "OLD")
@_id("new", "NEW")
@_asks_group
def replace(old: Id, new: Id, target: options.Target, timeout: float, as_json: bool) -> None:
    """Replace node OLD with node NEW.

    OLD is removed only once NEW is a voter, so the number of voters never drops.

    \b
    Example:
      raftplug members replace n1 n4 --redis redis://localhost:6379 --group accounts
    """
    with target.connect() as client:
        _show(client.change_members("replace", old, new, timeout=timeout), as_json)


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
        until = time.monotonic() + timeout
        leader = client.transfer_leadership(id, timeout=timeout)
        while (seen := client.status(timeout=3.0)["leader"]) != leader:
            if time.monotonic() > until:
                raise Unavailable(f"{leader} did not take over in time: {'nobody' if seen is None else seen} leads")
            time.sleep(_LOOK_S)
        if as_json:
            output.emit_json({"leader": leader})
        else:
            click.echo(f"{leader} leads")


_WHAT_IS_LOST: Final = """\
This makes {id} the only voter of every group in {data_dir}, using only the data in that directory:
- Any write stored only on the lost nodes is lost, even if it was acknowledged.
- Uncommitted entries in this node's log become committed.
- The other old nodes must never run again: start new ones on new directories, with --join, and add them.
Use the node with the longest log: compare them with `raftplug verify` or `raftplug status`.
"""


@command.command("recover")
@click.option("--id", type=options.NODE_ID, required=True, metavar="ID", help="ID of the surviving node.")
@click.option(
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
        click.echo(f"{id} is the only voter now: start it as before, without --bootstrap")


def _show(members: dict[str, list[Any]], as_json: bool) -> None:
    if as_json:
        output.emit_json(members)
        return
    witnesses = members["witnesses"]
    rows = [(id, "witness" if id in witnesses else "voter") for id in members["voters"]]
    rows += [(id, "voter that leaves") for id in members["outgoing"] if id not in members["voters"]]
    soon = {id: "learner, soon a witness" if id in witnesses else "learner, soon a voter" for id in members["joining"]}
    rows += [(id, soon.get(id, "learner")) for id in members["learners"]]
    output.table(("id", "is"), rows)
