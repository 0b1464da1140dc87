"""Tests for `Refusals`: which refused frames a node reports as a problem."""

import pytest

from raftplug.base.ids import group_number
from raftplug.node.trust.refusals import Refusals


@pytest.mark.parametrize(
    ("group", "seconds", "is_problem"), [("left", 4, False), ("left", 5, True), ("other", 0, True)]
)
def test_message_for_a_group_not_on_this_node_is_reported_unless_the_node_just_left_that_group(
    group, seconds, is_problem
):
    now = 0
    refusals = Refusals("n1", lambda: now)
    refusals.expect_strays("left")
    refusals.expect_strays("left as well")
    now = 1_000_000 * seconds
    refusals.add_stray(group_number(group), "n2")
    assert (sum(refusals.counts.values()), bool(refusals.problems(now))) == (1, is_problem)
