"""Detects groups that have two separate logs (split brain), from the status responses of one cluster's nodes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import combinations
from typing import Any

from raftplug.base.ids import Id, listed
from raftplug.problems import CODES
from raftplug.wire.overview import GroupRow


def conflict(group: str, code: str, text: str, nodes: Iterable[Id]) -> dict[str, Any]:
    """Build an item for the "conflicts" field of a status report."""
    return {"group": group, "code": code, "text": text, "remedy": CODES[code].remedy, "nodes": list(nodes)}


def conflict_in(group: str, views: Mapping[Id, GroupRow]) -> dict[str, Any] | None:
    """Return a description of the split brain that the nodes' reports on a group (`views`) prove, or None.

    There are two kinds of proof: two leaders in the same term, or two leaders whose current configurations have no
    voter in common.

    A deposed leader that has not yet learned of its successor is not a conflict.
    """
    leaders = sorted((id for id, view in views.items() if view.leader == id and view.term > 0), key=str)
    for pair in combinations(leaders, 2):
        one, other = (views[id] for id in pair)
        sides = "; ".join(
            f"{each.leader} leads {listed(map(str, each.voters))} in term {each.term}" for each in (one, other)
        )
        if one.term == other.term:
            return conflict(group, "two_leaders", f"two leaders in one term: {sides}", pair)
        if set(one.voters).isdisjoint(other.voters) and _is_current(one, views) and _is_current(other, views):
            return conflict(group, "group_split", f"two logs with no voter in common: {sides}", pair)
    return None


def _is_current(view: GroupRow, views: Mapping[Id, GroupRow]) -> bool:
    """Return whether the voter set in one node's report, `view`, is still the current one.

    `views` has every node's report.  The set counts as current if a majority of its voters report the same set.  If the
    membership had changed since, a majority of them would know.
    """
    return 2 * sum(id in views and set(views[id].voters) == set(view.voters) for id in view.voters) > len(view.voters)


def with_conflicts(status: dict[str, Any], found: Iterable[dict[str, Any]]) -> dict[str, Any]:
    """Add conflicts to a status report: under "conflicts", and as problems in the affected node and group rows."""
    for each in found:
        known = status.setdefault("conflicts", [])
        if any((other["group"], other["code"]) == (each["group"], each["code"]) for other in known):
            continue
        known.append(each)
        details = {field: each[field] for field in ("code", "text", "remedy")}
        for node in status["nodes"] if each["group"] == status["group"] else ():
            if node["id"] in each["nodes"]:
                node["problems"].append(each["text"])
                node["problem_details"].append(details)
        for row in status.get("groups", ()):
            if row["name"] == each["group"]:
                others = [problem for problem in row["problems"] if problem["code"] != each["code"]]
                row.update(state="failed", problems=[{"node": each["nodes"][0], **details}, *others])
        status.get("groups", []).sort(key=lambda row: row["state"] != "failed")
    return status
