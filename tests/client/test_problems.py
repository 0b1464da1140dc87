"""Tests for the problem codes and remedies in a status."""

import copy

import pytest

from raftplug import Client, Node, codec
from raftplug.cli.commands.status import _show_details
from raftplug.client.status.merge import merge_status
from raftplug.problems import CODES, Problem, columns, fitted
from raftplug.transport.memory import MemoryCluster
from support.stored_sum import StoredSum


def codes(row):
    assert [each["text"] for each in row["problem_details"]] == row["problems"]
    return [each["code"] for each in row["problem_details"]]


def test_client_status_includes_transport_problems_given_as_strings_or_problem_objects(tmp_path, monkeypatch, capsys):
    found = ["no route", copy.deepcopy(Problem("quota", "over quota", "Raise it."))]
    monkeypatch.setattr(MemoryCluster, "problems", lambda self: list(found))
    url = "memory://problems"
    node = Node("n1", peers=["n1"], url=url, data_dir=tmp_path, state_machine=StoredSum, bootstrap=True)
    with node, Client(url) as client:
        node.read(lambda _: None)  # Wait until the node has elected itself.
        status = client.status()
        found.clear()
        assert codes(node.status()) == []
    assert codes(status["nodes"][0]) == ["transport", "quota"]
    _show_details(status)
    assert "remedy for n1 [quota]: Raise it." in capsys.readouterr().out


@pytest.mark.parametrize("details", [None, 7, [None, {"code": [], "text": "disk full", "remedy": 1}]])
def test_merge_status_keeps_a_problems_text_if_its_details_are_missing_or_malformed(details):
    (row,) = merge_status("g", {1: {"problems": ["disk full"], "problem_details": details}}, set())["nodes"]
    assert (row["problems"], codes(row)) == (["disk full"], ["unknown"])


@pytest.mark.parametrize(
    ("peers", "code"), [([], "node_silent"), ([[2, 9, True]], "node_down"), ([[2, 9, False]], "node_unreachable")]
)
def test_unresponsive_node_is_reported_as_silent_down_or_unreachable_with_a_remedy(peers, code):
    rows = {id: {"voters": [1, 2, 3], "peers": peers, **columns([])} for id in (1, 3)}
    status = merge_status("g", rows, {2}, problems=[Problem("redis_error", "OOM")])
    row = codec.decode(codec.encode(status))["nodes"][1]
    assert codes(row) == [code, "redis_error"]
    assert row["problem_details"][0]["remedy"] == CODES[code].remedy


@pytest.mark.parametrize(
    ("code", "sent"),
    [
        (
            "voter_dead",
            "Restart that node, or restore its connection. If its data directory is lost, use `raftplug members "
            "replace`.",
        ),
        ("entries_lost", "While the others have a quorum, replace that member with `raftplug members replace`."),
        (
            "not_member",
            "Start the other members. If it was removed, use `raftplug members add`; after a lost volume, set "
            "auto_join.",
        ),
        ("node_unreachable", "Check its network connection."),
    ],
)
def test_generic_remedy_text_from_another_release_is_replaced_by_advice_for_this_deployment(code, sent):
    (problem,) = fitted([Problem(code, "text", sent)], {"transport": "redis", "auto_join": True})
    assert problem.remedy != sent
    assert Problem(code, "text").remedy == sent  # A client of release 0.9.2 compares it with this text.


def test_status_prints_a_row_for_a_silent_learner_without_counting_it_as_a_voter(capsys):
    row = {"id": "n1", "role": "leader", "term": 1, "voters": ["n1"], "learners": ["n55"], "peers": [["n55", 9, True]]}
    status = merge_status("g", {"n1": row}, set())
    assert [node["id"] for node in status["nodes"]] == ["n1"]
    _show_details(status)
    headline, _, _, learner, remedy = capsys.readouterr().out.splitlines()[:5]
    assert "1 of 1 up" in headline and learner.split()[:2] == ["n55", "learner"]
    assert remedy.startswith("remedy for n55 [node_down]") and "members remove n55" in remedy
