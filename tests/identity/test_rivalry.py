"""Tests for the rules that choose between two conflicting clusters, over every combination of their facts."""

from itertools import product
from pathlib import Path

import pytest

from raftplug.identity.decision import decide
from raftplug.identity.facts import Arrival, Declared, Disk, Life, Observed, Place, Stage
from raftplug.identity.lineage import restored_mark
from raftplug.identity.rivalry import RULES, Facts, Ground, judge, prevails
from raftplug.identity.verdicts import Refuse, Remedy, Restart
from raftplug.node.start.last_location import LastLocation
from raftplug.wire.directory_record import Claim, NodeRecord, RunHistory, read_run_history

OLD, NEW = b"1" * 16, b"2" * 16
MADE_MS = 100


def record(id, cluster, run_history, is_led=True, **more):
    replaces = OLD + restored_mark(OLD, MADE_MS) if cluster == NEW else b""
    claim = Claim(is_led, size=3)
    return NodeRecord(b"n" * 16, cluster, replaces, id, None, 0, 0, claim=claim, run_history=run_history)._replace(
        **more
    )


def verdict(own, other):
    observed = Observed({other: Life.RUNNING}, Life.SILENT)
    return decide(Disk(Stage.USED, own), Declared(id=own.id, groups=["a"]), observed)


def test_judge_never_favors_both_clusters_and_ties_only_if_no_rule_distinguishes_them():
    every = [Facts(*values) for values in product([False, True], repeat=len(Facts._fields))]
    for index, one in enumerate(every):
        for rival in every[index:]:
            grounds = [judge(one, rival), judge(rival, one)]
            is_tie = all(holds(one, rival) == holds(rival, one) for holds in RULES.values())
            assert grounds.count(None) == 1 + is_tie, (one, rival)


def test_the_manual_has_a_row_for_each_rule_and_for_seniority():
    section = (Path(__file__).parents[2] / "docs/internals/rivals.md").read_text().split("## Who goes on")[1]
    assert len(section.split("\n\n")[2].splitlines()[2:]) == len(RULES) + 1 == len(Ground) + 1


@pytest.mark.slow
def test_exactly_one_of_a_copy_and_its_original_may_run_for_any_run_histories():
    def variants(id, cluster, since, outages):
        for is_led, written_ms, taken_ms, origin, (paused_ms, resumed_ms), earlier in product(
            [False, True], [0, 300, 400], [0, 250], ["", "there"], outages, [(), ((50, 220),)]
        ):
            run_history = RunHistory(since, 500, written_ms, paused_ms, resumed_ms, taken_ms, origin, outages=earlier)
            yield record(id, cluster, run_history, is_led)

    copies = variants("n1", NEW, 200, [(0, 210)])
    originals = [old for old in variants("n2", OLD, 1, [(0, 2), (50, 150), (50, 350)]) if not old.run_history.origin]
    for copy, old in product(copies, originals):
        assert {type(verdict(copy, old)), type(verdict(old, copy))} == {Restart, Refuse}, (copy, old)


@pytest.mark.parametrize(
    ("outages", "ground"),
    [
        (((50, 350),), Ground.SUCCESSION),
        (((50, 150),), None),  # The original was back before the copy ran.
        (((150, 350),), None),  # The original had a leader when the copy was made.
    ],
)
def test_copy_prevails_over_the_originals_later_writes_only_if_the_original_was_lost(outages, ground):
    copy = record("n1", NEW, RunHistory(200, 500, written_ms=300, outages=()))
    old = record("n2", OLD, RunHistory(1, 500, 400, 360, 370, outages=outages))
    assert prevails([copy], [old]) is ground
    assert prevails([old], [copy]) is (None if ground else Ground.ORIGINAL)


def test_discovery_record_from_the_same_directorys_earlier_process_is_not_a_conflict():
    """The clock was set back before the recovery, so the killed process seems to have outlived it."""
    own = record("n1", NEW, RunHistory(200, outages=()), is_led=False)
    observed = Observed({record("n1", OLD, RunHistory(1, 900), nonce=7): Life.UNKNOWN})
    declared = Declared(id="n1", groups=["a"])
    assert decide(Disk(Stage.USED, own, Place.SAME, past=[7]), declared, observed) == Restart()
    assert decide(Disk(Stage.USED, own, Place.MOVED), declared, observed) != Restart()


@pytest.mark.parametrize("life", list(Life))
def test_startup_with_take_over_is_never_refused_because_of_another_clusters_record(life):
    own = record("n1", NEW, RunHistory(200, taken_ms=200, outages=()), is_led=False)
    future = RunHistory(10**7, 10**7, 10**7, taken_ms=10**7, outages=())
    observed = Observed({record(id, OLD, future): life for id in ("n1", "n2")})
    disk = Disk(Stage.USED, own, Place.SAME, is_barred=True)
    assert decide(disk, Declared(id="n1", groups=["a"], take_over=True), observed) == Restart(has_rivals=True)


def test_read_run_history_round_trips_and_accepts_older_and_newer_formats():
    run_history = RunHistory(1, 2, 3, 4, 5, 6, "there", "prod", 7, ((8, 9),))
    assert read_run_history(run_history.plain()) == read_run_history([*run_history.plain(), "later"]) == run_history
    for more in ([], [7], [7, [[8]]], [7, "89"], [None, []]):
        assert read_run_history([*run_history.plain()[:8], *more]) == run_history._replace(arrived_ms=1, outages=())


@pytest.mark.parametrize("remedy", [remedy for remedy in Remedy if remedy is not Remedy.UNKNOWN], ids=lambda r: r.name)
def test_repeated_refusal_gives_the_stored_remedy_regardless_of_which_nodes_run(tmp_path, remedy):
    def loaded(prefix):
        location = LastLocation(int, str(tmp_path), [prefix, "servers"])
        location.load(OLD, "", take_over=False)
        return location

    loaded("here").bar(OLD, remedy)
    loaded("there").bar(OLD, Remedy.GO_BACK)
    own = record("n2", OLD, RunHistory(1, 50, outages=()), is_led=False)
    for arrival, running in product(Arrival, ([], ["n1"], ["n1", "n2"])):
        nodes = {record(id, NEW, RunHistory(200, 300, 300, outages=())): Life.RUNNING for id in running}
        disk = Disk(Stage.USED, own, Place.SAME, arrival=arrival, is_barred=True, remedy=loaded("here").remedy)
        assert remedy in decide(disk, Declared(id="n2", groups=["a"]), Observed(nodes, Life.SILENT)).reason
