"""What members tell each other, when they copy a state, and when a rollout may go on."""

from types import SimpleNamespace

import pytest

from raftplug import codec
from raftplug._base import constants
from raftplug._base.constants import DIGESTS, LEADER, LIMIT, NEVER
from raftplug._base.statuses import Status
from raftplug._compat.vote import KEPT, Digests, decode_digests, encode_digests
from raftplug.core import Configuration
from raftplug.errors import MachineFailed, MalformedMessage
from raftplug.replica.agreement.reports import Report
from raftplug.storage.snapshot_transfer import from_fields
from support.lone_replica import OTHER, OWN, REPORT, START, Replica

cases = pytest.mark.parametrize
DIVERGENCE = [1, b"", b"", "why", False]
LEADS, ALONE = {"raft.role": LEADER, "raft.leader": "a"}, {"raft.configuration": Configuration(["a"])}


def snapshot(index):
    return [index, 1, 0, 100, 1, bytes(32)]


# -- reports ---------------------------------------------------------------------------------------------------------


@cases(
    "fields",
    [{"proven": -2}, {"proven": LIMIT}, {"code": ""}, {"shown": [1]}, {"divergence": [1]}, {"offer": [1]}, None]
    + [{"codes": [each]} for each in (1, ["b", 1, ""], [None, 1, b""])],
)
def test_a_malformed_report_is_refused(fields):
    with pytest.raises(MalformedMessage):
        Report.decode(codec.encode(fields and [*REPORT._replace(**fields)]))


@cases(("number", "nonce", "proven"), [(4, 1, 0), (5, 1, 0), (6, 1, 7), (1, 2, 7)])
def test_a_report_replaces_only_an_earlier_one_or_that_of_another_process(number, nonce, proven):
    a = Replica().hear("b", number=5).hear("b", nonce, number=number, proven=7)
    assert a.reports.current()["b"].proven == proven and not a.given({"raft.term": 2}).reports.current()


def test_only_questions_of_members_are_answered_and_only_asked_ones_count():
    a = Replica().hear("bx", answers=0).hear("b", answers=1).hear("c", answers=2).hear("b", answers=0)
    assert [*a.told()] == ["b"] and a.reports.answered == {"b": 1, "c": 0}


def test_the_leader_knows_a_divergence_until_it_is_healed_or_its_term_ends():
    a = Replica()
    assert not a.hear(divergence=DIVERGENCE).divergences.known
    assert [*a.given(LEADS).hear(divergence=DIVERGENCE).hear("b").turn().divergences.known] == ["c"]
    assert not a.given({"raft.term": 2}).turn().divergences.known


@cases("wanted", range(4))
def test_a_snapshot_is_made_on_request_only_of_a_proven_state(wanted):
    assert Replica("grant t").hear(wanted=wanted).compaction.want.called == (wanted in (1, 2))


@cases(("time", "then"), [(0, 2), (5, 6), (LIMIT - 1, LIMIT - 1)])
def test_a_members_own_word_on_its_code_is_later_than_hearsay(time, then):
    a = Replica("grant t").hear("b", codes=[["c", time, OTHER.id], ["x", 1, b""]]).hear("c")
    assert a.reports.codes == {"b": (2, OWN.id), "c": (then, OWN.id)}


@cases(
    ("stored", "facts", "available", "may_lead"),
    [
        (1, {}, 2, True),
        (1, {"verifier.needed": OTHER, Status.HEALING: True}, 1, False),
        (2, {"compaction.can_make": False, Status.HELD: True}, 2, False),
        (3, {"compaction.can_make": False, Status.STOPPING: True}, 0, False),
    ],
)
def test_a_report_offers_only_proven_states_and_a_lead_that_can_be_taken(stored, facts, available, may_lead):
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
        ("grant", {"verifier.needed": OTHER, "installer.is_idle": False}, True),
        ("grant", {"verifier.wary_until": START}, False),
        ("grant", {"verifier.wary_until": NEVER}, True),
    ],
)
def test_news_is_repeated_each_heartbeat_until_the_leader_answers(log, facts, tells):
    a = Replica(log).given(facts)
    assert [bool(a.at(ms).turn().sent) for ms in (0, 99, 100)] == [tells, False, tells]
    assert a.agreement.deadline() == (START + 200_000 if tells else NEVER)
    assert not a.hear("b").at(200).turn().sent


def test_a_report_names_the_revocation_and_not_a_later_entry():
    assert Replica("grant revoke n").hear(answers=0).told()["b"].revoked == 2


def test_the_leader_is_told_when_a_member_trusts_grants_again():
    a = Replica().given({"verifier.wary_until": START + 900_000}).turn().hear("b").turn()
    assert a.agreement.deadline() == START + 900_000 and not a.at(900).turn().told()["b"].is_wary


@cases(("log", "due"), [("grant", NEVER), ("revoke", 0)])
def test_progress_needs_a_turn_only_without_a_grant(log, due):
    assert Replica(log).turn().write("t").apply().agreement.deadline() == due


@cases("status", [Status.WITNESS, Status.JOINING, Status.FAILED])
def test_a_replica_without_a_machine_takes_no_part(status):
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
def test_a_rollout_waits_for_the_outcomes_that_were_decided_without_this_member(log, facts, is_ready):
    assert Replica(log).given(facts).agreement.is_ready() == is_ready


def test_readiness_follows_the_first_answer_of_each_leader():
    assert not Replica().write("revoke", commits=False).agreement.is_ready()
    a = Replica("revoke | n").turn().hear("b", last=2).turn()
    assert not a.agreement.is_ready() and a.apply().hear("b", last=9).turn().agreement.is_ready()
    assert not a.given({"raft.term": 2}).write("n").apply().agreement.is_ready()


# -- healing ---------------------------------------------------------------------------------------------------------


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
def test_a_snapshot_that_does_not_load_stops_the_replica_unless_a_copy_may_help(cause, code, options):
    a, error = Replica(**options), MachineFailed("no")
    a.applier.load.side_effect, error.__cause__ = error, cause
    with pytest.raises(MachineFailed):
        a.healing.load(SimpleNamespace(agreement=[True, *code]))


def test_a_load_on_another_thread_takes_effect_only_once_the_loop_is_told():
    a, error = Replica(), MachineFailed("no")
    reader = SimpleNamespace(agreement=[True, *OTHER], snapshot=from_fields(snapshot(1)))
    a.applier.load.side_effect, error.__cause__ = [error, None], KeyError("field")
    a.healing.load(reader)
    assert not a.turn().verifier.needed
    a.healing.loaded(1)
    assert str(a.standing.refusal()).endswith("code other") and "field" in str(a.turn().agreement.problem)
    assert a.turn().compaction.abandon_after.call_count == 1 and "other: this code cannot" in str(a.agreement.problem)
    a.healing.load(reader)
    assert not a.given({"verifier.needed": None}).turn().agreement.problem and not a.standing.has(Status.DIVERGED)


@cases(
    ("options", "facts", "least"),
    [
        ({}, {}, 2),
        ({}, {"raft.snapshot_index": 3}, 3),
        ({"on_disk": 1}, {}, 4),
        ({"on_disk": 5}, {}, 6),
    ],
)
def test_a_copy_must_be_ahead_of_what_is_proven_or_stored(options, facts, least):
    a = Replica("grant t t", **options).given(facts).differ()
    a.hear("b", available=least - 1).hear("c", available=least).healing.turn(START)
    assert {id: each.wanted for id, each in a.told().items()} == {"b": 0, "c": least}


@cases(("available", "offered", "is_copied"), [(9, 2, False), (9, 3, True), (9, 4, True), (9, 5, False), (2, 2, True)])
def test_a_copy_is_committed_and_as_new_as_was_first_asked_for(available, offered, is_copied):
    a = Replica("grant t t t").differ().hear("b", available=3).turn()
    a.at(50).hear("b", available=available, offer=snapshot(offered)).turn()
    assert a.installer.copy.called == is_copied != bool(a.sent) and a.healing.due > a.raft.now


def test_a_search_asks_twice_a_heartbeat_then_gives_up_until_a_member_can_help():
    a = Replica("grant t").differ().hear(available=2, offer=snapshot(2))  # Too early to count.
    turns = [("c" in a.at(ms).turn().told(), (a.healing.due - START) // 1000) for ms in (1, 50, 51, 2_001)]
    assert turns == [(True, 51), (False, 51), (True, 101), (True, 2_501)] and a.standing.has(Status.DIVERGED)
    assert not (a.installer.copy.called or a.standing.has(Status.BLOCKED))
    for ms in (3_000, 6_000):  # Its word counts for two timeouts.
        assert a.at(ms - 1).turn().healing.is_stranded
        assert not a.at(ms).hear("c", available=2).turn().agreement.problem and a.told()["c"].wanted == 2
        assert "c" not in a.at(ms + 1).turn().told()


def copied(a, began, took=0):
    """It differs, searches from `began` on, and has the copy `took` later."""
    assert "c" in a.differ().at(began).turn().told()
    a.at(began + took).healing.loaded(2)
    a.sent.clear()
    return a


def test_the_first_copy_has_no_pause_wherever_the_clock_begins():
    copied(Replica("grant t"), -START // 1000)


def test_a_sole_member_whose_problem_has_ended_goes_on():
    a = Replica(members="a").given({"agreement.problem": "needs the code"})
    assert not (a.turn().agreement.problem or a.stop.called)


def test_the_pause_between_copies_doubles_up_to_a_bound_and_ends_with_the_need():
    a, now = Replica("grant t"), 0
    for pause in (100, 200, 400, 800, 1_600, 3_200, 6_400, 6_400):
        assert "c" not in copied(a, now).at(now + pause - 1).turn().told()
        now += pause
    copied(copied(a, now + 6_400), now + 6_500)


@cases(("facts", "answers", "pause"), [({}, 1, 140), ({"has_callers": True}, 1, 5), (LEADS, 1, 0), ({}, 0, 0)])
def test_a_copy_is_hurried_for_a_reader_or_the_leader(facts, answers, pause):
    a = copied(Replica("grant t"), -10, 10).given(facts).hear("b", answers=answers)
    for ms in (pause - 1, pause):
        a.healing.turn(START + 1000 * ms)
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
def test_a_replica_that_can_never_be_helped_stops_and_any_other_logs(caplog, facts, accepts, stops, code):
    a = Replica("grant t", accept_changed_outcomes=accepts).given({"applier.abilities.snapshots": False} | facts)
    assert a.differ(code).turn().at(2_000).turn().stop.called == stops
    assert ("needs the code" in caplog.text) == ("replay.until" in facts and not stops)
    assert ("This node runs that code" in a.agreement.problem.remedy) == (code == OWN)


# -- the vote on digests, before the first seal ----------------------------------------------------------------------


def voted(a, ids, index, digest, is_verdict=False):
    for id in ids:
        if id == "a":
            a.agreement.vote.add([(index, digest)])
        else:
            a.agreement.receive(id, 1, DIGESTS, encode_digests([(index, digest)], is_verdict), None)
    return "".join(a.divergences.known)


def test_digests_are_read_up_to_their_bounds():
    most = [(LIMIT - 1, bytes(64))] * KEPT
    assert decode_digests(encode_digests(most, True)) == (most, True)
    pairs = [(0, b""), (LIMIT, b""), (1.0, b""), (1, ""), (1, bytes(65))]
    for digests, verdict in [*(([pair], True) for pair in pairs), ([], 1), (most + most[:1], True)]:
        with pytest.raises(MalformedMessage):
            decode_digests(encode_digests(digests, verdict))


@cases(
    ("votes", "at_once", "later"),
    [
        ("a1 b2 c2", "a", "a"),
        ("a1 b2 c3", "bc", "bc"),
        ("a1 b2", None, "b"),
        ("b1 c2", None, None),
        ("a1", None, None),
        ("x1", None, None),
    ],
)
def test_without_a_majority_the_leader_is_right_once_all_have_had_time(votes, at_once, later):
    digests = Digests("a", 10)
    for id, digest in votes.split():
        digests.add(id, 1, digest)
    for now, named in ((0, at_once), (9, at_once), (10, later)):
        index, wrong, right = digests.judge("abc", now)
        assert ("".join(each.replica for each in wrong) if index else None) == named
        assert right == ({*votes[::3]} - {*named} if named else set())
    assert len(digests.latest()) == votes.count("a")


def test_a_follower_takes_only_its_leaders_verdict_on_a_digest_that_it_has():
    a = Replica("t t t")
    assert not voted(a, "a", 1, b"x") and not voted(a.given({"raft.leader": None}), "a", 2, b"y") and len(a.sent) == 1
    a.raft.leader = "b"
    assert not (voted(a, "c", 1, b"z", True) or voted(a, "b", 3, b"z", True) or voted(a, "bc", 1, b"z"))
    assert [voted(a, "b", *each, True) for each in ((1, b"z"), (1, b"x"), (3, b"x"))] == ["a"] * 3
    assert not a.turn().done and a.replay.forget_outcomes.called and a.compaction.abandon_after.called
    assert not voted(a, "b", 2, b"y", True) and not voted(a, "b", 2, b"y", True) and a.standing.may_lead


def test_the_leader_judges_members_at_committed_indexes_and_tells_them():
    a = Replica("t t t").given(LEADS)
    for index, ids, named in ((4, "c", ""), (1, "xc", "c"), (2, "", "c")):
        voted(a, "ab", index, b"x")
        assert voted(a, ids, index, b"y") == named
    assert not voted(a, "abc", 3, b"x")
    assert {(id, *decode_digests(body)[0]) for id, body in a.sent} == {("c", (1, b"x")), ("c", (3, b"x"))}


def test_an_outvoted_leader_tries_each_member_that_answers():
    a = Replica("t t").given(LEADS | {"upgrades.is_known": False})
    assert not (a.lead() or voted(a, "bc", 1, b"x")) and voted(a, "a", 1, b"y") == "a" and not a.sent
    assert [a.lead(), a.lead(), a.given({"raft.transferee": "b"}).lead()] == ["to c", "to b", ""]
    a.raft.transferee, a.raft.progress["b"].contact, a.raft.progress["c"].contact = None, 0, 0
    assert not (a.lead() or voted(a, "abc", 2, b"x") or a.sent)


@cases(("facts", "entries", "named"), [({}, "n", "b"), ({"raft.role": constants.FOLLOWER}, "n", ""), ({}, "grant", "")])
def test_an_open_vote_ends_at_its_deadline_with_the_lead_or_with_the_first_seal(facts, entries, named):
    a = Replica("t").given(LEADS | {"upgrades.is_known": False, "raft.quiesced": True})
    assert not (voted(a, "a", 1, b"x") or voted(a, "b", 1, b"y")) and a.turn().agreement.deadline() == START + 5_000_000
    assert a.given(facts).write(entries).apply().at(5_000).turn().agreement.deadline() == NEVER
    assert "".join(a.divergences.known) == voted(a, "c", 1, b"x") == named and a.context.on_event.called == bool(named)


def test_no_vote_waits_for_a_witness():
    a = Replica("t").given(LEADS | {"raft.configuration": Configuration([*"abc"], witnesses=["c"])})
    assert not voted(a, "a", 1, b"x") and voted(a, "b", 1, b"y") == "b"


def test_half_of_the_voters_do_not_outvote_the_leader_and_the_newest_digests_are_kept():
    digests = Digests("a", 10)
    for index in range(KEPT + 1):
        digests.add("a", index, b"x")
    digests.add("b", KEPT, b"y")
    assert digests.judge("ba", 0)[2] == {"a"} and len(digests.latest()) == KEPT


def test_digests_that_reach_a_follower_are_not_kept():
    a = Replica("t")
    assert not voted(a, "bc", 1, b"y") and not voted(a.given(LEADS), "a", 1, b"x")
