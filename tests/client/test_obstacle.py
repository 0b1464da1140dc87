"""Tests for the status field `obstacle`, which says why a group cannot accept writes.

The client derives it from the nodes' problems, so it also works for nodes that send no obstacle, such as 0.4.0's.
"""

import pytest

from raftplug.client.status.groups import unavailable
from raftplug.client.status.merge import merge_status
from raftplug.problems import Problem, columns
from raftplug.wire.overview import GroupRow

VOTERS = [1, 2, 3]
STOPS_LEADER = ("code_needed", "apply_stuck", "entry_held")


def answer(id, code, down):
    problems = [Problem(code, code)] if code else []
    own = [[code, code, ""]] if code and not code.startswith("disk_") else []
    is_failed = code == "group_failed" or (id == 1 and code in STOPS_LEADER)
    state = "failed" if is_failed else "degraded" if own or down else "ok"
    rows = [list(GroupRow("other", state, "kv", 1, 1, 1, VOTERS, 3 - len(down), own))]
    return {
        "id": id,
        "role": "leader" if id == 1 else "follower",
        "leader": 1,
        "term": 1,
        "voters": VOTERS,
        "peers": [[each, 0, each in down] for each in VOTERS if each != id],
        "overview": {"counts": {state: 1}, "rows": rows},
        **columns(problems),
    }


@pytest.mark.parametrize(
    ("troubles", "expected"),
    [
        ({}, None),
        ({2: "disk_full"}, None),
        ({1: "disk_stuck"}, None),
        ({2: "code_needed", 3: "disk_nearly_full"}, None),
        (dict.fromkeys(VOTERS, "quota_reached"), None),
        ({2: "disk_full", 3: "disk_stuck"}, "no_quorum"),
        ({2: "disk_full", 3: "down"}, "no_quorum"),
        ({2: "group_failed", 3: "disk_read_only"}, "no_quorum"),
        ({2: "group_failed", 3: "group_failed"}, "no_quorum"),
        ({1: "code_needed"}, "code_needed"),
        ({1: "apply_stuck"}, "apply_stuck"),
        ({1: "entry_held"}, "entry_held"),
    ],
)
def test_merge_status_reports_a_group_unavailable_only_if_faults_stop_its_leader_or_quorum(troubles, expected):
    down = {id for id, code in troubles.items() if code == "down"}
    status = merge_status("g", {id: answer(id, troubles.get(id), down) for id in VOTERS if id not in down}, down)
    assert (status["obstacle"] or {}).get("code") == expected
    assert unavailable(status) == ["other"] * bool(expected)


@pytest.mark.parametrize("code", [*STOPS_LEADER, "group_failed"])
def test_status_headline_and_group_table_report_the_same_number_of_reachable_voters(code):
    status = merge_status("g", {id: answer(id, code if id == 1 else None, ()) for id in VOTERS}, set())
    assert status["groups"][0]["up"] == status["quorum"]["reachable"] == 3 - (code == "group_failed")


def test_merge_status_reports_no_quorum_if_the_leader_says_so_even_if_all_voters_respond():
    rows = {id: answer(id, None, ()) for id in VOTERS}
    rows[1]["obstacle"] = Problem("no_quorum", "no quorum").plain()
    rows[1]["overview"]["rows"][0][1] = "no quorum"
    status = merge_status("g", rows, set())
    assert status["obstacle"] == rows[1]["obstacle"] and unavailable(status) == ["other"]


def test_merge_status_reports_node_unreachable_if_the_client_cannot_reach_the_leader():
    status = merge_status("g", {id: answer(id, None, ()) for id in (2, 3)}, {1})
    assert (status["leader"], status["obstacle"]["code"]) == (1, "node_unreachable")
