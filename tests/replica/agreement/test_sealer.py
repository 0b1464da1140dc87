"""Tests for `Sealer`: when a leader logs a seal, grant, release or waiver, and when it transfers leadership.

`support.lone_replica.Replica` explains the log notation, such as "grant t | seal:2".
"""

import pytest

from raftplug.base.constants import FOLLOWER, NEVER
from raftplug.base.statuses import Status
from raftplug.core import Configuration
from support.lone_replica import FIXED, OTHER, START, Replica

cases = pytest.mark.parametrize
EDITED, SILENT = {"code": OTHER.id, "proven": 9}, {"upgrades.is_known": False}
WITNESS = {"raft.configuration": Configuration([*"abc"], witnesses=["c"])}


@cases(
    ("log", "strict", "facts", "done"),
    [
        ("| n", 0, {}, "grant"),
        ("n", 1, {}, "revoke"),
        ("n", 0, {"versions.is_held": True}, ""),
        ("n", 0, {Status.HEALING: True}, ""),
        ("n", 0, {"raft.transferee": "b"}, ""),
        ("t", 0, {}, "grant compare"),
        ("u", 0, {}, "grant compare"),
        ("t | n", 0, {}, ""),
    ],
)
def test_leader_starts_outcome_agreement_only_after_it_has_applied_the_earlier_transitions(log, strict, facts, done):
    assert Replica(log, strict_outcomes=strict).given(facts).lead() == done


@cases(("log", "done"), [("t n", "grant compare"), ("grant | n", "")])
def test_starting_outcome_agreement_requests_a_state_comparison_if_a_snapshot_holds_earlier_writes(log, done):
    (a := Replica(log).hear()).log.compact(2)
    assert a.lead() == done


@cases(("waits", "open_term"), [(True, 0), (False, NEVER)])
def test_group_that_needs_outcome_agreement_accepts_no_proposal_while_a_members_protocol_is_unknown(waits, open_term):
    a = Replica("n").given(SILENT | {"upgrades.waits_for_seals": waits})
    assert (a.lead(), a.leadership.open_term) == ("", open_term)


@cases(
    ("facts", "due"), [({}, START + 100_000), ({"raft.quiesced": 1}, NEVER), ({"context.node.protocol_of": 0}, NEVER)]
)
def test_leader_rechecks_a_silent_members_protocol_after_a_heartbeat_unless_the_group_is_quiesced(facts, due):
    a = Replica("n").given(SILENT | facts)
    assert not a.lead() and a.agreement.deadline() == due


@pytest.mark.slow_cases
@cases(
    ("log", "b", "c", "facts", "done", "open_term"),
    [
        ("grant", None, None, {}, "execute", NEVER),
        ("grant", {}, EDITED, {}, "revoke", 1),
        ("grant", {}, {"refuses_grants": True}, {}, "revoke", 1),
        ("grant", {}, {}, {"replay.record.is_failing": True}, "revoke", 1),
        ("grant*", {}, {}, {}, "revoke", 1),
        ("| grant", {}, {}, {}, "", NEVER),
        ("grant", {}, {"is_unordered": True}, {}, "seal", NEVER),
        ("grant", {}, {}, {"verifier.is_unordered": True}, "seal", NEVER),
        ("grant", {}, {"is_unordered": True}, {"seals.is_unordered": True}, "execute", NEVER),
        ("grant", {}, {"proven": 1}, {Status.HELD: True}, "execute", NEVER),
        ("revoke", {}, {"proven": 1}, {Status.HELD: True}, "to c", 1),
        ("revoke", {}, {}, {}, "grant", NEVER),
        ("revoke", {}, None, {}, "", 0),
        ("revoke", {}, None, {"lost": "c"}, "execute", 1),
        ("revoke", {}, None, {"lost": "c"} | WITNESS, "execute", 1),
        ("grant", {}, {}, {"verifier.is_leaving": True}, "revoke", 1),
        ("revoke", {}, None, WITNESS, "grant", NEVER),
        ("revoke", {}, EDITED, {}, "execute", 1),
        ("revoke", {}, EDITED, {"sealer.is_blocked": True}, "execute", 0),
        ("revoke t", {}, {}, {}, "seal:2", 1),
        ("revoke | t seal:2", {}, {}, {}, "", 1),
        ("revoke t | waive", {}, {}, {}, "execute", 1),
        ("revoke waive", {}, {}, {}, "seal:2", 1),
        ("grant | t revoke", {}, {}, {}, "execute", 1),
        ("grant | t revoke", EDITED, EDITED, {}, "execute", 0),
        ("revoke", EDITED, EDITED, {}, "", 0),
        ("revoke", EDITED, EDITED, {"has_callers": True}, "to c", 0),
        ("revoke | t", EDITED, EDITED, {}, "to c", 0),
        ("revoke | t", EDITED, EDITED, {"proposals.pending": [1]}, "execute", 0),
        ("revoke | t", EDITED, EDITED | {"may_lead": False}, {}, "to b", 0),
        ("revoke | t", EDITED, EDITED | {"is_stranded": True}, {}, "execute", 1),
        ("revoke | t", EDITED, EDITED, {"lost": "bc"}, "execute", 1),
        ("revoke t seal:2 | t", EDITED | {"proven": 2}, EDITED | {"proven": 1}, {}, "to b", 0),
        ("grant revoke | t", EDITED, None, WITNESS, "to b", 0),  # In a tie, the newer code wins.
        ("grant* revoke | t", EDITED, None, WITNESS, "execute", 1),
        ("grant* | t revoke", {"code": OTHER.id}, {}, {}, "to b", 0),
        ("grant* | t revoke", {"proven": 2}, {"proven": 1}, {}, "to b", 0),
        ("revoke", {"proven": 2}, {"proven": 1}, {"verifier.needed_code": OTHER}, "to b", 0),
        ("| revoke", {"proven": 2}, {}, {"verifier.needed_code": OTHER}, "to b", 0),
    ],
)
def test_leader_executes_logs_checksums_or_transfers_leadership_as_the_decision_table_specifies(
    log, b, c, facts, done, open_term
):
    a = Replica(log).given(facts)
    for id, report in {"b": b, "c": c}.items():
        if report is not None:
            a.hear(id, **report)
    assert (a.lead(), a.leadership.open_term) == (done, open_term)


@cases(("log", "open_term"), [("grant", NEVER), ("grant*", 0), ("grant revoke", 0), ("n", None)])
def test_follower_would_accept_proposals_upon_election_only_if_its_code_may_answer_early(log, open_term):
    assert Replica(log).turn().leadership.open_term == open_term


def test_leader_asks_a_silent_member_for_its_report_every_heartbeat_for_one_election_timeout():
    a = Replica("revoke").hear("b")
    turns = [(a.at(ms).lead(), *a.told(), (a.sealer.due - START) // 1000) for ms in (0, 99, 100, 500)]
    assert turns == [("", "c", 100), ("", 100), ("", "c", 200), ("execute", (NEVER - START) // 1000)]


# -- yielding --------------------------------------------------------------------------------------------------------


@cases(("distrust_until", "done"), [(0, "to c"), (NEVER, "execute")])
def test_leader_transfers_leadership_if_a_majority_saw_nondeterminism_and_it_saw_none(distrust_until, done):
    a = Replica("revoke | t").given({"verifier.distrust_until": distrust_until})
    assert a.hear(saw_nondeterminism=True, refuses_grants=True).lead() == done


@cases(("learners", "lost", "done"), [("", "", "to d"), ("", "e", "to d"), ("ef", "", "execute")])
def test_leader_transfers_leadership_to_a_live_voter_if_most_voters_run_other_code(learners, lost, done):
    members = Configuration([*"abcd", "g" if learners else "e"], learners=[*learners])
    a = Replica("revoke | t").given({"raft.configuration": members, "lost": lost})
    assert a.hear("bg").hear("cdef", **EDITED).lead() == done


def test_leader_with_minority_code_resumes_writes_after_twenty_election_timeouts_without_a_successor():
    a = Replica("revoke | t")
    turns = [a.at(ms).hear(**EDITED, may_lead=False).lead() for ms in (0, 9_999, 10_000, 10_001)]
    assert turns == ["", "", "execute", "execute"] and "different code" in a.agreement.notes()[0]
    assert a.hear("b").lead() == "execute" and a.hear(**EDITED).lead() == "to c"
    assert not a.given({"raft.role": FOLLOWER}).agreement.notes()


def test_leadership_is_transferred_only_to_a_member_that_reported_recently_and_after_writes_paused():
    a = Replica("revoke | t").hear(**EDITED)
    assert [a.at(1).lead(), a.hear(**EDITED).lead(), a.at(501).lead(), a.at(502).lead()] == ["", "to c", "to b", ""]


# -- sealing ---------------------------------------------------------------------------------------------------------


@cases(
    ("log", "facts", "done"),
    [
        ("t t", {}, "execute"),
        ("t", {}, "seal:2"),
        ("t t", {"trail.compared": 1}, "execute"),
        ("t t", {"trail.compared": 2}, "seal:2"),
        ("t t", {Status.HELD: True}, "seal:2"),
        ("t t", {Status.STOPPING: True}, "seal:2"),
        ("t t", {"raft.term": 2}, "seal:2"),
        ("t grant* t revoke", {}, "seal:2"),
    ],
)
def test_leader_ends_a_batch_and_logs_its_checksums_when_it_may_not_execute_the_next_entry(log, facts, done):
    a = Replica(f"revoke | {log}", strict_outcomes=1).hear()
    assert a.lead() == "execute" and a.apply().given(facts).lead() == done


@cases(("log", "ms", "done"), [("t t t", 99, "execute"), ("t t t", 100, "seal:3"), ("t t", 0, "seal:3")])
def test_leader_logs_a_batchs_checksums_after_its_original_entries_or_after_one_heartbeat(log, ms, done):
    a = Replica(f"revoke | {log}", strict_outcomes=1).hear()
    assert a.lead() == a.apply().lead() == a.write("t").at(ms).lead() == "execute" and a.apply().lead() == done


def test_leader_allowed_to_answer_early_executes_entries_first_and_logs_their_checksums_later():
    a = Replica("grant | t t").hear()
    assert a.lead() == "execute" and not a.agreement.notes()
    assert [a.apply().lead(), a.at(200).lead()] == ["", "seal:2"]


@cases(("writes", "ms"), [(0, 200), (1, 400), (30, 2_000)])
def test_leader_logs_deferred_outcome_checksums_when_writes_pause_or_after_twenty_heartbeats(writes, ms):
    a, now = Replica("grant t"), 0
    while not a.at(now).lead() and now < 3_000:
        if (now := now + 100) <= 100 * writes:
            a.write("t").apply()
    assert now == ms


@cases(
    ("log", "compared", "done"),
    [("grant t t", 1, ""), ("grant t t t", 1, "seal:4"), ("grant t t", 2, "seal:2"), ("revoke t t", 2, "seal:3")],
)
def test_leader_logs_checksums_of_a_stable_transitions_machine_at_a_digest_or_after_many_entries(
    monkeypatch, log, compared, done
):
    monkeypatch.setattr("raftplug.replica.agreement.sealer._SEAL_ENTRIES", 3)
    assert Replica(log, FIXED).given({"trail.compared": compared}).lead() == done


def test_sealer_notice_schedules_the_leaders_next_checksum_entry_but_never_postpones_it():
    (a := Replica("grant t")).sealer.notice()
    assert a.sealer.due == NEVER and not a.lead()
    for due in (NEVER, 5):
        a.given({"sealer.due": due}).sealer.notice()
        assert a.sealer.due == min(due, START + 200_000)


@cases(("own", "other"), [(False, False), (True, False), (False, True)])
def test_checksum_entry_is_marked_unordered_if_any_member_saw_a_different_result_order(own, other):
    a = Replica("revoke t").given({"verifier.is_unordered": own}).hear(is_unordered=other)
    assert a.lead() == "seal:2" and a.proposed.is_unordered == (own or other)


# -- releasing and waiving -------------------------------------------------------------------------------------------


def on_another_directory(id):
    return {"raft.configuration": Configuration([*"abc"], directory_ids={id: b"x" * 16})}


@cases(
    ("shown", "revoked", "facts", "done"),
    [
        (1, 3, {}, "release"),
        (2, 3, {}, "seal:2* release"),
        (3, 3, {}, "release"),
        (0, 3, {}, ""),
        (1, 2, {}, ""),
        (0, 0, WITNESS, "release"),
        (1, 3, {"raft.configuration": Configuration([*"abc"], learners=["d"])}, ""),
        (1, 3, {"replay.record.is_complete": False}, ""),
        (1, 3, on_another_directory("a"), ""),
        (1, 3, on_another_directory("c"), ""),
    ],
)
def test_leader_frees_entries_reserved_for_other_code_only_after_all_members_report_what_they_exposed(
    shown, revoked, facts, done
):
    a = Replica("grant* | t revoke").given(facts).hear("b", revoked=3, shown=[0] * 4)
    assert a.hear("c", revoked=revoked, shown=[shown] * 4 if shown else []).lead() == done


@cases(("own", "other", "done"), [(0, False, "block"), (1, False, "waive"), (0, True, "waive")])
def test_accept_changed_outcomes_on_any_member_unblocks_the_leader_after_four_election_timeouts(own, other, done):
    a = Replica("grant* | t revoke", accept_changed_outcomes=own)
    assert [a.at(ms).hear(accepts=other).lead() for ms in (0, 1_999, 2_000)] == ["", "", done]


def test_accept_changed_outcomes_has_no_effect_during_a_state_copy_or_while_another_member_can_lead():
    a = Replica("revoke t", accept_changed_outcomes=1).differ().given({"installer.is_idle": False})
    assert a.lead() == a.at(9_000).lead() == ""
    a = Replica("grant* | t revoke", accept_changed_outcomes=1)
    assert not a.lead() and a.at(9_000).hear("b", **EDITED).lead() == "to b"


def test_accept_changed_outcomes_takes_effect_immediately_on_a_sole_member():
    a = Replica("revoke t", members="a", accept_changed_outcomes=1).differ()
    assert a.lead() == "waive" and not a.stop.called


def test_leader_that_lacks_the_needed_code_logs_once_and_stays_blocked_until_it_steps_down(caplog):
    a = Replica("grant* | t revoke")
    assert [a.at(ms).lead() for ms in (0, 2_000, 2_100)] == ["", "block", "block"]
    assert (a.sealer.due, len(caplog.records), a.replica_status.statuses[0]) == (START + 2_600_000, 1, Status.BLOCKED)
    assert a.given({"raft.role": FOLLOWER}).turn().replica_status.may_lead and not a.agreement.problem
