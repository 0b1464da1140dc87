"""Tests for `decide`, which chooses how a node starts.  `STARTS` mirrors the manual's table "What a start does"."""

from dataclasses import replace
from itertools import product
from pathlib import Path

import pytest

from raftplug.base.ids import names_digest
from raftplug.errors import InvalidArgument
from raftplug.identity.decision import decide
from raftplug.identity.facts import Declared, Disk, Life, Observed, Place, Stage
from raftplug.identity.lineage import restored_mark
from raftplug.identity.verdicts import Found, Join, Refuse, Restart, Wait
from raftplug.wire.directory_record import Claim, NodeRecord, RunHistory

PEERS = ("n1", "n2", "n3")
HERE, THERE, OURS, THEIRS = names_digest("a", PEERS), b"t" * 16, b"1" * 16, b"2" * 16


def node(id, cluster=OURS, names=HERE, **more):
    return NodeRecord(names, cluster, b"", id, None, 0, 0)._replace(**more)


def running(*nodes, **frames):
    return Observed(dict.fromkeys(nodes, Life.RUNNING), Life.SILENT, **frames)


NEW, BLANK = Disk(Stage.NEW, node("n1", b"")), Disk(Stage.BLANK, node("n1", b""), founders=PEERS)
USED = Disk(Stage.USED, node("n1", run_history=RunHistory(since_ms=9)), Place.MOVED)
ARCHIVED = "new; no node has data, but the archive has entries of its groups"
STARTS = {  # The disk, what is observed, and the verdicts without and with auto_join.
    "used": [(USED, running(), Restart, Restart), (USED, running(node("n2")), Restart, Restart)],
    "new; no cluster exists": [
        (NEW, running(), Found, Found),
        (BLANK, running(heard=["n2"]), Found, Wait),
        (BLANK, running(heard=["n2", "n3"]), Found, Found),
    ],
    ARCHIVED: [(NEW, running(), Wait, Wait), (BLANK, running(heard=["n2", "n3"]), Wait, Wait)],
    "new; the node lost its volume": [(BLANK, running(node("n2"), founded=["n2"]), Wait, Join)],
    "new; the id is not in `peers`": [(Disk(Stage.NEW, node("n4", b"")), running(node("n2")), None, Join)],
    "new; a cluster with other first members serves the group, and is the node's own": [
        (NEW, running(node("n2", names=THERE)), Refuse, Join),
        (NEW, running(node("n9", names=THERE, claim=Claim(peers=names_digest("", PEERS)[:8].hex()))), Refuse, Join),
    ],
    "new; an unrelated cluster serves the group": [
        (NEW, running(node("n9", names=THERE)), Refuse, Refuse),
        (Disk(Stage.NEW, node("n4", b"")), running(node("n9", b"", names=THERE)), None, Refuse),
        (replace(BLANK, may_move=True), running(node("n9", names=THERE)), Refuse, Refuse),
    ],
    "another running node has the same id, even on a copy of this directory": [
        (disk, running(node("n1")), Refuse, Refuse) for disk in (NEW, USED)
    ],
    "the cluster's name or a group's state machine differs from the node's": [
        (disk, running(node("n2", cluster_names=("prod",))), Refuse, Refuse) for disk in (NEW, BLANK)
    ],
    "used; another cluster serves the group": [
        (USED, running(node("n2", THEIRS)), Refuse, Refuse),
        (USED, running(node("n2", THEIRS, claim=Claim(is_empty=True))), Restart, Restart),
    ],
}


def test_every_row_of_the_manuals_startup_table_has_test_cases():
    page = (Path(__file__).parents[2] / "docs/details/commands/membership.inc").read_text()
    table = page.split("### What a start does")[1]
    assert [row.split("|")[1].strip() for row in table.split("\n\n")[1].splitlines()[2:]] == list(STARTS)


@pytest.mark.parametrize("auto_join", [False, True])
@pytest.mark.parametrize("row", STARTS)
def test_decide_returns_the_verdict_in_the_manuals_startup_table(row, auto_join):
    for disk, observed, *verdicts in STARTS[row]:
        arguments = {"id": disk.own.id, "groups": ["a"], "peers": PEERS, "bootstrap": True, "auto_join": auto_join}
        arguments["archive"] = "archive" if row == ARCHIVED else ""
        if verdicts[auto_join] is None:
            with pytest.raises(InvalidArgument):
                Declared(**arguments)
        else:
            assert type(decide(disk, Declared(**arguments), observed)) is verdicts[auto_join]


@pytest.mark.parametrize(
    ("own", "other", "verdict"), [(2, 1, Restart), (5, 2, Restart), (5, 3, Refuse), (5, 0, Refuse)]
)
def test_used_directory_may_restart_beside_another_cluster_only_if_that_is_much_smaller(own, other, verdict):
    disk = Disk(Stage.USED, node("n1", claim=Claim(size=own)), Place.SAME)
    observed = running(node("n2", THEIRS, claim=Claim(is_led=True, size=other)))
    assert type(decide(disk, Declared(id="n1", groups=["a"]), observed)) is verdict


@pytest.mark.slow
def test_decide_lets_exactly_one_of_two_conflicting_clusters_run():
    def variants(id, cluster, other, addresses, names):
        removed = [(), ("n2",)] if id == "n1" else [()]
        claims = map(Claim._make, product([False, True], [0], [False, True], [1, 2, 5], ["peers"], removed))
        return [
            node(id, cluster, address, claim=claim, replaces=replaces, cluster_names=(name,))
            for claim, replaces, address, name in product(claims, (b"", other, restored_mark(other)), addresses, names)
        ]

    def verdict(own, other):
        return type(decide(Disk(Stage.USED, own), Declared(id=own.id, groups=["a"]), running(other)))

    others = variants("n2", THEIRS, OURS, [HERE, THERE], ["prod", "staging"])
    for one, other in product(variants("n1", OURS, THEIRS, [HERE], ["prod"]), others):
        assert {verdict(one, other), verdict(other, one)} == {Restart, Refuse}, (one, other)


@pytest.mark.parametrize("life", [Life.UNKNOWN, Life.SILENT])
def test_unrenewed_discovery_record_prevents_startup_only_if_it_shows_a_recovery(life):
    for replaces in (b"", OURS):
        observed = Observed({node("n2", THEIRS, replaces=replaces): life})
        assert isinstance(decide(USED, Declared(id="n1", groups=["a"]), observed), Refuse) == bool(replaces)


@pytest.mark.parametrize("disk", [Disk(Stage.BLANK, node("n1", b""), Place.SAME), Disk(Stage.USED, node("n1", b""))])
def test_refusal_message_lists_only_live_nodes_as_running(disk):
    lives = {node("n8", THEIRS, THERE): Life.RUNNING, node("n9", THEIRS, THERE): Life.SILENT}
    verdict = decide(disk, Declared(id="n1", groups=["a"]), Observed(lives, Life.SILENT))
    assert "a running cluster, with node n8, already serves" in str(verdict)


def test_refusal_by_a_recovered_cluster_suggests_joining_before_take_over():
    disk = Disk(Stage.USED, node("n1"), Place.SAME)
    text = str(decide(disk, Declared(id="n1", groups=["a"]), running(node("n2", THEIRS, replaces=OURS))))
    assert text.index("recovered") < text.index("start the node on an empty one") < text.index("take_over")
