"""`raftplug status`: shows the leader, how many failures the group can survive, the nodes and all groups."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import click
from click.core import ParameterSource

from raftplug.cli import options, output
from raftplug.cli.commands.status.search import Search
from raftplug.client.status.groups import unavailable
from raftplug.client.status.merge import COLUMNS, has_quorum, own_problems
from raftplug.errors import RaftplugError
from raftplug.problems import problems_in
from raftplug.wire.key_report import describe_rotation, describe_traffic

_COLUMNS: Final = (*COLUMNS, "liveness")
_OPTIONAL: Final = ("contact_ms", "commit", "core", "applied", "term")  # Dropped in this order to make the table fit.
_OF_SERVICES: Final = ("url", "state", "restarts", "error")
_SIZES: Final = ("state", "quota", "history", "log", "snapshot", "sessions")
_OF_HOSTS: Final = ("node", "addresses", "disk_free", "certificate_expires", "machine_version", "code")
_OF_SCRUBS: Final = ("node", "last_scrub", "damage_found", "repairs")
_OF_GROUPS: Final = ("group", "state", "leader", "term", "up", "machine", "machine_version", "problems")
_OBSTACLES: Final = {"no_leader": "no leader: an election is under way", "code_needed": "stopped: it needs other code"}
_MAX_GROUPS: Final = 20
_WATCH_S: Final = 1.0
_NOT_STARTED: Final = (
    "The data is kept, but no node was given --group NAME=MACHINE for it. "
    "`raftplug dev` skips a machine that does not load: see its warnings, or `raftplug plugins`."
)


@click.command("status")
@options.target_without_hints
@options.timeout(3.0)  # The whole command takes less than 5 s.
@options.as_json
@click.option("--watch", is_flag=True, help="Refresh every second until Ctrl-C.")
@click.option("--details", is_flag=True, help="Show all columns and tables in a terminal too, as when output is piped.")
@click.option("--all-groups", is_flag=True, help="Exit with code 1 unless every group can acknowledge a write.")
def command(
    target: options.Target, timeout: float, as_json: bool, watch: bool, details: bool, all_groups: bool
) -> None:
    """Show the health of the nodes and of all groups.

    In a terminal, the command shows a summary: the nodes, their problems, and the table of groups if any group is not
    ok. With --details, or when the output is piped, it shows everything described below. It works without a leader.
    Unknown values are shown as a dash, or as null with --json.

    The first line and the first two tables describe one group: the one given by --group, or else the configured one.
    If neither is set and no group is named default, they describe the cluster's first group, and --all-groups is
    implied.

    A voter counts as up only if its acknowledgements reach the leader. "Survives" is how many more nodes can fail, no
    matter which ones; with --json it is "survives", which is null if the group cannot accept writes.

    In the first table, LAST, COMMIT and APPLIED are log indexes. LAG is the number of entries by which a node is behind
    the leader. CONTACT_MS is the time since a follower heard from the leader or, for an unresponsive node, since
    another node heard from it. LIVENESS is the failure detector's verdict: alive, suspect, or dead once several nodes
    have stopped hearing from it.

    An unresponsive node is retried until --timeout, unless the other nodes have lost contact with it too. Its row shows
    "running, but unreachable from this client" (another node hears from it), "down" (unreachable from all
    responding nodes) or "no answer" (state unknown). The code and remedy of each problem follow the table.
    With --json, unresponsive learners are under "silent_learners" instead of "nodes".

    The second table shows each node's sizes: the state and its quota (max_state_bytes), the state machine's history,
    the log, the last snapshot, and the results cached in sessions. With --json they are in bytes, under "sizes".

    Further tables show each node's addresses, free disk space, earliest certificate expiry, and installed state machine
    version and code. The groups come next, least healthy first: at most 20, or 100 with --json. A group that is waiting
    to be bootstrapped does not affect the exit code.

    The line "traffic" says whether messages are encrypted. Another line appears while a rotation of the cluster key is
    unfinished. With --json, each node has a "keys" field.

    A conflict means that a group has two logs: two leaders in one term, leaders with no voter in common, or two running
    clusters. With --json, conflicts are listed under "conflicts".

    \b
    Exit codes: 0 the group can acknowledge a write; 1 it cannot, a conflict, or no node found; 2 usage error.
    With --json, "obstacle" has the code, text and remedy of whatever prevents writes, or is null.

    \b
    Example:
      raftplug status --redis redis://localhost:6379 --group accounts
    """
    is_named = click.get_current_context().get_parameter_source("group") is not ParameterSource.DEFAULT
    with target.connect() as client:

        def ask() -> dict[str, Any]:
            return Search(target, is_named, timeout).status(client, all_groups)

        def show(status: dict[str, Any]) -> None:
            if as_json:
                output.emit_json(status)
            elif details or not output.is_terminal():
                _show_details(status)
            else:
                _show_summary(status)

        if watch:
            _watch(ask, show, as_json)
        status = ask()
        show(status)
    if status.get("conflicts") or (status["obstacle"] and not status.get("waiting")):
        raise click.exceptions.Exit(1)
    if (all_groups or status["group"] != target.group) and (unavailable(status) or not status["groups"]):
        raise click.exceptions.Exit(1)


def _watch(ask: Callable[[], dict[str, Any]], show: Callable[[dict[str, Any]], None], as_json: bool) -> None:
    while True:
        try:
            status = ask()
        except RaftplugError as error:
            output.error(output.with_options(str(error)))  # The next attempt may succeed.
        else:
            if not as_json:
                click.clear()
            show(status)
        time.sleep(_WATCH_S)


def _show_summary(status: dict[str, Any]) -> None:
    """Print a few lines for a healthy cluster, and more for whatever needs attention."""
    output.say(headline(status))
    _show_nodes(status, _OPTIONAL)
    groups = status.get("groups", [])
    if any(group["state"] != "ok" or group["problems"] for group in groups):
        _gap()
        _show_groups(status, optional=("machine_version", "machine", "term"))
    elif len(groups) > 1:
        names = [group["name"] for group in groups[:_MAX_GROUPS]]
        more = (status.get("group_count") or len(groups)) - len(names)
        output.say(f"groups that are ok: {', '.join(names)}" + (f", and {more:,} more" if more > 0 else ""))


def _show_details(status: dict[str, Any]) -> None:
    output.say(headline(status))
    _show_nodes(status)
    sizes = [[node["id"], *_sizes(node["sizes"])] for node in status["nodes"] if node.get("sizes")]
    if sizes:
        _gap()
        output.table(("node", *_SIZES), sizes)
    services = [
        [node["id"], *map(each.get, _OF_SERVICES)] for node in status["nodes"] for each in node.get("services", [])
    ]
    if services:
        _gap()
        output.table(("node", *_OF_SERVICES), services)
    hosts = [_host(node, status.get("machine")) for node in status["nodes"]]
    if any(cell for host in hosts for cell in host[1:]):
        _gap()
        output.table(_OF_HOSTS, hosts)
    scrubs = [_scrub(node) for node in status["nodes"]]
    if any(cell for scrub in scrubs for cell in scrub[1:]):
        _gap()
        output.table(_OF_SCRUBS, scrubs)
    _show_traffic(status)  # Not at the end, since scripts may read the last line.
    _gap()
    _show_groups(status)
    if status.get("backup_ms"):
        output.say(f"last backup of group {status['group']}: {_date(status['backup_ms'] // 1000)}")
    if status.get("cluster"):
        output.say(f"cluster {status['cluster']}")


def _show_traffic(status: dict[str, Any]) -> None:
    reports = {str(node["id"]): node.get("keys") for node in status["nodes"]}
    if any(keys is not None for keys in reports.values()):
        _gap()
        output.say(f"traffic: {describe_traffic(reports)}")
    if revoked := {name for node in status["nodes"] for name in node.get("revoked", ())}:
        output.say(f"revoked client keys: {', '.join(sorted(revoked))}")
    if rotation := describe_rotation(reports):
        output.say(f"unfinished key rotation: {rotation}")


def _gap() -> None:
    """Print an empty line between two sections, in a terminal only."""
    if output.is_terminal():
        output.echo()


def _show_nodes(status: dict[str, Any], optional: Sequence[str] = ()) -> None:
    """Print the table of nodes, then remedies and notes.  In a terminal, problems go below the table, not in it."""
    members = [*status["nodes"], *(status.get("silent_learners") or ())]
    rows = [{**node, "problems": list(map(output.with_options, node["problems"]))} for node in members]
    columns = _COLUMNS if output.is_terminal() else (*_COLUMNS, "problems")
    if rows:
        output.table(columns, [[row.get(column) for column in columns] for row in rows], optional)
    if output.is_terminal() and any(row["problems"] for row in rows):
        _gap()
        for text, ids in _nodes_by_text(rows, lambda row: row["problems"]).items():
            output.say(f"{ids}: {text.removesuffix('.')}.")
    for remedy, ids in _nodes_by_text(members, _remedies).items():
        output.say(f"remedy for {ids} {remedy}")
    for node in status["nodes"]:
        for note in node.get("notes", []):
            output.say(f"{node['id']}: {note}")


def _remedies(node: dict[str, Any]) -> list[str]:
    return [f"[{problem.code}]: {problem.remedy}" for problem in problems_in(node)]


def _nodes_by_text(nodes: list[dict[str, Any]], texts_of: Callable[[dict[str, Any]], list[str]]) -> dict[str, str]:
    """Return each text once, with the ids of the nodes that have it."""
    found: dict[str, list[str]] = {}
    for node in nodes:
        for text in dict.fromkeys(texts_of(node)):
            found.setdefault(text, []).append(str(node["id"]))
    return {text: ", ".join(ids) for text, ids in found.items()}


def _machine_version(machine: str | None, version: Any) -> Any:
    """Format a state machine's version for display.

    The "sqlite" state machine's version is SQLite's version number followed by a two-digit revision, and is shown like
    3.50.4-r2.  Other versions are returned unchanged.
    """
    is_sqlite = str(machine).partition(".")[0] in ("sqlite", "raftplug_sqlite")
    if not is_sqlite or not isinstance(version, int) or version < 10**8:
        return version
    return f"{version // 10**8}.{version // 10**5 % 1000}.{version // 100 % 1000}-r{version % 100}"


def _host(node: dict[str, Any], machine: str | None) -> list[Any]:
    disk, dates = node.get("disk"), [each["expires"] for each in node.get("certificates", ())]
    return [
        node["id"],
        [each for each in (node.get("address"), *node.get("urls", ())) if each],
        disk and f"{output.size(disk['free'])} of {output.size(disk['total'])}",
        _date(min(dates)) if dates else None,
        _machine_version(machine, node.get("machine_version")),
        node.get("code"),
    ]


def _scrub(node: dict[str, Any]) -> list[Any]:
    last_ms = (node.get("scrub") or {}).get("last_ms")
    damage = node.get("damage") or {}
    return [node["id"], last_ms and _date(last_ms // 1000), damage.get("findings"), damage.get("repairs")]


def _show_groups(status: dict[str, Any], optional: Sequence[str] = ()) -> None:
    groups = status.get("groups", [])[:_MAX_GROUPS]
    if groups:
        output.table(_OF_GROUPS, [_group(each) for each in groups], optional)
    if groups and (more := (status.get("group_count") or 0) - len(groups)) > 0:
        output.echo(f"and {more:,} more groups")
    if stopped := [each["name"] for each in groups if each["state"] == "not started"]:
        output.say(f"not started: {', '.join(stopped)}. {_NOT_STARTED}")
    explained = {each.code for node in status["nodes"] for each in problems_in(node)}
    for group in groups:
        for each in group["problems"]:
            if each["code"] not in explained:
                explained.add(each["code"])
                output.say(output.with_options(f"group {group['name']}, {each['node']}: {each['text']}"))
                output.say(f"remedy [{each['code']}]: {each['remedy']}")


def _group(row: dict[str, Any]) -> list[Any]:
    up = f"{row['up']} of {len(row['voters'])}" if row["voters"] else None
    codes = list(dict.fromkeys(each["code"] for each in row["problems"]))
    version = _machine_version(row["machine"], row["machine_version"])
    return [row["name"], row["state"], row["leader"], row["term"], up, row["machine"], version, codes]


def _date(seconds: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(min(max(0, seconds), 1 << 38)))


def _sizes(sizes: dict[str, int]) -> list[str | None]:
    known = {**sizes, "quota": sizes.get("quota") or None}  # 0 stands for no quota.
    return [output.size(known.get(name)) for name in _SIZES]


def headline(status: dict[str, Any]) -> str:
    """Return the first line of the status: leader, term, quorum and survivable failures, or what the group waits for.

    Args:
        status: as `Client.status` returns it.
    """
    needed, reachable = status["quorum"]["needed"], status["quorum"]["reachable"]
    count = sum(node.get("role") != "learner" for node in status["nodes"])
    up = f"{count} up, voters unknown" if reachable is None else f"{reachable} of {count} up"
    ours = own_problems(status)
    for each in status.get("conflicts", ()):
        return f"group {each['group']}: conflict: {each['text']}"
    if status.get("waiting"):
        return f"group {status['group']}: waiting to be founded"
    if needed is None and ours:
        return f"group {status['group']}: state unknown, no node is reachable from this client: {ours[0]}"
    if needed is None:
        return f"group {status['group']}: waiting for quorum: {up}"
    if not has_quorum(status):
        return f"group {status['group']}: waiting for quorum: {up}, {needed} needed"
    if obstacle := status.get("obstacle"):
        return f"group {status['group']}: {_OBSTACLES.get(obstacle['code'], obstacle['text'])}, {up}"
    more = status["survives"]
    survives = "survives no more failures" if not more else f"survives {more} more failure{'s' if more > 1 else ''}"
    return (
        f"group {status['group']}: leader {status['leader']}, term {status['term']}, quorum {needed}, {up}, {survives}"
    )
