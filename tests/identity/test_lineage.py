"""Tests for the facts that `lineage` and `rivalry` derive from the discovery records of two conflicting clusters.

A *copy* is restored or recovered from its *original*; a *stranger* is unrelated.  Times are in milliseconds.
The original has run since 1.  Unless a test says otherwise, the copy was made at 100 and ran from 200.
"""

from itertools import pairwise

import pytest

from raftplug.identity import lineage
from raftplug.identity.lineage import restored_mark
from raftplug.identity.rivalry import Ground, facts_of, prevails, seniority
from raftplug.wire.directory_record import Claim, NodeRecord, RunHistory

cases = pytest.mark.parametrize
OLD = b"1" * 16
NEW = b"2" * 16
ANCESTOR = b"3" * 16
RESTORED = restored_mark(OLD, 100)
RECOVERED = OLD + RESTORED


def node(cluster, id, replaces, **fields):
    """Return a `NodeRecord`.  `fields` may be those of the record, of its claim or of its run history."""
    history = RunHistory(outages=())._replace(**{n: fields.pop(n) for n in RunHistory._fields if n in fields})
    claim = Claim(**{name: fields.pop(name) for name in Claim._fields if name in fields})
    return NodeRecord(b"n" * 16, cluster, replaces, id, None, 0, 0, claim=claim, run_history=history)._replace(**fields)


def original(id="n1", replaces=b"", **fields):
    return [node(OLD, id, replaces, **{"since_ms": 1, **fields})]


def copy(id="n9", replaces=RESTORED, cluster=NEW, **fields):
    return [node(cluster, id, replaces, **{"since_ms": 200, **fields})]


def stranger(**fields):
    return copy(replaces=b"", **fields)


# -- take_over ---------------------------------------------------------------------------------------------------------


def test_earlier_take_over_does_not_defeat_a_later_restore_of_that_cluster():
    lost = original(taken_ms=10, led_ms=50)
    assert prevails(lost, copy()) is None
    assert prevails(copy(), lost) is Ground.DESCENT


@cases(("taken_ms", "was_told"), [(0, False), (199, False), (200, False), (201, True)])
def test_take_over_applies_only_to_unrelated_clusters_that_started_before_it(taken_ms, was_told):
    assert facts_of(original(taken_ms=taken_ms), stranger()).was_told is was_told


def test_take_over_by_a_copy_defeats_its_original_even_if_that_starts_later():
    assert prevails(copy(taken_ms=200), original(since_ms=300, led_ms=400)) is Ground.ORDER


@cases(("taken_ms", "was_told"), [(250, False), (300, False), (350, True)])
def test_only_the_later_of_two_take_overs_applies(taken_ms, was_told):
    assert facts_of(copy(taken_ms=taken_ms), original(taken_ms=300)).was_told is was_told


# -- descent -----------------------------------------------------------------------------------------------------------


@cases("replaces", [RESTORED, RECOVERED, OLD], ids=["restored", "recovered", "recovered without a mark"])
def test_is_copy_recognizes_the_originals_restore_mark_or_cluster_id(replaces):
    assert facts_of(copy(replaces=replaces), original()).is_copy
    assert not facts_of(original(), copy(replaces=replaces)).is_copy
    assert not facts_of(stranger(), original(led_ms=500)).is_copy


@cases(
    ("replaces", "names", "is_sibling"),
    [
        ((RESTORED, restored_mark(OLD, 7)), (b"a", b"b"), True),
        ((RESTORED, RESTORED), (b"a", b"a"), False),
        ((RESTORED, restored_mark(ANCESTOR, 100)), (b"a", b"b"), False),
        ((b"", b""), (b"a", b"b"), False),
    ],
)
def test_is_sibling_requires_the_same_original_and_different_addresses(replaces, names, is_sibling):
    (one,) = copy(replaces=replaces[0], names=names[0])
    (other,) = copy(replaces=replaces[1], names=names[1])
    assert lineage.is_sibling(one, other) is is_sibling


@cases(("since_ms", "is_copy"), [(199, False), (200, False), (201, True)])
def test_of_two_copies_of_one_ancestor_the_later_counts_as_a_copy_of_the_other(since_ms, is_copy):
    production = original(replaces=restored_mark(ANCESTOR, 10), since_ms=200, led_ms=500)
    assert facts_of(copy(replaces=restored_mark(ANCESTOR, 100), since_ms=since_ms), production).is_copy is is_copy


def test_original_that_starts_after_its_copy_is_not_treated_as_the_copy():
    ancestry = restored_mark(ANCESTOR, 10)
    moved = original(replaces=ancestry, since_ms=300)
    assert not facts_of(moved, copy(replaces=ancestry + RESTORED, led_ms=500)).is_copy


def test_is_outlived_uses_the_time_of_the_restore_mark_that_refers_to_the_rival():
    twice_copied = copy(replaces=RESTORED + restored_mark(ANCESTOR, 180))
    assert lineage.is_outlived(twice_copied, original(led_ms=150))


@cases("since_ms", [200, 0], ids=["has run", "has not run"])
def test_is_outlived_is_false_if_the_recovery_time_is_unknown(since_ms):
    assert not lineage.is_outlived(copy(replaces=OLD, since_ms=since_ms), original(led_ms=500, written_ms=500))


@cases(
    ("fields", "is_outlived"),
    [
        ({}, True),
        ({"since_ms": 0}, True),
        ({"skew_ms": 60}, False),
        ({"replaces": restored_mark(OLD, 9_000), "since_ms": 120}, True),
    ],
)
def test_is_outlived_corrects_the_copy_time_for_clock_skew_and_caps_it_at_the_first_run(fields, is_outlived):
    assert lineage.is_outlived(copy(**fields), original(led_ms=150)) is is_outlived


def test_follows_loss_uses_the_restore_marks_time_for_a_copy_that_has_never_run():
    assert lineage.follows_loss(copy(since_ms=0), original(led_ms=50))


@cases(("written_ms", "is_outlived"), [(100, False), (101, True)])
def test_is_outlived_is_true_if_the_original_wrote_after_the_copy_was_made(written_ms, is_outlived):
    returned = original(led_ms=500, written_ms=written_ms, paused_ms=50, resumed_ms=101)
    assert lineage.is_outlived(copy(), returned) is is_outlived


# -- a copy as a replacement -------------------------------------------------------------------------------------------


@cases(
    ("one", "rival", "follows_loss"),
    [
        pytest.param(copy(), original(led_ms=50), True, id="lost"),
        pytest.param(copy(), original(led_ms=150), False, id="had a leader"),
        pytest.param(stranger(), original(led_ms=50), False, id="no copy"),
        pytest.param(copy(origin="there"), original(), False, id="the copy was moved here"),
        pytest.param(copy(origin="there"), original(since_ms=200), True, id="both were moved at once"),
        pytest.param(copy(origin="there"), original(since_ms=300), True, id="the original followed it"),
        pytest.param(copy(cluster_names=("drill",)), original(cluster_names=("shop",)), False, id="another name"),
        pytest.param(copy(replaces=RECOVERED), original(), True, id="a member's directory"),
        pytest.param(copy(replaces=RECOVERED), original(removed=("n9",)), False, id="a removed node's directory"),
        pytest.param(copy(), original(removed=("n9",)), True, id="a backup under a removed id"),
    ],
)
def test_follows_loss_holds_only_for_a_copy_made_to_replace_a_leaderless_cluster(one, rival, follows_loss):
    assert facts_of(one, rival).follows_loss is follows_loss


KNOWS = {"removed": ("n9",)}


@cases(
    ("nodes", "was_removed"),
    [
        pytest.param([{"id": "n9", **KNOWS}], False, id="nobody else"),
        pytest.param([KNOWS, {"id": "n9"}], True, id="its own record"),
        pytest.param([KNOWS, {}], False, id="equally informed"),
        pytest.param([KNOWS | {"is_led": True, "led_ms": 50}, {"led_ms": 50}], True, id="one without a leader"),
        pytest.param([KNOWS | {"is_led": True, "led_ms": 50}, {"led_ms": 51}], False, id="one with a later leader"),
        pytest.param([KNOWS | {"is_led": True}, {"led_ms": 51}], True, id="no time to compare"),
        pytest.param(
            [KNOWS | {"is_led": True, "led_ms": 50}, {"led_ms": 51, "is_starting": True}], True, id="one that starts"
        ),
    ],
)
def test_follows_loss_asks_the_best_informed_nodes_whether_the_recovered_node_was_removed(nodes, was_removed):
    rival = [record for fields in nodes for record in original(**fields)]
    assert lineage.follows_loss(copy(replaces=RECOVERED), rival) is not was_removed


RETURNED = {"is_led": True, "led_ms": 500, "paused_ms": 50, "resumed_ms": 400}


@cases(
    ("one", "rival", "was_abandoned"),
    [
        pytest.param(copy(led_ms=300), RETURNED, True, id="only the original has a leader"),
        pytest.param(copy(led_ms=300, is_led=True), RETURNED, False, id="both have one"),
        pytest.param(copy(led_ms=300, is_led=True), RETURNED | {"written_ms": 450}, True, id="the original writes"),
        pytest.param(copy(led_ms=300), RETURNED | {"is_led": False}, False, id="neither has one"),
        pytest.param(copy(led_ms=300), {"is_led": True, "led_ms": 100}, False, id="a killed leader's record"),
        pytest.param(copy(replaces=RECOVERED), RETURNED, False, id="old nodes return after a recovery"),
        pytest.param(copy(replaces=RECOVERED, led_ms=300), RETURNED, False, id="after one that has served"),
        pytest.param(copy("n1", RECOVERED), RETURNED, True, id="a spare directory was recovered"),
        pytest.param(copy("n1", RECOVERED, led_ms=300), RETURNED, False, id="and has served"),
        pytest.param(copy(), RETURNED, False, id="it may have served under release 0.4.0"),
        pytest.param(copy(cluster=b""), RETURNED, True, id="it has had no election"),
        pytest.param(copy(origin="there"), RETURNED, True, id="it has served elsewhere"),
        pytest.param(stranger(led_ms=300), RETURNED, True, id="no time of copying"),
    ],
)
def test_was_abandoned_requires_evidence_that_the_operator_went_back_to_the_original(one, rival, was_abandoned):
    assert facts_of(one, original(**rival)).was_abandoned is was_abandoned


@cases(
    ("recovered", "fields", "now_ms", "is_replaced"),
    [
        pytest.param(RECOVERED, {}, 100, True, id="lost"),
        pytest.param(RESTORED, {}, 500, False, id="only restored"),
        pytest.param(RECOVERED, {"led_ms": 150}, 500, False, id="it went on"),
        pytest.param(RECOVERED, {"taken_ms": 100}, 500, True, id="told before"),
        pytest.param(RECOVERED, {"taken_ms": 101}, 500, False, id="told since"),
        pytest.param(RECOVERED, {}, 99, False, id="another clock"),
        pytest.param(OLD, {"led_ms": 150}, 500, True, id="undated"),
        pytest.param(OLD, {"taken_ms": 1}, 500, False, id="undated, and told"),
    ],
)
def test_is_replaced_holds_after_a_recovery_unless_the_cluster_served_or_took_over_since(
    recovered, fields, now_ms, is_replaced
):
    assert lineage.is_replaced(original(**fields), recovered, now_ms) is is_replaced


# -- writes, names and sizes -------------------------------------------------------------------------------------------


@cases(
    ("written_ms", "rival", "has_taken_place", "wrote_last"),
    [
        pytest.param(300, {"led_ms": 50}, True, True, id="the original is lost"),
        pytest.param(0, {}, False, False, id="no write"),
        pytest.param(300, {"led_ms": 250}, False, True, id="the original served at its start"),
        pytest.param(300, RETURNED | {"written_ms": 450}, True, False, id="the original has written since"),
    ],
)
def test_has_taken_place_and_wrote_last_depend_on_when_the_original_served(
    written_ms, rival, has_taken_place, wrote_last
):
    facts = facts_of(copy(written_ms=written_ms), original(**rival))
    assert (facts.has_taken_place, facts.wrote_last) == (has_taken_place, wrote_last)


def test_follows_loss_uses_earlier_outages():
    assert facts_of(copy(), original(led_ms=500, outages=((50, 150),))).follows_loss


@cases(
    ("one", "theirs", "has_other_name"),
    [
        pytest.param(copy(cluster_names=("a",)), ("b",), True, id="different"),
        pytest.param(copy(cluster_names=("a", "b")), ("b",), False, id="being renamed"),
        pytest.param(copy(cluster_names=("a",), name="b"), ("b",), False, id="a renamed copy"),
        pytest.param(stranger(cluster_names=("a",), name="b"), ("b",), True, id="a renamed stranger"),
        pytest.param(copy(), ("b",), False, id="it has none"),
        pytest.param(copy(cluster_names=("a",)), (), False, id="the rival has none"),
    ],
)
def test_has_other_name_requires_both_clusters_to_have_names_and_share_none(one, theirs, has_other_name):
    assert facts_of(one, original(cluster_names=theirs)).has_other_name is has_other_name


@cases(
    ("one", "rival", "is_second_founding"),
    [
        pytest.param(stranger(size=2), original(size=5), True, id="a minority"),
        pytest.param(stranger(size=2), original(size=4), False, id="half"),
        pytest.param(stranger(size=1), original(size=2), True, id="alone"),
        pytest.param(stranger(), original(size=5), False, id="unknown size"),
        pytest.param(stranger(size=1, names=b"other"), original(size=5), False, id="other members"),
        pytest.param(stranger(size=1, names=b"other", peers="p"), original(size=5, peers="p"), True, id="same peers"),
        pytest.param(copy(size=1), original(size=5), False, id="a copy"),
        pytest.param(original(size=1), copy(size=5), False, id="an original"),
    ],
)
def test_is_second_founding_requires_a_much_smaller_cluster_with_the_same_initial_members(
    one, rival, is_second_founding
):
    assert facts_of(one, rival).is_second_founding is is_second_founding


def test_seniority_ranks_by_current_leader_then_most_recent_leader_then_earliest_start():
    ranked = [stranger(is_led=True, led_ms=300), stranger(led_ms=500), original(led_ms=400), stranger(led_ms=400)]
    assert all(seniority(first) < seniority(second) for first, second in pairwise(ranked))
