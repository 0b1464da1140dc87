"""Tests that a membership change is refused if it would leave no working quorum.  In `three`, n1 is the leader."""

import pytest

from raftplug.errors import InvalidArgument, Unavailable
from support.deployment import IDS, Deployment


@pytest.fixture
def three(tmp_path):
    with Deployment(tmp_path) as deployment:
        deployment.start().client().propose(1)
        deployment.client().transfer_leadership("n1")
        yield deployment


@pytest.mark.slow_cases
@pytest.mark.parametrize("action", ["remove", "demote"])
@pytest.mark.parametrize("id", ["n1", "n2"])
@pytest.mark.parametrize("dead_for", [0, 10])
def test_removing_or_demoting_a_live_voter_is_refused_while_another_is_dead(three, action, id, dead_for):
    three.sleep(0.05)
    three.kill("n3")
    three.sleep(dead_for)
    with pytest.raises(InvalidArgument, match="no working quorum: n3 does not answer"):
        three.client().change_members(action, id)
    three.client().propose(2)
    assert three.client().change_members(action, "n3")["voters"] == ["n1", "n2"]


@pytest.mark.slow
def test_a_refused_change_is_not_made_when_the_dead_voter_returns(three):
    three.kill("n3")
    with pytest.raises(InvalidArgument, match="no working quorum"):
        three.client().change_members("demote", "n2")
    three.start("n3").sleep(5)
    assert three.voters() == list(IDS)


@pytest.mark.slow
def test_voter_waiting_to_rejoin_on_an_empty_volume_does_not_count_toward_the_working_quorum(three):
    three.replace_volume("n3", bootstrap=False, auto_join=False, join=True)
    with pytest.raises(InvalidArgument, match="no working quorum: n3"):
        three.client().change_members("remove", "n2", timeout=30)


def test_new_leader_does_not_count_a_voter_as_live_before_hearing_from_it(three):
    three.kill("n3")
    three.client().transfer_leadership("n2")
    with pytest.raises(InvalidArgument, match="no working quorum"):
        three.client().change_members("remove", "n1")


def test_healthy_quiesced_group_accepts_a_membership_change(three):
    three.sleep(5)
    assert three.client().change_members("remove", "n2")["voters"] == ["n1", "n3"]


@pytest.mark.slow
def test_force_removes_a_voter_even_if_no_working_quorum_remains(three):
    three.kill("n3")
    three.sleep(2)
    with pytest.raises(Unavailable):
        three.client().change_members("remove", "n2", force=True, timeout=3)
    three.start("n3")
    assert three.until(three.voters) == ["n1", "n3"]


@pytest.mark.slow
def test_dry_run_reports_the_result_or_refusal_and_changes_nothing(three):
    change = three.client().change_members
    assert change("remove", "n2", dry_run=True)["voters"] == ["n1", "n3"]
    assert change("add", "n4", dry_run=True)["joining"] == ["n4"]
    assert change("replace", "n2", "n4", dry_run=True)["voters"] == ["n1", "n3", "n4"]
    three.kill("n3")
    three.sleep(2)
    assert change("replace", "n3", "n3", dry_run=True)["voters"] == list(IDS)
    with pytest.raises(InvalidArgument, match="no working quorum"):
        change("remove", "n2", dry_run=True)
    assert change("remove", "n2", dry_run=True, force=True)["voters"] == ["n1", "n3"]
    assert three.voters() == list(IDS)


@pytest.mark.slow
def test_adding_or_replacing_with_a_node_that_never_runs_keeps_the_quorum(three):
    three.kill("n3")
    three.client().change_members("add", "n8")
    with pytest.raises(Unavailable):
        three.client().change_members("replace", "n2", "n9", timeout=3)
    three.client().propose(2)
    assert three.client().members()["voters"] == list(IDS)


@pytest.mark.slow
def test_removing_the_last_live_voter_that_can_lead_is_refused(three):
    for id in ("w1", "w2"):
        three.start(id, bootstrap=False, auto_join=False, join=True)
        three.client().change_members("witness", id)
        three.client().wait_for_voter(id)
    three.client().change_members("remove", "n3")
    three.kill("n2")
    three.sleep(2)
    with pytest.raises(InvalidArgument, match="no working quorum: n2"):
        three.client().change_members("remove", "n1")


@pytest.mark.slow
@pytest.mark.parametrize("action", ["demote", "learn"])
def test_a_learner_that_is_demoted_before_it_has_caught_up_never_votes(three, action):
    three.client().change_members("add", "n4")
    assert three.client().change_members(action, "n4")["joining"] == []
    three.start("n4").until(lambda: three.nodes["n4"].read(None) == [1])
    three.sleep(2)
    assert three.client().members()["learners"] == ["n4"]
