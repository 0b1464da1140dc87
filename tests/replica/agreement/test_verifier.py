"""Tests for `Verifier`: when a state is proven, when it diverges from a seal, and how far a replica may execute.

`support.lone_replica.Replica` explains the log notation, such as "grant t | seal:2".
"""

from array import array

import pytest

from raftplug._base.constants import CLAIM, LEADER, NEVER
from raftplug._base.statuses import Status
from raftplug.replica.agreement.divergences import Divergence
from support.lone_replica import FIXED, OTHER, OWN, Replica

cases = pytest.mark.parametrize
EXECUTES = {"raft.role": LEADER, "verifier.executes_in_term": 1}


# -- the state -------------------------------------------------------------------------------------------------------


def test_only_a_proven_state_has_a_checkpoint():
    assert Replica("revoke t").verifier.checkpoint() is Replica("t").verifier.checkpoint() is None
    assert Replica("grant t seal:2").verifier.checkpoint()[5] == 2


@cases("differs", [False, True])
def test_loading_a_snapshot_discards_recorded_outcomes_only_on_a_diverged_replica(differs):
    a = Replica("grant t")
    (a.differ() if differs else a).verifier.load(2, None)
    assert a.replay.forget_outcomes.called == differs


def test_loading_an_earlier_state_discards_the_checkpoints_verification_data():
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
def test_a_state_is_proven_up_to_its_first_entry_without_grant_or_seal(log, proven):
    assert Replica(log).verifier.proven() == proven


@cases(("log", "proven"), [("revoke n t seal:3 grant t", 3), ("grant t revoke t", 3), ("grant t", 1)])
def test_divergence_unproves_the_entries_that_only_a_grant_covered(log, proven):
    assert Replica(log).differ().verifier.proven() == proven


@cases(("log", "recorded", "is_own"), [("grant t t", 2, True), ("grant t t", 3, False), ("revoke t t", 2, False)])
def test_shown_returns_the_recorded_checksums_or_those_of_a_later_proven_state(log, recorded, is_own):
    a = Replica(log)
    a.replay.record.append(1, recorded, 0, array("I"), CLAIM.pack(recorded, 7, 7, 7, 0))
    assert a.verifier.shown() == (a.trail.sums_at(3) if is_own else (recorded, 7, 7, 7))


def test_seal_scan_pauses_behind_a_compacted_log_and_resumes_from_a_loaded_snapshot():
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
def test_replica_status_shows_whether_the_state_is_waiting_unsealed_or_verifying(log, facts, statuses):
    (a := Replica(log).given(facts)).verifier.update()
    assert [*a.replica_status.statuses] == [*statuses, Status.SERVING]


@cases(("log", "act", "is_touched"), [("grant", "t", False), ("grant", "revoke", True), ("revoke", "grant", True)])
def test_verifier_update_wakes_the_replica_unless_the_grant_is_unchanged(log, act, is_touched):
    (a := Replica(log).write(act).given({"context.touch": None})).verifier.update()
    assert a.context.touch.called == is_touched


@cases(("options", "is_saved"), [({}, True), ({"code": FIXED}, False), ({"snapshot_entries": 0}, False)])
def test_the_state_before_the_first_seal_is_saved_for_other_code(options, is_saved):
    assert Replica("t grant", **options).compaction.pin.called == is_saved


def test_outvoted_replica_counts_as_diverged_once_seals_begin():
    a = Replica("t | grant").given({Status.OUTVOTED: True})
    assert a.apply().verifier.needed_code == OWN and not a.verifier.is_proven


def test_waiver_is_not_applied_again_to_a_state_that_is_sealed_beyond_it():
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
        ("seal:2", ORDER, {"strict_outcomes": 1}, {}, True),
        ("seal:2", RESULT, {}, TRACKS, True),
        ("seal:2", RESULT, {"digest_entries": 0}, TRACKS, False),
        ("seal:2", RESULT, {}, {"seals.waived": 2}, True),
    ],
)
def test_seal_mismatch_counts_as_divergence_depending_on_code_settings_and_checksum_kind(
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
def test_unproven_state_that_ran_past_the_sealed_digest_of_other_code_is_diverged(
    first, digests, seal, sums, on_disk, differs
):
    a = Replica(f"{first} | t t", on_disk=on_disk).apply(digests[0]).apply(digests[1])
    assert bool(a.write(seal, sums).apply().verifier.needed_code) == differs


@cases(("sums", "is_unordered", "warnings"), [((), False, 0), (ORDER, True, 0), ((0, 0, -1), False, 1)])
def test_identical_code_tolerates_another_result_order_and_warns_once_of_other_results(
    caplog, sums, is_unordered, warnings
):
    a = Replica("grant t t").write("seal:2 seal:3", sums).apply()
    assert (a.verifier.is_unordered, len(caplog.records), len(a.agreement.notes())) == (is_unordered, *[warnings] * 2)


@cases(
    ("seal", "entry", "named"),
    [("seal:3", 0, "an entry from 2 to 3"), ("seal:3*", 2, "entry 2"), ("seal:3*", 3, "entry 3")],
)
def test_divergence_names_its_entry_and_blames_nondeterminism_only_for_identical_code(seal, entry, named):
    a = Replica("grant t t", strict_outcomes=1).given({"replay.first_difference": entry})
    own, is_equal = a.write(seal, (1, -1, -1)).apply().divergences.own, "*" not in seal
    assert own.cause.startswith(named) and own.expected == b"\1" + bytes(11)
    assert a.replay.forget_outcomes.called == bool(a.verifier.distrust_until) == ("equal code" in own.cause) == is_equal
    assert a.replay.record.diverged == 4 * is_equal and len(a.agreement.notes()) == is_equal


@cases(("on_disk", "index"), [(1, 2), (5, 5)])
def test_recorded_divergence_covers_all_entries_of_an_on_disk_state(on_disk, index):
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
def test_execution_limit_follows_the_grants_seals_and_replica_role(log, facts, limit):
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
def test_state_sealed_by_this_code_is_saved_before_executing_entries_of_other_code(log, is_kept):
    assert Replica(log).compaction.keep.called == is_kept


def test_a_state_that_came_from_a_snapshot_is_not_saved_again():
    a = Replica("grant t")
    a.write("seal:2 revoke*").agreement.loaded(2, a.verifier.plain())
    assert a.trail.verified == 2 and not a.compaction.keep.called


def test_uncommitted_revocation_found_at_startup_suspends_the_grant_until_truncated():
    a = Replica("|", stored="revoke grant seal:1 revoke").given({"raft.commit": 2}).apply()
    assert not a.verifier.has_grant()
    a.log.truncate(4)
    assert a.verifier.has_grant()


@cases(("log", "is_proven"), [("grant t", True), ("revoke t", False)])
def test_a_state_that_was_saved_before_its_seal_loads_unproven(log, is_proven):
    a = Replica("|")
    a.verifier.load(2, Replica(log).verifier.plain())
    assert a.verifier.is_proven == is_proven
