"""Tests for `Resync`: when a diverged replica copies another member's state, and when it gives up.

`support.lone_replica.Replica` explains the log notation, such as "grant t | seal:2".
"""

from types import SimpleNamespace

import pytest

from raftplug.base.statuses import Status
from raftplug.errors import MachineFailed
from raftplug.storage.snapshot_transfer import from_fields
from support.lone_replica import ALONE, LEADS, OTHER, OWN, START, Replica, snapshot

cases = pytest.mark.parametrize


@cases(
    ("cause", "code", "options"),
    [
        (None, OTHER, {}),
        (MemoryError(), OTHER, {}),
        (KeyError(), OWN, {}),
        (KeyError(), OTHER, {"on_disk": 1}),
        (KeyError(), OTHER, {"members": "a"}),
        (KeyError(), OTHER, {"accept_changed_outcomes": 1}),
    ],
)
def test_unloadable_snapshot_is_fatal_if_copying_another_members_state_cannot_help(cause, code, options):
    a, error = Replica(**options), MachineFailed("no")
    a.applier.load.side_effect, error.__cause__ = error, cause
    with pytest.raises(MachineFailed):
        a.resync.load(SimpleNamespace(agreement=[True, *code], snapshot=from_fields(snapshot(1))))


def test_failed_snapshot_load_takes_effect_only_when_the_event_loop_is_notified():
    a, error = Replica(), MachineFailed("no")
    reader = SimpleNamespace(agreement=[True, *OTHER], snapshot=from_fields(snapshot(1)))
    a.applier.load.side_effect, error.__cause__ = [error, None], KeyError("field")
    a.resync.load(reader)
    assert not a.turn().verifier.needed_code
    a.resync._began = 0  # The state is a copy, which is logged too.
    a.resync.loaded(1)
    assert str(a.replica_status.refusal()).endswith("code other") and "field" in str(a.turn().agreement.problem)
    assert a.turn().compaction.abandon_after.call_count == 1 and "other: this code cannot" in str(a.agreement.problem)
    a.resync.load(reader)
    assert not a.given({"verifier.needed_code": None}).turn().agreement.problem and not a.replica_status.has(
        Status.DIVERGED
    )


@cases(
    ("options", "facts", "least"),
    [
        ({}, {}, 2),
        ({}, {"raft.snapshot_index": 3}, 3),
        ({"on_disk": 1}, {}, 4),
        ({"on_disk": 5}, {}, 6),
    ],
)
def test_resync_requests_a_copy_only_from_members_ahead_of_its_own_verified_or_stored_state(options, facts, least):
    a = Replica("grant t t", **options).given(facts).differ()
    a.hear("b", available=least - 1).hear("c", available=least).resync.turn(START)
    assert {id: each.wanted for id, each in a.told().items()} == {"b": 0, "c": least}


@cases(("available", "offered", "is_copied"), [(9, 2, False), (9, 3, True), (9, 4, True), (9, 5, False), (2, 2, True)])
def test_resync_copies_only_a_committed_snapshot_at_least_as_new_as_requested(available, offered, is_copied):
    a = Replica("grant t t t").differ().hear("b", available=3).turn()
    a.at(50).hear("b", available=available, offer=snapshot(offered)).turn()
    assert a.installer.copy.called == is_copied != bool(a.sent) and a.resync.due > a.raft.now


def test_resync_keeps_polling_and_reports_diverged_until_a_member_has_a_state_to_copy():
    a = Replica("grant t").differ().hear(available=2, offer=snapshot(2))  # Too early to count.
    turns = [("c" in a.at(ms).turn().told(), (a.resync.due - START) // 1000) for ms in (1, 50, 51, 2_001)]
    assert turns == [(True, 51), (False, 51), (True, 101), (True, 2_501)] and a.replica_status.has(Status.DIVERGED)
    assert not (a.installer.copy.called or a.replica_status.has(Status.BLOCKED))
    for ms in (3_000, 6_000):  # A member's report counts for two election timeouts.
        assert a.at(ms - 1).turn().resync.is_stranded
        assert not a.at(ms).hear("c", available=2).turn().agreement.problem and a.told()["c"].wanted == 2
        assert "c" not in a.at(ms + 1).turn().told()


def copied(a, began, took=0):
    """Make the replica diverge, start its search at `began` ms, and finish the copy `took` ms later."""
    assert "c" in a.differ().at(began).turn().told()
    a.at(began + took).resync.loaded(2)
    a.sent.clear()
    return a


def test_first_resync_has_no_backoff_even_at_clock_zero():
    copied(Replica("grant t"), -START // 1000)


def test_sole_member_clears_an_outdated_code_needed_problem_instead_of_stopping():
    a = Replica(members="a").given({"agreement.problem": "needs the code"})
    assert not (a.turn().agreement.problem or a.stop.called)


def test_resync_backoff_doubles_up_to_a_limit_and_resets_after_a_quiet_period():
    a, now = Replica("grant t"), 0
    for pause in (100, 200, 400, 800, 1_600, 3_200, 6_400, 6_400):
        assert "c" not in copied(a, now).at(now + pause - 1).turn().told()
        now += pause
    copied(copied(a, now + 6_400), now + 6_500)


@cases(("facts", "answers", "pause"), [({}, 1, 140), ({"has_callers": True}, 1, 5), (LEADS, 1, 0), ({}, 0, 0)])
def test_resync_backoff_is_shortened_for_waiting_callers_or_the_leader(facts, answers, pause):
    a = copied(Replica("grant t"), -10, 10).given(facts).hear("b", answers=answers)
    for ms in (pause - 1, pause):
        a.resync.turn(START + 1000 * ms)
        assert ("c" in a.told()) == (ms == pause)


@cases(
    ("facts", "accepts", "stops"),
    [
        (ALONE, 0, True),
        (ALONE | {"compaction.is_at_work": True}, 0, False),
        ({"replay.until": 2}, 0, True),
        ({"replay.until": 2}, 1, False),
        ({"replay.until": 1}, 0, False),
        ({"replay.until": 2, "applier.abilities.snapshots": True}, 0, False),
    ],
)
@cases("code", [OWN, OTHER])
def test_diverged_replica_stops_only_if_it_can_never_resync(caplog, facts, accepts, stops, code):
    a = Replica("grant t", accept_changed_outcomes=accepts).given({"applier.abilities.snapshots": False} | facts)
    assert a.differ(code).turn().at(2_000).turn().stop.called == stops
    assert ("needs the code" in caplog.text) == ("replay.until" in facts and not stops)
    assert ("This node runs that code" in a.agreement.problem.remedy) == (code == OWN)
