"""The status of all groups: merges the summaries in the nodes' answers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from raftplug._base.ids import Id
from raftplug.problems import Problem, fitted
from raftplug.wire.obstacle import acknowledging, judge, state_of
from raftplug.wire.overview import MOST_ROWS, STATES, UNAVAILABLE, GroupRow, rank, read_row


class Summary(NamedTuple):
    total: int
    unavailable: int
    rows: dict[str, GroupRow]

    def vouches_for(self, name: str) -> bool:
        """Whether it left out the group, and left out only groups that are available."""
        listed = sum(row.state in UNAVAILABLE for row in self.rows.values())
        return name not in self.rows and self.total > len(self.rows) and listed == self.unavailable


def is_pending(answer: Mapping[str, Any]) -> bool:
    """Whether a node must be asked again for its summary."""
    return answer.get("overview", {}) is None


def summaries_in(answers: Mapping[Id, dict[str, Any]]) -> dict[Id, Summary]:
    """The valid summaries, by node."""
    return {id: found for id, answer in answers.items() if (found := _read(answer.get("overview")))}


def views_of_groups(summaries: Mapping[Id, Summary]) -> dict[str, dict[Id, GroupRow]]:
    """The rows of the nodes' summaries, by group and node."""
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
    """The fields "groups" and "group_count" of a status; [] and None if no node has sent a summary.

    No node hears those in `missing`.  `of_nodes` has the codes of the problems that concern all groups of a node.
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
            best = views[best.leader]  # Only the leader knows which replicas answer it.
        codes = of_nodes | {id: {*of_nodes.get(id, ()), *(each[0] for each in views[id].problems)} for id in views}
        obstacle = judge(best.voters, best.leader, missing, codes) if best.voters else None
        if obstacle and obstacle.code != "no_leader" and best.state not in ("waiting", "failed"):
            best = best._replace(state=state_of(obstacle))
        elif best.state in UNAVAILABLE:
            if any(summaries[id].vouches_for(name) for id in best.voters or summaries if id in summaries):
                continue  # Only the nodes that listed it are cut off.
        elif best.state == "ok" and (problems or any(views[id].state != "ok" for id in best.voters if id in views)):
            best = best._replace(state="degraded")
        if best.up is not None:  # The other nodes' problems may be news to the one that counted.
            best = best._replace(up=min(best.up, len(acknowledging(best.voters, (), codes))))
        merged.append((best, problems))
    merged.sort(key=lambda each: rank(each[0]))
    count = max([len(merged), *(summary.total for summary in summaries.values())]) if summaries else None
    return {"groups": [_plain(*each) for each in merged[:MOST_ROWS]], "group_count": count}


def unavailable(status: Mapping[str, Any]) -> list[str]:
    """The listed groups that lack a leader or a quorum.  They are listed first, so none means that no group does."""
    return [each["name"] for each in status.get("groups", ()) if each["state"] in UNAVAILABLE]


def _authority(row: GroupRow) -> tuple[Any, ...]:
    """A node that has a leader and a quorum is right, then one that runs the group, then any that knows something."""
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
