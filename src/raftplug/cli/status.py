"""`raftplug status`: the leader, the number of failures that the group survives, and a row per node."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final

import click

from raftplug.cli import options, output
from raftplug.client.status import COLUMNS, has_quorum, own_problems
from raftplug.errors import RaftplugError
from raftplug.problems import problems_in

if TYPE_CHECKING:
    from raftplug.client.client import Client

_COLUMNS: Final = (*COLUMNS, "liveness", "problems")
_OF_SERVICES: Final = ("url", "state", "restarts", "error")
_SIZES: Final = ("state", "quota", "history", "log", "snapshot", "sessions")
_WATCH_S: Final = 1.0


@click.command("status")
@options.request_options(3.0)  # The whole command takes less than 5 s.
@click.option("--watch", is_flag=True, help="Refresh every second until Ctrl-C.")
def command(target: options.Target, timeout: float, as_json: bool, watch: bool) -> None:
    """Show the leader, quorum and nodes of a group.

    Works without a leader. Unknown values are shown as a dash, or as null with --json. LAST, COMMIT and APPLIED are log
    indexes. LAG is the number of entries that a node is behind the leader. CONTACT_MS is the time since a follower
    heard from the leader or, for an unresponsive node, since another node heard from it. LIVENESS is the
    failure detector's verdict: alive, suspect, or dead once several nodes miss it.

    An unresponsive node is retried until --timeout, unless the other nodes have lost contact with it too. Its row shows
    "no answer here, but n1 hears it" (running, but unreachable from this client), "down" (unreachable from all
    responding nodes) or "no answer" (state unknown). The code and remedy of each problem follow the table.

    A second table shows each node's sizes: the state and its quota (max_state_bytes), the state machine's history, the
    log, the last snapshot, and the results cached in sessions. With --json they are bytes, under "sizes".

    \b
    Exit codes: 0 a quorum of voters is up; 1 no quorum, or no node was found; 2 usage error.

    \b
    Example:
      raftplug status --redis redis://localhost:6379 --group accounts
    """
    with target.connect() as client:
        if watch:
            _watch(client, timeout, as_json)
        status = client.status(timeout=timeout)
        _show(status, as_json)
    if not has_quorum(status):
        raise click.exceptions.Exit(1)


def _watch(client: Client, timeout: float, as_json: bool) -> None:
    while True:
        try:
            status = client.status(timeout=timeout)
        except RaftplugError as error:
            output.error(output.with_options(str(error)))  # The next attempt may succeed.
        else:
            if not as_json:
                click.clear()
            _show(status, as_json)
        time.sleep(_WATCH_S)


def _show(status: dict[str, Any], as_json: bool) -> None:
    if as_json:
        output.emit_json(status)
        return
    click.echo(output.clean(headline(status)))
    rows = [{**node, "problems": list(map(output.with_options, node["problems"]))} for node in status["nodes"]]
    output.table(_COLUMNS, [[row.get(column) for column in _COLUMNS] for row in rows])
    remedies: dict[str, list[str]] = {}
    for node in status["nodes"]:
        for remedy in dict.fromkeys(f"[{each.code}]: {each.remedy}" for each in problems_in(node)):
            remedies.setdefault(remedy, []).append(str(node["id"]))
    for remedy, ids in remedies.items():
        click.echo(output.clean(f"remedy for {', '.join(ids)} {remedy}"))
    for node in status["nodes"]:
        for note in node.get("notes", []):
            click.echo(output.clean(f"{node['id']}: {note}"))
    sizes = [[node["id"], *_sizes(node["sizes"])] for node in status["nodes"] if node.get("sizes")]
    if sizes:
        output.table(("node", *_SIZES), sizes)
    services = [
        [node["id"], *map(each.get, _OF_SERVICES)] for node in status["nodes"] for each in node.get("services", [])
    ]
    if services:
        output.table(("node", *_OF_SERVICES), services)


def _sizes(sizes: dict[str, int]) -> list[str | None]:
    known = {**sizes, "quota": sizes.get("quota") or None}  # 0 stands for no quota.
    return [output.size(known.get(name)) for name in _SIZES]


def headline(status: dict[str, Any]) -> str:
    """The first line: leader, term, quorum and the number of failures that the group survives, or what it waits for.

    Args:
        status: as `Client.status` returns it.
    """
    needed, reachable = status["quorum"]["needed"], status["quorum"]["reachable"]
    up = f"{reachable} of {len(status['nodes'])} up"
    ours = own_problems(status)
    if needed is None and ours:
        return f"group {status['group']}: state unknown, no node is reachable from this client: {ours[0]}"
    if needed is None:
        return f"group {status['group']}: waiting for quorum: {up}"
    if reachable < needed:
        return f"group {status['group']}: waiting for quorum: {up}, {needed} needed"
    if status["leader"] is None:
        return f"group {status['group']}: no leader: an election is under way, {up}"
    more = reachable - needed
    survives = "survives no more failures" if not more else f"survives {more} more failure{'s' if more > 1 else ''}"
    return (
        f"group {status['group']}: leader {status['leader']}, term {status['term']}, quorum {needed}, {up}, {survives}"
    )
