"""Computes the status of all groups, by merging the group summaries in the nodes' status responses."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from raftplug.base.ids import Id
from raftplug.problems import Problem, fitted
from raftplug.wire.obstacle import acknowledging, judge, state_of
from raftplug.wire.overview import MOST_ROWS, STATES, UNAVAILABLE, GroupRow, rank, read_row


class Summary(NamedTuple):
    """One node's summary of its groups.

    Attributes:
        total: the number of groups on the node.
        unavailable: how many of those groups are unavailable.
        rows: the groups that the node listed, by name.  A node with many groups omits some.
    """

    total: int
    unavailable: int
    rows: dict[str, GroupRow]

    def vouches_for(self, name: str) -> bool:
        """Return whether this summary implies that the group `name` is available, although it does not list the group.

        A node with many groups lists only some of them.  If the list includes all of the node's unavailable groups,
        then any group that was left out must be available.
        """
        listed = sum(row.state in UNAVAILABLE for row in self.rows.values())
        return name not in self.rows and self.total > len(self.rows) and listed == self.unavailable


def is_pending(answer: Mapping[str, Any]) -> bool:
    """Return whether a node's group summary is not ready yet, so that the node must be asked again."""
    return answer.get("overview", {}) is None


def summaries_in(answers: Mapping[Id, dict[str, Any]]) -> dict[Id, Summary]:
    """Return the valid group summaries in the responses, by node id."""
    return {id: found for id, answer in answers.items() if (found := _read(answer.get("overview")))}


def views_of_groups(summaries: Mapping[Id, Summary]) -> dict[str, dict[Id, GroupRow]]:
    """Return the rows of all summaries, indexed by group name and then by node id."""
    views: dict[str, dict[Id, GroupRow]] = {}
    for id, summary in summaries.items():
        for name, row in summary.rows.items():
            views.setdefault(name, {})[id] = row
    return views


def merge_groups(
    answers: Mapping[Id, dict[str, Any]],
    summaries: Mapping[Id, Summary],
    missing: set[Id],
    of_nodes: dict[Id, set[str]],
) -> dict[str, Any]:
    """Return the "groups" and "group_count" fields of a status report; [] and None if no node sent a summary.

    Each group's row is based on the most reliable node's view of it, combined with the problems that all nodes report.

    Args:
        answers: each node's status response.
        summaries: the summary of its groups that each node included in its response.
        missing: the nodes that no node hears from.
        of_nodes: for each node, the codes of the problems that affect all of its groups, such as a full disk.
    """
    merged = []
    for name, views in views_of_groups(summaries).items():
        best = max(views.values(), key=_authority)
        problems = [
            {"node": id, **each.plain()}
            for id, view in views.items()
            for each in fitted([Problem(*each) for each in view.problems], answers[id])
        ]
        if best.leader in views and (views[best.leader].leader, views[best.leader].term) == (best.leader, best.term):
            best = views[best.leader]  # Only the leader knows which replicas respond to it.
        codes = of_nodes | {id: {*of_nodes.get(id, ()), *(each[0] for each in views[id].problems)} for id in views}
        obstacle = judge(best.voters, best.leader, missing, codes) if best.voters else None
        if obstacle and obstacle.code != "no_leader" and best.state not in ("waiting", "failed"):
            best = best._replace(state=state_of(obstacle))
        elif best.state in UNAVAILABLE:
            if any(summaries[id].vouches_for(name) for id in best.voters or summaries if id in summaries):
                continue  # The group is available, so omit it.  The nodes that reported otherwise are cut off.
        elif best.state == "ok" and (problems or any(views[id].state != "ok" for id in best.voters if id in views)):
            best = best._replace(state="degraded")
        # The node that counted the healthy voters may not know about other nodes' problems, so lower its count.
        if best.up is not None:
            best = best._replace(up=min(best.up, len(acknowledging(best.voters, (), codes))))
        merged.append((best, problems))
    merged.sort(key=lambda each: rank(each[0]))
    count = max([len(merged), *(summary.total for summary in summaries.values())]) if summaries else None
    return {"groups": [_plain(*each) for each in merged[:MOST_ROWS]], "group_count": count}


def unavailable(status: Mapping[str, Any]) -> list[str]:
    """Return the groups in a status report that lack a leader or a quorum.

    The report may omit groups, but lists unavailable ones first, so an empty result means that all are available.
    """
    return [each["name"] for each in status.get("groups", ()) if each["state"] in UNAVAILABLE]


def _authority(row: GroupRow) -> tuple[Any, ...]:
    """Return a sort key that ranks the nodes' views of a group by how reliable they are.

    A node with a leader and a quorum ranks highest, then a node that runs the group, then any node with information.
    """
    has_leader = row.state in ("ok", "degraded")
    return has_leader, bool(row.voters), row.term if has_leader else row.up or 0, -STATES.index(row.state)


def _plain(row: GroupRow, problems: list[dict[str, Any]]) -> dict[str, Any]:
    known = {"machine": row.machine or None, "term": row.term or None, "voters": list(row.voters)}
    return {**row._asdict(), **known, "problems": problems}


def _read(data: object) -> Summary | None:
    match data:
        case {"counts": dict(counts), "rows": list(rows)} if all(type(each) is int for each in counts.values()):
            valid = {row.name: row for row in map(read_row, rows[:MOST_ROWS]) if row is not None}
            return Summary(sum(counts.values()), sum(counts.get(state, 0) for state in UNAVAILABLE), valid)
    return None
