"""Tests for how outcome agreement handles a damaged state or snapshot, on this replica or on another member.

A replica that finds its files damaged *retracts* its outcomes, which lets a healthy majority waive their seals.
`support.lone_replica.Replica` explains the log notation, such as "grant t | seal:2".
"""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftplug import codec
from raftplug.base.statuses import Status
from raftplug.core import Configuration
from raftplug.errors import Corrupt, LocalFailure, MachineFailed
from raftplug.replica.agreement.reports import Report
from raftplug.replica.damage import STATE
from raftplug.replica.snapshots.install import Unreadable
from raftplug.storage.snapshot_transfer import from_fields
from support.lone_replica import FIXED, LEADS, OTHER, OWN, REPORT, START, Replica, snapshot

cases = pytest.mark.parametrize
HAS_FILES, SUSPECTED = {"applier.abilities.verifies_files": True}, {"context.damage.is_suspected": True}


def differs_at(index, is_edit=False):
    return [index, b"", b"", "why", is_edit]


def doubted(replica):
    return replica.context.damage.plain()["entries_in_doubt"]


# -- suspicion ---------------------------------------------------------------------------------------------------------


@cases("is_edit", [False, True])
def test_divergence_despite_identical_code_makes_both_replicas_suspect_damaged_files(is_edit):
    one = Replica("grant t").given(HAS_FILES).differ(OTHER if is_edit else OWN)
    other = Replica("grant t").given(HAS_FILES).hear("b", divergence=differs_at(2, is_edit))
    assert one.context.damage.is_suspected == other.context.damage.is_suspected == (not is_edit)


def test_each_reported_divergence_triggers_only_one_file_check():
    a = Replica("grant t t").hear("b", divergence=differs_at(2)).given(HAS_FILES)
    assert not a.hear("b", divergence=differs_at(2)).context.damage.is_suspected
    assert a.hear("b", divergence=differs_at(3)).context.damage.is_suspected


@cases(("facts", "is_offered"), [({}, True), (SUSPECTED, False), ({Status.DAMAGED: True}, False)])
def test_member_does_not_offer_its_snapshot_to_peers_if_its_state_may_be_damaged(facts, is_offered):
    a = Replica("grant t").given(facts | {"store.current": from_fields(snapshot(2))})
    assert bool(a.hear(answers=0).told()["b"].offer) == is_offered


def test_state_suspected_of_damage_is_not_used_for_a_snapshot_or_patch():
    a = Replica("grant t").given(SUSPECTED).hear("b", wanted=2).hear("c", wanted=2, since=1)
    assert not a.compaction.want.called and not a.donor.ask.called


def test_replica_checks_its_possibly_damaged_files_before_copying_another_members_state():
    a = Replica("grant t").given(HAS_FILES).differ(OWN).turn().hear("b", available=2, offer=snapshot(2))
    assert not a.at(50).turn().installer.copy.called
    a.context.damage.is_suspected = False
    assert a.at(100).turn().installer.copy.called


def test_replica_is_not_ready_while_it_rebuilds_a_damaged_state():
    a = Replica("grant t")
    assert a.agreement.is_ready()
    a.context.damage.found("a bad page", STATE)
    assert not a.agreement.is_ready()


# -- retraction --------------------------------------------------------------------------------------------------------


@cases(
    ("fields", "omitted"),
    [
        ({}, 7),
        ({"since": 1}, 5),
        ({"patch": [1]}, 5),
        ({"retracted": 7}, 4),
        ({"awaits_migration": True}, 3),
        ({"allows_ahead": True}, 0),
        ({"stays": True}, 0),
        ({"compares": True}, 0),
    ],
)
def test_encoded_report_omits_only_unused_trailing_fields(fields, omitted):
    body = REPORT._replace(**fields).encode()
    assert len(codec.decode(body)) == len(REPORT) - omitted
    assert {name: getattr(Report.decode(body), name) for name in fields} == fields


@cases(("before", "after"), [(0, 3), (9, 9)])
def test_damaged_replica_withdraws_the_outcomes_of_all_entries_that_it_has_executed(before, after):
    a = Replica("grant t t").given({"replay.record.retracted": before})
    a.verifier.retract()
    assert a.hear(answers=0).told()["b"].retracted == after


@cases(("code", "entries"), [(OWN, [2, 3]), (OTHER, None)])
def test_damage_found_after_a_divergence_marks_entries_as_doubtful_without_withdrawing_outcomes(code, entries):
    a = Replica("grant t t").differ(code)
    a.verifier.retract()
    assert (doubted(a), a.verifier.retracted, a.verifier.distrust_until) == (entries, 0, 0)


@cases(("retracted", "entries"), [(2, None), (3, [2, 3])])
def test_divergence_that_file_damage_explains_is_not_blamed_on_nondeterminism(retracted, entries):
    healthy = Replica("grant t t").differ(OWN).hear("b", retracted=retracted)
    rebuilt = Replica("grant t t").given({"replay.record.retracted": retracted}).differ(OWN)
    for a in (healthy, rebuilt):
        assert (doubted(a), bool(a.verifier.distrust_until)) == (entries, entries is None)


@cases(("retracted", "needed", "entries"), [(1, OWN, None), (2, None, [2, 2])])
def test_replay_must_match_a_recorded_outcome_unless_it_was_withdrawn_because_of_damage(retracted, needed, entries):
    a = Replica("grant t seal:2").given({"replay.record.retracted": retracted})
    a.verifier.differ_from_record(2)
    assert (a.verifier.needed_code, doubted(a), a.replay.forget_outcomes.called) == (needed, entries, not needed)


@cases(("code", "needed"), [(OWN, None), (FIXED, FIXED)])
def test_state_is_unverified_if_its_replay_differs_from_an_unconfirmed_outcome_from_damaged_files(code, needed):
    a = Replica("grant t", code).given({"replay.record.retracted": 2})
    a.verifier.differ_from_record(2)
    assert (a.verifier.is_proven, a.verifier.needed_code, a.replay.forget_outcomes.called) == (False, needed, False)


def test_rebuilt_replica_is_diverged_if_its_replay_differs_from_its_record_and_the_agreed_checksums():
    a = Replica("grant t").given({"replay.record.retracted": 2}).write("seal:2", sums=[12345]).apply()
    assert a.verifier.is_proven
    a.verifier.differ_from_record(2)
    assert a.verifier.needed_code == OWN


def test_rebuilt_leader_is_diverged_if_its_replay_differs_from_its_earlier_answers():
    a = Replica("grant t").given({"replay.record.retracted": 2, "replay.first_difference": 2} | LEADS)
    a.verifier.update()
    assert a.verifier.needed_code == OWN


@cases(("own", "other", "waives"), [(0, 2, True), (2, 0, True), (2, 2, False)])
def test_overruling_agreed_outcomes_requires_a_voter_that_has_not_reported_file_damage(own, other, waives):
    a = Replica("revoke t").given({"replay.record.retracted": own}).differ(OWN)
    assert (a.hear("b", divergence=differs_at(2), retracted=other).lead() == "waive") == waives


def test_agreed_outcomes_are_not_overruled_if_a_healthy_member_has_reproduced_them():
    a = Replica("revoke t").differ(OWN).hear("b", divergence=differs_at(2), retracted=2)
    assert a.hear("c", proven=2).lead() != "waive"


@cases("retracted", [0, 2])
def test_discarding_agreed_checksums_clears_the_local_outcome_record_unless_damage_was_found(retracted):
    a = Replica("revoke t").given({"replay.record.retracted": retracted}).write("waive").apply()
    assert a.replay.forget_outcomes.called == (not retracted)


@cases(
    ("code", "differing", "facts", "waives"),
    [
        pytest.param(OWN, "bc", {}, True, id="three of five"),
        pytest.param(OWN, "b", {}, False, id="two of five"),
        pytest.param(OWN, "b", {"raft.configuration": Configuration([*"abcde"], witnesses=[*"cd"])}, True),
        pytest.param(OWN, "bc", {"raft.configuration": Configuration([*"ade"], learners=[*"bc"])}, False),
        pytest.param(OWN, "bc", SUSPECTED, False, id="the leader's files are unchecked"),
        pytest.param(OTHER, "bcd", {}, False, id="the leader has other code"),
    ],
)
def test_only_an_undamaged_leader_with_a_majority_of_non_witness_voters_overrules_agreed_outcomes(
    code, differing, facts, waives
):
    a = Replica("revoke t", members="abcde").differ(code).hear(differing, divergence=differs_at(2))
    assert (a.hear("e", retracted=2).given(facts).lead() == "waive") == waives


@cases("retracted", [1, 2])
def test_diverged_sole_member_stops_even_if_file_damage_explains_the_divergence(retracted):
    a = Replica("revoke t", members="a").given({"replay.record.retracted": retracted}).differ(OWN)
    assert a.turn().stop.called and not doubted(a)
    assert a.agreement.problem.code == "code_needed"


def test_replica_that_diverged_after_file_damage_logs_that_no_member_has_a_state_to_copy(caplog):
    Replica("revoke t").given({"replay.record.retracted": 2}).differ(OWN).turn().at(2_000).turn()
    assert "no member has a state to copy" in caplog.text


# -- a lost snapshot ---------------------------------------------------------------------------------------------------

LOADING = {"installer.loading": SimpleNamespace(is_patch=False)}


def test_replica_with_a_corrupt_snapshot_requests_a_copy_and_reports_state_damaged():
    a = Replica("grant t seal:2").given(LOADING | {"raft.snapshot_index": 2})
    a.installer.report_damage = Mock()
    a.resync.load(Unreadable(from_fields(snapshot(2)), Corrupt("a bad piece")))
    a.resync.loaded(2)
    a.applier.pass_over.assert_called_once_with(2)
    a.installer.report_damage.assert_called_once_with("a bad piece")
    assert a.hear("c", available=2).turn().told()["c"].wanted == 2
    assert (a.agreement.problem.code, a.verifier.distrust_until) == ("state_damaged", 0)
    assert str(a.divergences.own) == "a copies another member's state: its snapshot is damaged"


@cases(
    ("error", "facts", "options"),
    [
        pytest.param(Corrupt, {}, {}, id="at the start"),
        pytest.param(LocalFailure, LOADING, {}, id="the machine's own disk"),
        pytest.param(Corrupt, LOADING, {"members": "a"}, id="no other member"),
        pytest.param(Corrupt, LOADING, {"accept_changed_outcomes": 1}, id="the empty state could be accepted"),
    ],
)
def test_an_unreadable_snapshot_is_an_error_unless_the_replica_can_wait_for_a_copy(error, facts, options):
    with pytest.raises(error):
        Replica(**options).given(facts).resync.load(Unreadable(from_fields(snapshot(1)), error("a bad piece")))


def test_unloadable_snapshot_from_other_code_is_reported_as_needed_code_not_as_damage():
    a = Replica("grant t seal:2").given(LOADING | {"verifier.distrust_until": START + 1})
    error = MachineFailed("set_snapshot raised")
    error.__cause__ = KeyError("a new field")
    a.applier.load.side_effect = error
    a.installer.report_damage = Mock()
    a.resync.load(SimpleNamespace(snapshot=from_fields(snapshot(2)), agreement=[[], OTHER.id, OTHER.label]))
    a.resync.loaded(2)
    a.resync.check_loaded()
    assert (a.verifier.needed_code, a.verifier.distrust_until) == (OTHER, START + 1)
    assert not a.installer.report_damage.called
