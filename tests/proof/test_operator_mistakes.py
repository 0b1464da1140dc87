"""Runs a few seeds of each theme of operator_mistakes.py.  `.ci/long` runs new seeds."""

import pytest

from operator_lives import THEMES
from operator_mistakes import search

pytestmark = pytest.mark.sim


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_each_operator_mistake_is_refused_or_harmless(seed, tmp_path):
    assert search(seed, tmp_path, "mistakes")


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(9), 44, 123])
def test_cloned_or_restored_copy_never_displaces_the_live_cluster(seed, tmp_path):
    assert search(seed, tmp_path, "copies")


FOUND = {
    "a grown cluster is refused for a second founding": 1,
    "an empty node joins the second founding": 29,
    "a first node founds again beside its running cluster": 55,
    "a first node founds again with other groups": 97,
    "old nodes serve beside a recovered one": 2,
    "a group is founded twice on disjoint members": 24,
    "a new group bars a node that left another one": 10,
    "a removed group stops a new node": 41,
    "a former role stops a new directory": 19,
}
"""A seed for each kind of bug that the search has found.  Changing the search's actions changes what a seed does."""


@pytest.mark.slow
@pytest.mark.parametrize("fault", FOUND)
def test_cluster_lifecycle_seed_that_once_found_a_bug_passes(fault, tmp_path):
    assert search(FOUND[fault], tmp_path, ("mistakes", *THEMES)[FOUND[fault] % 7])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "theme"),
    [
        pytest.param(115, "copies", id="only some records of a copy show its clock"),
        pytest.param(119, "recovery", id="a killed node's record calls a rejoined one removed"),
        pytest.param(1005, "mixed", id="a removed group stops a member with a new directory"),
        pytest.param(1034, "copies", id="a snapshot counts as a write"),
        pytest.param(1087, "copies", id="a copy forgets that its twin refused it"),
        pytest.param(1178, "copies", id="a change of leader counts as a long outage"),
        pytest.param(2019, "copies", id="an old node starts beside a copy that has just elected"),
    ],
)
def test_cluster_copy_or_recovery_seed_that_once_found_a_bug_passes(seed, theme, tmp_path):
    assert search(seed, tmp_path, theme)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(31, id="old nodes return from a cut after a recovery"),
        pytest.param(41, id="old nodes return from a cut after a restore", marks=pytest.mark.slow),
        pytest.param(57, id="two nodes come back from a wrong prefix"),
        pytest.param(13, id="all nodes come back from a wrong prefix", marks=pytest.mark.slow),
        pytest.param(58, id="a wrong prefix had writes", marks=pytest.mark.slow),
        pytest.param(62, id="a record from before a long cut arrives late", marks=pytest.mark.slow),
        pytest.param(8037, id="old nodes stop a node that joins the recovered one", marks=pytest.mark.slow),
    ],
)
def test_exactly_one_cluster_serves_all_writes_after_outages_and_mistyped_options(seed, tmp_path):
    assert search(seed, tmp_path, "links")
