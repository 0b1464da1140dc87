"""`raftplug groups`: shows and changes the cluster's list of groups."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from raftplug.cli import options, output
from raftplug.cli.many_groups import ManyGroups, configured_group
from raftplug.errors import InvalidArgument

if TYPE_CHECKING:
    from raftplug.client.client import Client

_COLUMNS = ("name", "machine", "state", "nodes")


@click.group("groups")
def command() -> None:
    """List, add and remove the groups of a cluster.

    To add a group, put it into every node's configuration and restart the nodes one at a time. Once a majority is
    configured for the group, the cluster bootstraps it on the current members. A group name that has existed before is
    never bootstrapped again.

    \b
    Example:
      raftplug groups list --redis redis://localhost:6379
    """


def _asks_cluster(function: Callable[..., None]) -> Callable[..., None]:
    """Add the options for a subcommand whose request any group can serve.

    The subcommand receives a `client`.  The list of groups is printed after it returns.
    """

    @functools.wraps(function)
    def ask(*, url: Any, prefix: str, key: Any, timeout: float, as_json: bool, **others: Any) -> None:
        cluster, name = ManyGroups(url, prefix, key, timeout), others.get("name", "")
        placement = cluster.placement(configured_group() or name)
        placement.pop(name, None)
        if not placement:
            raise InvalidArgument(
                f"{name!r} is the only group that runs, and a cluster needs one: add another group before you remove it"
            )
        with cluster.connect(cluster.ask_list(placement)[0]) as client:
            function(client=client, timeout=timeout, **others)
            _show(client.groups(timeout), as_json)

    return options.redis(options.prefix(options.key(options.timeout(30.0)(options.as_json(ask)))))


def _show(groups: list[dict[str, Any]], as_json: bool) -> None:
    if as_json:
        output.emit_json({"groups": groups})
    else:
        rows = [{**each, "nodes": ", ".join(map(str, each["nodes"]))} for each in groups]
        output.table(_COLUMNS, [[row[column] or None for column in _COLUMNS] for row in rows])


@command.command("list", short_help="List the groups, their state machines and their nodes.")
@_asks_cluster
def list_(client: Client, timeout: float) -> None:
    """List the groups, with their state machines and the nodes that are configured for them.

    A group's state is one of: active, not started (it has data, but no node is configured for it), waiting (it is not
    bootstrapped yet), or removed.

    \b
    Example:
      raftplug groups list --redis redis://localhost:6379
    """


@command.command("add", short_help="Allow nodes to create a group, or undo its removal.")
@click.argument("name", type=options.GROUP, metavar="NAME")
@_asks_cluster
def add(name: str, client: Client, timeout: float) -> None:
    """Allow nodes without --bootstrap to create a group, or undo its removal.

    Afterwards, restart the nodes with the group in their configuration. A removed group comes back with its data.

    \b
    Example:
      raftplug groups add locks --redis redis://localhost:6379
    """
    client.add_group(name, timeout)


@command.command("remove")
@click.argument("name", type=options.GROUP, metavar="NAME")
@click.option("--force", is_flag=True, help="Stop the group on the nodes that are still configured for it.")
@_asks_cluster
def remove(name: str, force: bool, client: Client, timeout: float) -> None:
    """Remove a group from the cluster.

    First take the group out of the nodes' configuration and restart them, or use --force. The group's data stays on
    disk, so `raftplug groups add` undoes the removal.

    \b
    Example:
      raftplug groups remove locks --redis redis://localhost:6379
    """
    client.remove_group(name, timeout, force=force)
