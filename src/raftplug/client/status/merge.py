"""Merges the status responses of a group's nodes (`rows`, by node id) into one report, with a row for each node.

A node that did not respond is called *silent*.  It is diagnosed from three facts: whether the other nodes hear from it,
the age of its discovery record, and any problems of the client's own transport.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

from raftplug.base.ids import Id, listed
from raftplug.client.status.conflicts import conflict_in, with_conflicts
from raftplug.client.status.groups import merge_groups, summaries_in, views_of_groups
from raftplug.problems import Problem, coded, columns, fitted, problems_in
from raftplug.wire.key_report import keys_in
from raftplug.wire.obstacle import (
    NOT_ACKNOWLEDGING,
    OF_DISK,
    OF_VOTER,
    WAITING,
    acknowledging,
    failures_survived,
    judge,
    remedied,
)
from raftplug.wire.overview import GroupRow

COLUMNS: Final = ("id", "role", "term", "last", "commit", "applied", "lag", "contact_ms", "core", "version")
"""The columns of a node's row, besides "problems", "problem_details", and optional ones such as "liveness"."""
INFO: Final = ("machine", "machine_version", "protocol", "epoch")
"""The fields of a node's response that describe the group."""
_FRESH_MS: Final = 5_000.0
"""A node is probably running if its discovery record is at most this old.  Nodes renew their records every 3 s."""
_SINCE_MS: Final = 1_000.0
"""The margin for clock skew: a record counts as written after the last contact if it is newer by more than this."""
_OF_VOTERS: Final = ("voter_dead", "voter_unreachable")
_NAMED: Final = 3
# raftplug-http also looks for this prefix.
_OURS: Final = "this client: "
_JOINING: Final = Problem(
    "not_member", "has a new data directory, and has not stored the membership yet", "If this persists, see its log."
)
_LOST: Final = Problem("directory_empty", "is running with a new data directory, so it does not vote")
_LOST_WITH_QUORUM: Final = Problem(
    _LOST.code,
    _LOST,
    "Start the node with its original data directory. If that directory is lost, so is the quorum: use "
    "`raftplug members recover` on the node with the longest log, or restore a backup.",
)
_OTHER_KEY: Final = (
    "Give this node the cluster key that the other nodes sign with, and send it SIGHUP or restart it. It may have "
    "missed a step of a key rotation."
)


def merge_status(
    group: str,
    rows: Mapping[Id, dict[str, Any]],
    silent: set[Id],
    ages_ms: Mapping[Id, float] | None = None,
    problems: Sequence[str] = (),
    empty: Collection[Id] = (),
) -> dict[str, Any]:
    """Merge the nodes' status responses into one report, as `raftplug status --json` prints it.

    Args:
        group: the group's name.
        rows: each node's response, by node id.
        silent: the nodes that did not respond.  Such a node is listed if it is a voter, or if no node responded.
        ages_ms: the age of each node's discovery record, where it is known.
        problems: the problems of the client's own transport, which may explain why nodes did not respond.
        empty: the nodes that run on a new data directory.
    """
    leaders = [row for row in rows.values() if row.get("role") == "leader"]
    leader = max(leaders, key=lambda row: _measured(row, "term"), default=None)
    reference = leader or max(
        rows.values(), key=lambda row: (_measured(row, "term"), _measured(row, "commit")), default={}
    )
    voters, learners = members_in(reference, "voters"), members_in(reference, "learners")
    rows = {**{id: _joining_row(group, id, reference) for id in learners if id in empty}, **rows}
    needed = len(voters) // 2 + 1 if voters else None
    leader_id = leader.get("id") if leader else None
    term = reference.get("term")
    if leader is None and needed is not None:
        # The leader may be running, although its response has not reached this client.  If a quorum names the same
        # node as leader in this term, report that node as the leader.
        followed = Counter(row.get("leader") for row in rows.values() if row.get("term") == term)
        name, count = followed.most_common(1)[0]
        if name is not None and name not in rows and count >= needed:
            leader_id = name
    nodes, empty = [], set(empty).difference(rows)
    outgoing = members_in(reference, "outgoing")
    missing = {id for id in (*voters, *outgoing) if not (id in rows or is_heard(rows, id))}
    like = {**reference, "no_quorum": needed is not None and len(set(voters) - missing - empty) < needed}
    for id in sorted({*rows, *voters} if rows else silent, key=_order):
        row = rows.get(id)
        if row is None:
            silent_row = _silent_row(id, rows, (ages_ms or {}).get(id), problems, like)
            if id in empty:
                is_lost = needed is not None and len(set(voters) - empty) < needed
                silent_row |= columns(fitted([_LOST_WITH_QUORUM if is_lost else _LOST], reference))
            nodes.append(silent_row | _host(id, {}, reference))
            continue
        shown = {column: row.get(column) for column in COLUMNS}
        if shown["role"] == "follower":  # Distinguish witnesses and learners from ordinary followers.
            shown["role"] = "witness" if row.get("witness") else "learner" if id in learners else "follower"
        shown["lag"] = None  # Ignore the node's own figure, which is only as recent as its last append.
        if leader is not None and _measured(leader, "commit") >= 0 <= _measured(row, "applied"):
            # The entries that the leader has committed and this node has not applied.
            shown["lag"] = max(0, _measured(leader, "commit") - _measured(row, "applied"))
        peers = _peer_states(row)
        if peers:
            shown["peer_states"] = peers
        # Nodes report unreachable voters as a problem.  Show that problem only if a peer that this node cannot reach
        # has responded to the client.  A voter that did not respond already has its own row that says so.
        is_news = any(not peer.get("reachable") and peer["id"] in rows for peer in peers)
        shown.update(columns(each for each in problems_in(row) if is_news or each.code not in _OF_VOTERS))
        if notes := _texts(row, "notes"):
            shown["notes"] = notes
        match row.get("services"):
            case [dict(), *_] as services:
                shown["services"] = [each for each in services if isinstance(each, dict)]
        if isinstance(row.get("metrics"), dict):
            shown["metrics"] = row["metrics"]
        if isinstance(row.get("sizes"), dict):
            shown["sizes"] = {name: size for name, size in row["sizes"].items() if type(size) is int}
        nodes.append(shown | _host(id, row, reference))
    if any("peer_states" in row for row in rows.values()):
        for node in nodes:
            node["liveness"] = _state(rows, node["id"])
    unacknowledging = set(members_in(leader or {}, "unacknowledging")).intersection([*voters, *outgoing]) - missing
    for node in nodes:
        _add_key_refusal(node, rows)
        _add_revocations(node, rows)
        if node["id"] in unacknowledging:
            _add_missing_acknowledgements(node, leader_id)
    codes = {id: {NOT_ACKNOWLEDGING} for id in unacknowledging}  # An unresponsive voter that is leaving has no row.
    codes |= {node["id"]: {each.code for each in problems_in(node)} for node in nodes}
    # A node counts as running if at least one other node hears from it, unless its replica has stopped.
    running = [id for id in voters if id not in missing | empty and "group_failed" not in codes.get(id, ())]
    are_voters_known = bool(voters) or not rows
    up = acknowledging(voters, missing, codes)
    obstacle = remedied(judge(voters, leader_id, missing, codes), problems_in(leader or {})) or _obstacle_at(leader)
    if rows and all(row.get("waiting") for row in rows.values()):
        obstacle = WAITING
    witnesses = members_in(reference, "witnesses") or [id for id, row in rows.items() if row.get("witness")]
    unheard = {id: _unheard_by(row) for id, row in rows.items()}
    # Disk problems and a new data directory keep a node from voting in all groups, not only in this one.
    of_nodes = {id: each.intersection(OF_DISK) for id, each in codes.items()} | {id: {_LOST.code} for id in empty}
    summaries = summaries_in(rows)
    status: dict[str, Any] = {
        "group": group,
        "leader": leader_id,
        "term": term,
        **{name: reference[name] for name in INFO if name in reference},
        "quorum": {"needed": needed, "reachable": len(up) if are_voters_known else None},
        "voters_running": len(running) if are_voters_known else None,
        "survives": None if obstacle else failures_survived(voters, outgoing, witnesses, missing, codes, unheard),
        "obstacle": obstacle and obstacle.plain(),
        "nodes": nodes,
        **_cluster(rows, reference, merge_groups(rows, summaries, missing, of_nodes)),
    }
    # Silent learners get a separate key, because consumers of "nodes" assume that a row without a response is a voter.
    if absent := sorted(set(learners).difference(rows), key=_order):
        status["silent_learners"] = [_learner_row(id, rows, (ages_ms or {}).get(id)) for id in absent]
    views = views_of_groups(summaries) | {group: {id: _view(group, id, row) for id, row in rows.items()}}
    return with_conflicts(status, filter(None, (conflict_in(name, views[name]) for name in sorted(views))))


def _add_key_refusal(node: dict[str, Any], rows: Mapping[Id, dict[str, Any]]) -> None:
    """Add a problem to a node's row if peers report that the node rejects their cluster key."""
    refused = [str(id) for id in sorted(rows, key=_order) if node["id"] in members_in(rows[id], "key_refused_by")]
    if refused:
        text = f"refuses frames that its cluster key did not sign, and does not hear from {listed(refused)}"
        node.update(columns([Problem("frames_refused", text, _OTHER_KEY), *problems_in(node)]))


def _add_revocations(node: dict[str, Any], rows: Mapping[Id, dict[str, Any]]) -> None:
    """Add to the report row `node` the names of the client keys that this node has revoked.

    Also add a problem if this node still accepts a key that another node has revoked.
    """
    names = {name for row in rows.values() for name in _texts(row, "revoked")}
    if not names or "keys" not in rows.get(node["id"], ()):
        return
    node["revoked"] = _texts(rows[node["id"]], "revoked")
    if missing := names.difference(node["revoked"]):
        text = f"still accepts client keys that another node has revoked: {listed(missing)}"
        node.update(columns([*problems_in(node), Problem("revocation_missing", text)]))


def _add_missing_acknowledgements(node: dict[str, Any], leader: Id | None) -> None:
    """Add a problem to the row of a voter whose acknowledgements do not reach the leader, or are far behind.

    Nothing is added if the row already has a problem that keeps the voter from counting towards a quorum.
    """
    problems = problems_in(node)
    if not any(each.code in OF_VOTER for each in problems):
        text = f"does not count as up: its acknowledgements do not reach the leader {leader}, or are far behind"
        node.update(columns([*problems, Problem(NOT_ACKNOWLEDGING, text)]))


def _joining_row(group: str, id: Id, told: Mapping[str, Any]) -> dict[str, Any]:
    """Build a substitute response for a joining learner, which cannot respond to clients yet.

    `told` is another node's response, which may include the problem that the learner has reported to that node.
    """
    problem = _JOINING
    for each in told["joining"] if isinstance(told.get("joining"), list) else ():
        match each:
            case [peer, str(code), str(text)] if peer == id:
                problem = Problem(code, text)
    row = GroupRow(group, "degraded", "", problems=[[problem.code, str(problem), problem.remedy]])
    return {"id": id, "role": "follower", "overview": {"counts": {}, "rows": [list(row)]}, **columns([problem])}


def _obstacle_at(leader: Mapping[str, Any] | None) -> Problem | None:
    """Return the reason why the group cannot accept writes, if only the leader can tell; otherwise None.

    `leader` is the leader's status response.  If it is None, the reason is that the leader does not answer the client.

    The leader may know more than the client: for example, it may not hear from voters that this client does hear from.
    """
    match leader:
        case None:
            return Problem("node_unreachable", "the leader does not answer this client")
        case {"obstacle": {"code": str(code), "text": str(text), "remedy": str(remedy)}}:
            return Problem(code, text, remedy)
    return None


def _view(group: str, id: Id, row: Mapping[str, Any]) -> GroupRow:
    leader = id if row.get("role") == "leader" else None
    return GroupRow(group, "unknown", "", leader=leader, term=_measured(row, "term"), voters=members_in(row, "voters"))


def _cluster(rows: Mapping[Id, dict[str, Any]], reference: Mapping[str, Any], groups: dict[str, Any]) -> dict[str, Any]:
    """Return the cluster-wide fields of the report.

    `reference` is the preferred response: the leader's, or else that of the most up-to-date node.  `groups` has the
    already computed fields "groups" and "group_count".
    """
    described = [row for row in (reference, *rows.values()) if "overview" in row]
    if not described:
        return {} if rows else groups  # Callers expect "groups" even if no node has responded.
    return {
        "cluster": described[0].get("cluster"),
        "waiting": all(row.get("waiting") for row in rows.values()),
        "backup_ms": _number(described[0], "backup_ms"),
        **groups,
    }


def _host(id: Id, row: Mapping[str, Any], reference: Mapping[str, Any]) -> dict[str, Any]:
    """Return details about a node's host: addresses, disk space, integrity checks ("scrub"), keys and certificates.

    `row` is the node's status response, and is empty if it did not respond.  The cluster stores every node's URLs, so
    those can also come from `reference`, the response of the leader or else of the most up-to-date node.
    """
    found: dict[str, Any] = {
        "address": None,
        "urls": [],
        "disk": None,
        "certificates": [],
        "keys": keys_in(row),
        "scrub": None,
        "damage": None,
    }
    for urls in (each.get("addresses") for each in (reference, row)):
        if isinstance(urls, dict) and str(id) in urls:
            found["urls"] = _texts(urls, str(id))
    match row:
        case {"address": str(address)}:
            found["address"] = address
    match row:
        case {"disk": {"free": int(free), "total": int(total)}}:
            found["disk"] = {"free": free, "total": total}
    match row:
        case {"scrub": {"last_ms": int() | None as last_ms, "interval_ms": int(interval_ms), "running": bool(running)}}:
            found["scrub"] = {"last_ms": last_ms, "interval_ms": interval_ms, "running": running}
    match row:
        case {"damage": {"findings": int(findings), "repairs": int(repairs)}}:
            found["damage"] = {"findings": findings, "repairs": repairs}
    match row:
        case {"archive": {"directory": str(directory), "lag_ms": int(lag_ms), "dropped": int(dropped)}}:
            found["archive"] = {"directory": directory, "lag_ms": lag_ms, "dropped": dropped}
    for each in row["certificates"] if isinstance(row.get("certificates"), list) else ():
        match each:
            case {"file": str(file), "expires": int(expires)}:
                found["certificates"].append({"file": file, "expires": expires})
    for field, kind in ("code", str), ("replica", str), ("ready", bool):
        found[field] = row[field] if type(row.get(field)) is kind else None
    return {**found, "machine_version": _number(row, "installed_machine_version")}


def _number(row: Mapping[str, Any], column: str) -> int | None:
    value = row.get(column)
    return value if type(value) is int else None


def info_in(row: object) -> dict[str, Any]:
    """Extract the result of `Client.info` from one node's status response."""
    return {name: row.get(name) if isinstance(row, dict) else None for name in INFO}


def is_heard(rows: Mapping[Id, dict[str, Any]], id: Id) -> bool:
    """Return whether at least one of the nodes that responded hears from the node `id`."""
    return bool(_contacts(rows, id)[0])


def has_quorum(status: Mapping[str, Any]) -> bool:
    """Return whether a `merge_status` report shows that a quorum of voters is running.

    A running voter counts even if it does not acknowledge log entries, so the group may still be unable to commit.
    """
    needed, running = status["quorum"]["needed"], status["voters_running"]
    return needed is not None and running is not None and running >= needed


def own_problems(status: Mapping[str, Any]) -> list[str]:
    """Extract the problems of the client's own transport from a `merge_status` report."""
    texts = [text for node in status["nodes"] if node["role"] is None for text in node["problems"]]
    return list(dict.fromkeys(text.removeprefix(_OURS) for text in texts if text.startswith(_OURS)))


def _silent_row(
    id: Id, rows: Mapping[Id, dict[str, Any]], age_ms: float | None, problems: Sequence[str], like: Mapping[str, Any]
) -> dict[str, Any]:
    """Build the row for a node that did not respond.

    The node is shown as "down" if the other nodes do not hear from it either, and as "no answer" if that is unknown.

    Args:
        id: the node's id.
        rows: the responses of the other nodes.
        age_ms: how long ago the node last announced itself in a discovery record; None if that is unknown.
        problems: the problems of the client's own transport, which are added to the row as possible causes.
        like: another node's response.  The suggested remedy assumes that both nodes are configured alike.
    """
    hear, miss, contact_ms = _contacts(rows, id)
    fresh = age_ms is not None and age_ms <= _FRESH_MS
    announced = f"it announced itself {(age_ms or 0) / 1000:.0f} s ago"
    code = "node_unreachable"
    if hear:
        text = f"running, but unreachable from this client: its messages reach {_named(hear)}"
    elif not miss:
        code, text = "node_silent", f"no answer; {announced}" if fresh else "no answer"
    elif fresh and contact_ms is not None and (age_ms or 0) + _SINCE_MS < contact_ms:
        text = f"cut off: no response to this client or to {_named(miss)}, although {announced}"
    else:
        code, text = "node_down", f"down: no response to this client or to {_named(miss)}"
    about_us = [Problem(each.code, f"{_OURS}{each}", each.remedy) for each in coded("transport", problems)]
    found = columns(fitted([Problem(code, text), *about_us], like))
    return {**dict.fromkeys(COLUMNS), "id": id, "contact_ms": contact_ms, **found}


def _learner_row(id: Id, rows: Mapping[Id, dict[str, Any]], age_ms: float | None) -> dict[str, Any]:
    row = _silent_row(id, rows, age_ms, (), {})
    remedy = (
        f"Check that it is running. If its id is mistyped or it is gone for good, run `raftplug members remove {id}`."
    )
    found = columns(Problem(each.code, each, remedy) for each in problems_in(row))
    return {**row, **found, "role": "learner", "liveness": _state(rows, id)}


def _peer_states(row: Mapping[str, Any]) -> list[dict[str, Any]]:
    peers = row.get("peer_states")
    if not isinstance(peers, list):
        return []
    return [peer for peer in peers if isinstance(peer, dict) and isinstance(peer.get("id"), int | str)]


def _unheard_by(row: Mapping[str, Any]) -> set[Id]:
    return {peer["id"] for peer in _peer_states(row) if not peer.get("reachable")}


def _state(rows: Mapping[Id, dict[str, Any]], id: Id) -> str:
    """Return a node's liveness: "alive", "dead" or "suspect".

    A node is alive if it responded or another node hears from it.  It is dead if some node reports it as dead, which
    requires confirmation from the other nodes.  Otherwise it is suspect.
    """
    states = [peer.get("state") for row in rows.values() for peer in _peer_states(row) if peer["id"] == id]
    if id in rows or "alive" in states or (not states and is_heard(rows, id)):
        return "alive"
    return "dead" if "dead" in states else "suspect"


def _named(ids: list[Id]) -> str:
    names = [str(id) for id in sorted(ids, key=_order)]
    return ", ".join(names[:_NAMED]) + (f" and {len(names) - _NAMED} more" if len(names) > _NAMED else "")


def _contacts(rows: Mapping[Id, dict[str, Any]], id: Id) -> tuple[list[Id], list[Id], int | None]:
    """Return the nodes that hear from `id`, those that do not, and the milliseconds since any last heard from it."""
    hear, miss, contacts = list[Id](), list[Id](), list[int]()
    for other, row in rows.items():
        peers = row.get("peers")
        for peer in peers if isinstance(peers, list) else []:
            match peer:
                case [peer_id, int(ms), bool(lost)] if peer_id == id and type(peer_id) is type(id) and other != id:
                    (miss if lost else hear).append(other)
                    contacts.append(ms)
    return hear, miss, min(contacts, default=None)


def _measured(row: Mapping[str, Any], column: str) -> int:
    value = row.get(column)
    return value if isinstance(value, int) else -1


def members_in(row: Mapping[str, Any], kind: str) -> list[Id]:
    """Return the ids in the field `kind`, such as "voters", of a node's response; empty if missing or invalid."""
    ids = row.get(kind)
    return [id for id in ids if isinstance(id, int | str)] if isinstance(ids, list) else []


def _texts(row: Mapping[str, Any], column: str) -> list[str]:
    texts = row.get(column)
    return [str(text) for text in texts] if isinstance(texts, list) else []


def _order(id: Id) -> tuple[bool, Id]:
    return isinstance(id, str), id
