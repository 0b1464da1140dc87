"""Tests for the reports that members exchange about their code and state, and for a replica's rollout readiness.

`support.lone_replica.Replica` explains the log notation, such as "grant t | seal:2".
"""

import pytest

from raftplug import codec
from raftplug.base import constants
from raftplug.base.constants import LIMIT, NEVER
from raftplug.base.statuses import Status
from raftplug.errors import MalformedMessage
from raftplug.replica.agreement.reports import Report
from raftplug.storage.snapshot_transfer import from_fields
from support.lone_replica import LEADS, OTHER, OWN, REPORT, START, Replica, snapshot

cases = pytest.mark.parametrize
DIVERGENCE = [1, b"", b"", "why", False]


@cases(
    "fields",
    [{"proven": -2}, {"proven": LIMIT}, {"code": ""}, {"shown": [1]}, {"divergence": [1]}, {"offer": [1]}, None]
    + [{"codes": [each]} for each in (1, ["b", 1, ""], [None, 1, b""])],
)
def test_a_malformed_report_is_refused(fields):
    with pytest.raises(MalformedMessage):
        Report.decode(codec.encode(fields and [*REPORT._replace(**fields)]))


@cases(("number", "nonce", "proven"), [(4, 1, 0), (5, 1, 0), (6, 1, 7), (1, 2, 7)])
def test_report_replaces_the_previous_one_only_if_newer_or_from_a_restarted_process(number, nonce, proven):
    a = Replica().hear("b", number=5).hear("b", nonce, number=number, proven=7)
    assert a.reports.current()["b"].proven == proven and not a.given({"raft.term": 2}).reports.current()


def test_report_requests_of_non_members_and_answers_to_unsent_requests_are_ignored():
    a = Replica().hear("bx", answers=0).hear("b", answers=1).hear("c", answers=2).hear("b", answers=0)
    assert [*a.told()] == ["b"] and a.reports.answered == {"b": 1, "c": 0}


def test_leader_tracks_a_divergence_until_it_is_healed_or_the_term_ends():
    a = Replica()
    assert not a.hear(divergence=DIVERGENCE).divergences.known
    assert [*a.given(LEADS).hear(divergence=DIVERGENCE).hear("b").turn().divergences.known] == ["c"]
    assert not a.given({"raft.term": 2}).turn().divergences.known


@cases("wanted", range(4))
def test_member_makes_a_snapshot_for_a_peer_only_if_it_has_verified_the_requested_index(wanted):
    assert Replica("grant t").hear(wanted=wanted).compaction.want.called == (wanted in (1, 2))


@cases(("time", "then"), [(0, 2), (5, 6), (LIMIT - 1, LIMIT - 1)])
def test_members_own_report_of_its_code_overrides_second_hand_reports(time, then):
    a = Replica("grant t").hear("b", codes=[["c", time, OTHER.id], ["x", 1, b""]]).hear("c")
    assert a.reports.codes == {"b": (2, OWN.id), "c": (then, OWN.id)}


@cases(
    ("stored", "facts", "available", "may_lead"),
    [
        (1, {}, 2, True),
        (1, {"verifier.needed_code": OTHER, Status.HEALING: True}, 1, False),
        (2, {"compaction.can_make": False, Status.HELD: True}, 2, False),
        (3, {"compaction.can_make": False, Status.STOPPING: True}, 0, False),
    ],
)
def test_member_reports_only_a_verified_state_as_available_for_copying(stored, facts, available, may_lead):
    a = Replica("grant t").given(facts | {"store.current": from_fields(snapshot(stored))})
    told = a.hear(answers=0).told()["b"]
    assert (told.available, bool(told.offer), told.may_lead, told.revoked) == (available, stored < 3, may_lead, 2)


@cases(
    ("log", "facts", "tells"),
    [
        ("n", {}, False),
        ("grant", {}, False),
        ("grant*", {}, True),
        ("grant*", {"raft.leader": None}, False),
        ("grant", {"verifier.is_unordered": True}, True),
        ("grant", {"verifier.needed_code": OTHER, "installer.is_idle": False}, True),
        ("grant", {"verifier.distrust_until": START}, False),
        ("grant", {"verifier.distrust_until": NEVER}, True),
    ],
)
def test_member_with_other_code_or_differing_outcomes_reports_every_heartbeat_until_the_leader_answers(
    log, facts, tells
):
    a = Replica(log).given(facts)
    assert [bool(a.at(ms).turn().sent) for ms in (0, 99, 100)] == [tells, False, tells]
    assert a.agreement.deadline() == (START + 200_000 if tells else NEVER)
    assert not a.hear("b").at(200).turn().sent


def test_member_reports_the_index_at_which_early_answers_were_revoked_not_a_later_one():
    assert Replica("grant revoke n").hear(answers=0).told()["b"].revoked == 2


def test_member_tells_the_leader_when_it_no_longer_suspects_nondeterminism():
    a = Replica().given({"verifier.distrust_until": START + 900_000}).turn().hear("b").turn()
    assert a.agreement.deadline() == START + 900_000 and not a.at(900).turn().told()["b"].saw_nondeterminism


@cases(("log", "due"), [("grant", NEVER), ("revoke", 0)])
def test_applying_entries_schedules_an_agreement_step_only_if_answers_must_wait_for_checksums(log, due):
    assert Replica(log).turn().write("t").apply().agreement.deadline() == due


@cases("status", [Status.WITNESS, Status.JOINING, Status.FAILED])
def test_witness_joining_or_failed_replica_ignores_other_members_outcome_reports(status):
    a = Replica("| revoke").given({status: True}).turn()
    a.agreement.receive("b", 1, constants.REPORT, b"junk", None)
    assert a.agreement.deadline() == NEVER and not a.compaction.turn.called


@cases(
    ("log", "facts", "is_ready"),
    [
        ("n", {}, True),
        ("grant", {}, True),
        ("grant", {Status.OUT_OF_SPACE: True}, False),
        ("grant", {"raft.leader": None}, False),
        ("grant", {"raft.term": 2}, False),
        ("grant*", {Status.WITNESS: True}, True),
        ("revoke", {}, False),
        ("grant t revoke", LEADS, True),
        ("grant | t revoke", LEADS, False),
        ("revoke | t seal:2", LEADS, False),
    ],
)
def test_replica_is_ready_only_if_it_has_a_leader_and_has_caught_up_with_the_agreed_outcomes(log, facts, is_ready):
    assert Replica(log).given(facts).agreement.is_ready() == is_ready


def test_replica_is_not_ready_until_it_applies_the_last_index_that_a_new_leader_first_reported():
    assert not Replica().write("revoke", commits=False).agreement.is_ready()
    a = Replica("revoke | n").turn().hear("b", last=2).turn()
    assert not a.agreement.is_ready() and a.apply().hear("b", last=9).turn().agreement.is_ready()
    assert not a.given({"raft.term": 2}).write("n").apply().agreement.is_ready()
