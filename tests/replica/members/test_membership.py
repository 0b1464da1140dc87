"""Tests for `plan`, the pure function that computes the target configuration of a membership change."""

from __future__ import annotations

from typing import Any

import pytest

from raftplug.errors import InvalidArgument
from raftplug.replica.members.membership import plan
from raftplug.wire.administration import decode


def group(core: Any, **changes: Any) -> Any:
    given = {"voters": ["a", "b", "w"], "learners": ["l"], "witnesses": ["w"], "cluster_id": b"c" * 16, **changes}
    return core.Configuration(**given)


@pytest.mark.parametrize(
    ("action", "members", "voters", "learners", "joining", "witnesses"),
    [
        ("add", [], ["a", "b", "w"], ["l"], [], ["w"]),
        ("add", ["c"], ["a", "b", "w"], ["l", "c"], ["c"], ["w"]),
        ("add", ["l"], ["a", "b", "w"], ["l"], ["l"], ["w"]),
        ("add", ["a"], ["a", "b", "w"], ["l"], [], ["w"]),
        ("witness", ["v"], ["a", "b", "w"], ["l", "v"], ["v"], ["w", "v"]),
        ("learn", ["c"], ["a", "b", "w"], ["l", "c"], [], ["w"]),
        ("promote", ["l"], ["a", "b", "w"], ["l"], ["l"], ["w"]),
        ("demote", ["b"], ["a", "w"], ["l", "b"], [], ["w"]),
        ("remove", ["b", "l"], ["a", "w"], [], [], ["w"]),
        ("remove", ["stranger"], ["a", "b", "w"], ["l"], [], ["w"]),
    ],
)
def test_plan_returns_a_configuration_in_which_only_the_named_members_change_roles(
    core: Any,
    action: str,
    members: list[str],
    voters: list[str],
    learners: list[str],
    joining: list[str],
    witnesses: list[str],
) -> None:
    before = group(core)
    departed = dict.fromkeys(members if action == "remove" else (), b"removed")
    expected = group(core, voters=voters, learners=learners, joining=joining, witnesses=witnesses, departed=departed)
    assert plan(before, action, members) == expected
    assert before == group(core)


@pytest.mark.parametrize(
    ("action", "members", "text"),
    [
        ("learn", ["a"], "a voter: demote it"),
        ("demote", ["stranger"], "not a member"),
        ("promote", ["stranger"], "not a learner"),
        ("witness", ["a"], "cannot become a witness"),
        ("add", ["w"], "cannot become a witness, nor cease to be one"),
        ("remove", ["a", "b"], "the last voter that is eligible to lead"),
        ("burn", ["a"], "members cannot 'burn'"),
        ("add", ["~client"], "member"),
    ],
)
def test_plan_rejects_an_action_that_is_invalid_for_the_current_members(
    core: Any, action: str, members: list[str], text: str
) -> None:
    with pytest.raises(InvalidArgument, match=text):
        plan(group(core), *decode(action, members)[:2])
