"""Tests that `raftplug status` fails if a group has two logs, but not for deposed leaders or dead nodes' records."""

import json

import pytest

from raftplug.cli.commands.status import headline
from raftplug.client.status.groups import unavailable
from raftplug.client.status.merge import merge_status
from raftplug.offline.recovery import recover
from raftplug.transport.memory import MemoryCluster
from raftplug.wire.overview import GroupRow
from support.deployment import Deployment, Ledger
from support.processes import invoke


def side(voters, term, answering=None):
    return {
        id: {"id": id, "role": "follower" if place else "leader", "leader": voters[0], "term": term, "voters": voters}
        for place, id in enumerate(voters[:answering])
    }


def summarized(row):
    view = GroupRow("g", "ok", "kv", None, row["leader"], row["term"], row["voters"], 3)
    return {"overview": {"counts": {"ok": 1}, "rows": [list(view)]}}


def codes(status):
    return [each["code"] for each in status.get("conflicts", ())]


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        (side([1, 2, 3], 1) | side([4, 5, 6], 1), ["two_leaders"]),
        (side([1, 2, 3], 1, 1) | side([2, 3, 1], 1, 1), ["two_leaders"]),
        (side([1, 2, 3], 1, 2) | side([4, 5, 6], 7, 2), ["group_split"]),
        (side([1, 2, 3], 1, 1) | side([2, 3, 1], 2, 2), []),  # 1 was deposed.
        (side([1, 2, 3], 1, 1) | side([4, 5, 6], 7), []),  # The group has moved while 1 was cut off.
    ],
)
def test_merge_status_reports_a_conflict_for_a_split_group_but_not_for_a_deposed_leader(rows, expected):
    status = merge_status("g", rows, set())
    assert codes(status) == [each["code"] for each in status["nodes"][0]["problem_details"]] == expected
    other = merge_status("a", {id: summarized(row) for id, row in rows.items()}, set())
    assert (codes(other), unavailable(other)) == (expected, ["g"] * len(expected))


@pytest.fixture
def blind(tmp_path, monkeypatch):
    """A deployment whose nodes see no discovery records, so that conflicting clusters keep running."""
    real, asked = MemoryCluster.directory, []
    monkeypatch.setattr(MemoryCluster, "directory", lambda self: real(self) if asked and self._id[0] == "~" else [])
    with Deployment(tmp_path, {"a": Ledger, "b": Ledger}) as cluster:
        cluster.asked = asked
        yield cluster


def status(cluster, *options):
    cluster.asked.append(options)  # A node that starts reads the records as a client does.
    plain, done = (invoke("status", "--redis", cluster.url, *options, *more) for more in ([], ["--json"]))
    found = json.loads(done.stdout)
    assert plain.returncode == done.returncode
    assert all(each["text"] in plain.stdout and each["remedy"] in plain.stdout for each in found.get("conflicts", ()))
    return done.returncode, codes(found)


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--group", "a"], ["--group", "b", "--all-groups"]])
def test_status_reports_a_second_cluster_serving_the_same_group_only_while_it_runs(blind, options):
    blind.start().start("s1", peers=["s1"], groups={"a": Ledger}).sleep(4)
    assert status(blind, *options) == (1, ["rival_clusters"])
    blind.kill("s1")
    assert status(blind, *options) == (0, [])


def recover_beside_the_old_nodes(blind):
    blind.start().sleep(4)
    blind.stop("n1")
    recover(blind.root / "n1", "n1")
    blind.hub.drop = lambda source, target, _: {source, target} in ({"n1", "n2"}, {"n1", "n3"})
    blind.start("n1").sleep(4)


@pytest.mark.slow
def test_status_reports_rival_clusters_after_a_recovery_only_while_the_old_nodes_run(blind):
    recover_beside_the_old_nodes(blind)
    assert status(blind, "--group", "a") == (1, ["rival_clusters"] * 2)
    blind.kill("n2")
    blind.kill("n3")
    assert status(blind, "--group", "a") == (0, [])


@pytest.mark.slow
def test_status_reports_old_nodes_as_a_rival_cluster_even_while_the_recovered_node_is_down(blind):
    recover_beside_the_old_nodes(blind)
    blind.kill("n1")
    assert status(blind, "--all-groups") == (1, ["rival_clusters"] * 2)


def test_headline_says_voters_unknown_if_no_node_knows_the_voters():
    rows = {id: {"id": id, "role": "follower", "voters": []} for id in ("n1", "n2")}
    assert headline(merge_status("g", rows, set())) == "group g: waiting for quorum: 2 up, voters unknown"
