"""Tests for `Verifier`: when a state is proven, when it diverges from a seal, and how far a replica may execute.

`support.lone_replica.Replica` explains the log notation, such as "grant t | seal:2".
"""

from array import array

import pytest

from raftplug.base.constants import CLAIM, LEADER, NEVER
from raftplug.base.statuses import Status
from raftplug.replica.agreement.divergences import Divergence
from support.lone_replica import FIXED, OTHER, OWN, Replica

cases = pytest.mark.parametrize
EXECUTES = {"raft.role": LEADER, "verifier.executes_in_term": 1}


# -- the state -------------------------------------------------------------------------------------------------------


def test_verifier_allows_a_checkpoint_only_if_the_states_outcomes_are_verified():
    assert Replica("revoke t").verifier.checkpoint() is Replica("t").verifier.checkpoint() is None
    assert Replica("grant t seal:2").verifier.checkpoint()[5] == 2


@cases("differs", [False, True])
def test_loading_a_snapshot_discards_recorded_outcomes_only_on_a_diverged_replica(differs):
    a = Replica("grant t")
    (a.differ() if differs else a).verifier.load(2, None)
    assert a.replay.forget_outcomes.called == differs


def test_loading_an_earlier_state_forgets_which_code_executed_the_later_entries():
    a = Replica("|", stored="n grant t seal:3 t")
    a.raft.commit = 5
    a.agreement.loaded(3, Replica("n grant t", code=OTHER).verifier.plain())
    assert a.verifier.author(3) == OTHER
    a.agreement.loaded(1, None)
    assert a.apply().trail.verified == 2
    assert a.verifier.author(3) == OWN


@cases(("on_disk", "unknown"), [(2, 0), (3, 3)])
def test_on_disk_state_ahead_of_the_snapshot_has_unknown_outcomes_but_is_not_diverged(on_disk, unknown):
    a = Replica("|", on_disk=on_disk)
    a.verifier.load(2, Replica("grant t").verifier.plain())
    assert a.trail.unknown == unknown and a.verifier.needed_code is None


@cases(("log", "proven"), [("grant t", 2), ("grant t revoke t t", 3), ("revoke t t t seal:3", 3)])
def test_proven_index_stops_before_the_first_entry_whose_outcome_is_not_yet_final(log, proven):
    assert Replica(log).verifier.proven() == proven


@cases(("log", "proven"), [("revoke n t seal:3 grant t", 3), ("grant t revoke t", 3), ("grant t", 1)])
def test_divergence_lowers_the_proven_index_to_exclude_entries_without_agreed_checksums(log, proven):
    assert Replica(log).differ().verifier.proven() == proven


@cases(("log", "recorded", "is_own"), [("grant t t", 2, True), ("grant t t", 3, False), ("revoke t t", 2, False)])
def test_verifier_shown_returns_the_checksums_of_the_latest_state_that_callers_may_have_seen(log, recorded, is_own):
    a = Replica(log)
    a.replay.record.append(1, recorded, 0, array("I"), CLAIM.pack(recorded, 7, 7, 7, 0))
    assert a.verifier.shown() == (a.trail.sums_at(3) if is_own else (recorded, 7, 7, 7))


def test_scan_for_checksum_entries_pauses_at_a_compacted_log_and_resumes_after_a_snapshot_loads():
    a = Replica().write("t revoke n t")
    a.log.compact(3)
    assert a.lead() == "" and (a.seals.scanned, a.verifier.next_change()) == (1, 5)
    a.verifier.load(9, Replica("grant" + " t" * 8).verifier.plain())
    a.verifier.update()
    assert (a.seals.scanned, a.verifier.next_change()) == (9, 10)


@cases(
    ("log", "facts", "statuses"),
    [
        ("revoke", {}, []),
        ("revoke | t", {}, [Status.WAITING]),
        ("revoke | t", {"skips.holds_at": True}, []),
        ("revoke t", {}, [Status.UNSEALED]),
        ("revoke t", {"verifier.needed_code": OTHER}, []),
        ("revoke t | t seal:3", {}, [Status.VERIFYING]),
        ("revoke | t seal:2", {}, []),
        ("grant | waive", {}, [Status.UNSEALED, Status.WAITING]),
    ],
)
def test_replica_status_shows_when_execution_or_answers_are_waiting_for_agreed_checksums(log, facts, statuses):
    (a := Replica(log).given(facts)).verifier.update()
    assert [*a.replica_status.statuses] == [*statuses, Status.SERVING]


@cases(("log", "act", "is_touched"), [("grant", "t", False), ("grant", "revoke", True), ("revoke", "grant", True)])
def test_verifier_update_wakes_the_replica_only_if_its_permission_to_answer_early_changed(log, act, is_touched):
    (a := Replica(log).write(act).given({"context.touch": None})).verifier.update()
    assert a.context.touch.called == is_touched


@cases(("options", "is_saved"), [({}, True), ({"code": FIXED}, False), ({"snapshot_entries": 0}, False)])
def test_snapshot_is_requested_when_outcome_agreement_begins_in_a_group_with_earlier_writes(options, is_saved):
    assert Replica("t grant", **options).compaction.pin.called == is_saved


def test_replica_whose_digest_lost_an_earlier_vote_is_marked_diverged_when_outcome_agreement_begins():
    a = Replica("t | grant").given({Status.OUTVOTED: True})
    assert a.apply().verifier.needed_code == OWN and not a.verifier.is_proven


def test_loading_a_snapshot_taken_after_changed_outcomes_were_accepted_does_not_discard_outcomes_again():
    a = Replica("grant t waive seal:3")
    a.agreement.loaded(4, a.verifier.plain())
    a.replay.forget_outcomes.assert_called_once_with(3)


# -- matching --------------------------------------------------------------------------------------------------------

RESULT, ORDER, DIGEST = (0, -1, -1), (-1, 0, -1), (-1, -1, 0)
TRACKS = {"applier.abilities.tracks": True}


@cases(
    ("seal", "sums", "options", "facts", "differs"),
    [
        ("seal:2*", RESULT, {}, {}, True),
        ("seal:2*", RESULT, {"on_disk": 2}, {}, False),
        ("seal:2*", ORDER, {}, {}, True),
        ("seal:2*", ORDER, {}, {"seals.is_unordered": True}, False),
        ("seal:2*", ORDER, {}, {"verifier.author": FIXED}, False),
        ("seal:2", RESULT, {}, {}, False),
        ("seal:2", RESULT, {"strict_outcomes": 1}, {}, True),
        ("seal:2", ORDER, {"strict_outcomes": 1}, {}, False),
        ("seal:2", RESULT, {}, TRACKS, True),
        ("seal:2", RESULT, {"digest_entries": 0}, TRACKS, False),
        ("seal:2", RESULT, {}, {"seals.waived": 2}, True),
    ],
)
def test_checksum_mismatch_is_a_divergence_for_other_code_strict_outcomes_or_tracked_state_changes(
    seal, sums, options, facts, differs
):
    a = Replica("grant t", **options).given(facts).write(seal, sums).apply()
    assert bool(a.verifier.needed_code) == differs


@cases(
    ("first", "digests", "seal", "sums", "on_disk", "differs"),
    [
        ("revoke", (-1, 5), "seal:2*", DIGEST, 0, True),
        ("revoke", (-1, 5), "seal:2*", DIGEST, 2, False),
        ("revoke", (-1, 5), "seal:2*", (), 0, False),
        ("revoke", (-1, 5), "seal:2", DIGEST, 0, False),
        ("revoke", (0, 5), "seal:2*", DIGEST, 0, False),
        ("revoke", (-1, -1), "seal:2*", DIGEST, 0, False),
        ("grant", (-1, 5), "seal:2*", DIGEST, 0, False),
    ],
)
def test_unverified_state_is_diverged_if_it_has_run_past_a_state_digest_that_other_code_logged(
    first, digests, seal, sums, on_disk, differs
):
    a = Replica(f"{first} | t t", on_disk=on_disk).apply(digests[0]).apply(digests[1])
    assert bool(a.write(seal, sums).apply().verifier.needed_code) == differs


@cases(("sums", "is_unordered", "warnings"), [((), False, 0), (ORDER, True, 0), ((0, 0, -1), False, 1)])
def test_checksum_mismatch_under_identical_code_warns_once_unless_only_the_result_order_differs(
    caplog, sums, is_unordered, warnings
):
    a = Replica("grant t t").write("seal:2 seal:3", sums).apply()
    assert (a.verifier.is_unordered, len(caplog.records), len(a.agreement.notes())) == (is_unordered, *[warnings] * 2)


@cases(
    ("seal", "entry", "named"),
    [("seal:3", 0, "an entry from 2 to 3"), ("seal:3*", 2, "entry 2"), ("seal:3*", 3, "entry 3")],
)
def test_divergence_message_blames_nondeterminism_only_if_the_code_is_identical(seal, entry, named):
    a = Replica("grant t t", strict_outcomes=1).given({"replay.first_difference": entry})
    own, is_equal = a.write(seal, (1, -1, -1)).apply().divergences.own, "*" not in seal
    assert own.cause.startswith(named) and own.expected == b"\1" + bytes(11)
    assert a.replay.forget_outcomes.called == bool(a.verifier.distrust_until) == ("equal code" in own.cause) == is_equal
    assert a.replay.record.diverged == 4 * is_equal and len(a.agreement.notes()) == is_equal


@cases(("on_disk", "index"), [(1, 2), (5, 5)])
def test_divergence_of_an_on_disk_machine_is_recorded_at_the_last_index_that_it_has_applied(on_disk, index):
    assert Replica("grant t", on_disk=on_disk).differ().replay.record.diverged == index


@cases(("is_edit", "logged"), [(True, [("WARNING", "runs other code")]), (False, [("ERROR", "has diverged")] * 2)])
def test_divergence_is_logged_once_for_a_code_change_but_every_time_for_a_fault(caplog, is_edit, logged):
    divergences = Replica().divergences
    for _ in range(2):
        divergences.add(Divergence("b", 1, b"", b"", "why", is_edit))
        divergences.known.clear()
    assert [(r.levelname, r.message) for r in caplog.records] == [(a, f"group g: b {b}: why") for a, b in logged]
    assert "digest 01, expected 02" in str(Divergence("b", 1, b"\1", b"\2"))


# -- the limit -------------------------------------------------------------------------------------------------------


@cases(
    ("log", "facts", "limit"),
    [
        ("| t", {}, NEVER),
        ("| n grant t", {}, 2),
        ("grant | t", {}, NEVER),
        ("grant | t", {"verifier.needed_code": OTHER}, 0),
        ("grant | t", {"compaction.is_keeping": True}, 1),
        ("grant | t", {"verifier.distrust_until": 1}, 1),
        ("grant | t t seal:2", {}, 2),
        ("revoke | t grant t", {}, 1),
        ("revoke t grant | t", {}, 3),
        ("revoke | n compare", {}, 2),
        ("revoke | t", EXECUTES, NEVER),
        ("revoke | t", {"raft.role": LEADER}, 1),
        ("revoke | t", {"verifier.executes_in_term": 1}, 1),
        ("revoke t | t", EXECUTES, 2),
        ("revoke t | t", EXECUTES | {"verifier.batch_continues_at": 2}, NEVER),
        ("revoke t | waive", EXECUTES, NEVER),
        ("revoke waive | t", EXECUTES, 2),
        ("grant | t revoke", EXECUTES, NEVER),
        ("grant* n | t", EXECUTES, 2),
        ("grant* revoke | t", EXECUTES, NEVER),
        ("grant* | t revoke release", EXECUTES, NEVER),
        ("revoke | t grant* t revoke", EXECUTES, 3),
        ("grant* | t t revoke", EXECUTES | {"applier.on_disk": 2}, 2),
    ],
)
def test_replica_executes_only_up_to_the_index_that_outcome_agreement_allows_for_its_code_and_role(log, facts, limit):
    (a := Replica(log).given(facts)).verifier.update()
    assert a.trail.limit == limit


@cases(
    ("log", "is_kept"),
    [
        ("grant t seal:2 | t seal:4*", True),
        ("grant t seal:2 | t seal:4 grant*", False),
        ("grant t seal:2 | grant* t revoke", True),
        ("grant t seal:2 | revoke*", True),
        ("grant t seal:2* | revoke*", False),
        ("revoke t seal:2 t | revoke*", False),
    ],
)
def test_replica_saves_the_state_its_own_code_produced_before_executing_entries_that_other_code_ran(log, is_kept):
    assert Replica(log).compaction.keep.called == is_kept


def test_a_state_that_came_from_a_snapshot_is_not_saved_again():
    a = Replica("grant t")
    a.write("seal:2 revoke*").agreement.loaded(2, a.verifier.plain())
    assert a.trail.verified == 2 and not a.compaction.keep.called


def test_uncommitted_revocation_found_at_startup_suspends_early_answers_until_it_is_truncated():
    a = Replica("|", stored="revoke grant seal:1 revoke").given({"raft.commit": 2}).apply()
    assert not a.verifier.has_grant()
    a.log.truncate(4)
    assert a.verifier.has_grant()


@cases(("log", "is_proven"), [("grant t", True), ("revoke t", False)])
def test_state_saved_before_its_outcomes_were_final_is_still_unverified_after_loading(log, is_proven):
    a = Replica("|")
    a.verifier.load(2, Replica(log).verifier.plain())
    assert a.verifier.is_proven == is_proven
