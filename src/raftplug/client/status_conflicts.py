"""Finds groups that have two logs, in the answers of one cluster's nodes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import combinations
from typing import Any

from raftplug._base.ids import Id, listed
from raftplug.problems import CODES
from raftplug.wire.overview import GroupRow


def conflict(group: str, code: str, text: str, nodes: Iterable[Id]) -> dict[str, Any]:
    """An item of the field "conflicts" of a status."""
    return {"group": group, "code": code, "text": text, "remedy": CODES[code].remedy, "nodes": list(nodes)}


def conflict_in(group: str, views: Mapping[Id, GroupRow]) -> dict[str, Any] | None:
    """The conflict that the nodes' views of a group prove, if any.  A deposed leader that does not know it is none."""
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
    """Whether a majority of the view's voters has the same voters: had the group moved on, a majority would know."""
    return 2 * sum(id in views and set(views[id].voters) == set(view.voters) for id in view.voters) > len(view.voters)


def with_conflicts(status: dict[str, Any], found: Iterable[dict[str, Any]]) -> dict[str, Any]:
    """Add conflicts to a status: under "conflicts", and as problems in the rows of their nodes and groups."""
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
