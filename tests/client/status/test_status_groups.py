"""Tests that `status` shows every group of the cluster, with bounded work and size, even without a leader."""

import json
import os
import shutil

import pytest
from click.testing import CliRunner

from raftplug import Client, Node, Settings, codec
from raftplug.cli.commands.backup import copying
from raftplug.cli.commands.status import command
from raftplug.client.status.groups import unavailable
from raftplug.client.status.merge import merge_status
from raftplug.errors import InvalidArgument, Unavailable
from raftplug.node.monitoring import overview
from raftplug.offline.restore import restore
from raftplug.wire.overview import GroupRow
from support.deployment import IDS, Deployment, Ledger
from support.waiting import wait_until


def states(cluster):
    return {each["name"]: each["state"] for each in cluster.client().status()["groups"]}


@pytest.mark.slow
def test_status_lists_the_state_of_every_group_even_after_the_quorum_is_lost(tmp_path):
    with Deployment(tmp_path, {"a": Ledger, "b": Ledger, "c": Ledger}, cluster="prod") as cluster:
        cluster.start().until(lambda: states(cluster) == dict.fromkeys("abc", "ok"))
        cluster.sleep(1)
        cluster.roll(groups={"a": Ledger, "b": Ledger})
        cluster.restart("n1", groups={"a": Ledger, "b": Ledger, "new": Ledger})
        cluster.until(lambda: states(cluster) == {"a": "ok", "b": "ok", "c": "not started", "new": "waiting"})
        status = cluster.client().status()
        assert (status["cluster"], status["group_count"], unavailable(status)) == ("prod", 4, ["c"])
        assert [(each["node"], each["code"]) for each in status["groups"][1]["problems"]] == [("n1", "group_waiting")]
        cluster.client().remove_group("c")
        cluster.kill("n3")
        cluster.until(lambda: states(cluster) == {"a": "degraded", "b": "degraded", "new": "waiting"})
        cluster.kill("n2")
        cluster.until(lambda: states(cluster) == {"a": "no quorum", "b": "no quorum", "new": "waiting"})


def test_status_of_a_node_with_many_groups_is_truncated_and_lists_the_least_healthy_first(tmp_path, monkeypatch):
    monkeypatch.setattr(overview, "_AT_ONCE", 4)
    monkeypatch.setattr(overview, "MOST_ROWS", 5)
    examined, real = [], overview.Overview._row
    monkeypatch.setattr(overview.Overview, "_row", lambda self, group: examined.append(group) or real(self, group))
    with Deployment(tmp_path, {"a": Ledger, **{f"g{number:02}": Ledger for number in range(20)}}, peers=["n1"]) as one:
        one.start("n1").sleep(2)
        one.nodes["n1"]._loop.drivers["g17"].compaction.failed = True
        one.client().info()
        assert len(examined) == 4
        began, status = one.clock.monotonic(), one.client().status()
        assert one.clock.monotonic() - began < 0.1
        assert [each["name"] for each in status["groups"]] == ["g17", "a", "g00", "g01", "g02"]
        assert (status["groups"][0]["state"], status["group_count"]) == ("degraded", 21)


def summary(counts, *rows):
    rows = [list(GroupRow(name, state, "kv", 1, None, 1, [1, 2, 3], 1, [])) for name, state in rows]
    return {"voters": [1, 2, 3], "overview": {"counts": counts, "rows": rows}}


def test_isolated_node_does_not_make_status_report_groups_as_unavailable():
    cut_off = summary({"no quorum": 10_000}, ("a", "no quorum"), ("b", "no quorum"))
    others = summary({"degraded": 10_000}, ("a", "degraded"))
    assert unavailable(merge_status("a", {1: cut_off, 2: others}, set())) == []
    others = summary({"no leader": 1, "degraded": 9_999}, ("z", "no leader"))
    assert unavailable(merge_status("a", {1: cut_off, 2: others}, set())) == ["z"]


def test_merge_status_does_not_count_a_failed_replica_as_up_and_shows_its_suggested_fix():
    failed = summary({"failed": 1}, ("a", "failed"))
    failed["overview"]["rows"][0][-1] = [["group_failed", "no space", "Free some."]]
    working = summary({"ok": 1}, ("a", "ok"))
    working["overview"]["rows"][0][-2], working["peers"] = 3, [[3, 0, False]]
    (group,) = merge_status("a", {1: failed, 2: working}, set())["groups"]
    assert (group["state"], group["up"], group["problems"][0]["remedy"]) == ("degraded", 2, "Free some.")
    (group,) = merge_status("a", {1: failed, 2: summary({"no leader": 1}, ("a", "no leader"))}, set())["groups"]
    assert group["state"] == "failed"


@pytest.mark.parametrize("bad", [7, {}, {"counts": {"ok": "1"}, "rows": []}, {"counts": {}, "rows": [1, ["a", "?"]]}])
def test_merge_status_ignores_a_malformed_group_overview_from_a_node(bad):
    row = {"overview": bad, "disk": bad, "certificates": [bad], "addresses": bad, "transport": bad}
    status = codec.decode(codec.encode(merge_status("g", {1: row}, set())))
    assert status["groups"] == [] and status["nodes"][0]["certificates"] == []


def run(url, *arguments):
    done = CliRunner().invoke(command, ["--url", url, "--timeout", "20", *arguments], catch_exceptions=False)
    return done.exit_code, done.output


@pytest.mark.slow
def test_status_exit_code_reflects_the_named_group_or_all_groups(tmp_path):
    url = f"memory://{os.urandom(8).hex()}"

    def node(*groups, bootstrap=False):
        options = {"groups": {group: Ledger() for group in groups}, "settings": Settings(50, 10)}
        return Node("n1", peers=["n1"], url=url, data_dir=tmp_path, bootstrap=bootstrap, **options)

    with node("a", "b", bootstrap=True) as first:
        wait_until(lambda: all(first.leaders().values()), "leaders")
        code, text = run(url)  # No group is named default.
        assert code == 0 and text.startswith("group a: leader n1") and "\nb      ok" in text
        wait_until(lambda: first._loop.registry.groups.is_listed("b"), "the list")
    with node("a") as second, Client(url, "a") as client:
        client.add_group("new", timeout=60)
        wait_until(lambda: len(second._loop.registry.groups.others()) == 2, "the list")
        assert [run(url, *more)[0] for more in (["--group", "a"], ["--group", "a", "--all-groups"], [])] == [0, 1, 1]
        code, text = run(url, "--group", "new")
        assert code == 0 and text.startswith("group new: waiting to be founded")


def test_status_all_groups_queries_each_group_if_nodes_send_no_overview_of_their_groups(tmp_path, monkeypatch):
    monkeypatch.setattr(overview.Overview, "summary", lambda self: {})
    url, groups = f"memory://{os.urandom(8).hex()}", {"default": Ledger(), "b": Ledger()}
    with Node("n1", peers=["n1"], url=url, data_dir=tmp_path, groups=groups, bootstrap=True) as node:
        wait_until(lambda: all(node.leaders().values()), "leaders")
        code, text = run(url, "--all-groups", "--json")
    assert code == 0
    assert [(each["name"], each["state"]) for each in json.loads(text)["groups"]] == [("b", "ok"), ("default", "ok")]


@pytest.mark.slow
@pytest.mark.parametrize("auto_join", [False, True])
def test_voters_with_empty_data_directories_are_reported_and_do_not_count_for_quorum(tmp_path, auto_join):
    with Deployment(tmp_path, auto_join=auto_join) as cluster:
        cluster.start().client().propose(1)
        cluster.sleep(1)
        cluster.stop()
        for id in IDS[1:]:
            shutil.rmtree(tmp_path / id)
        cluster.start().sleep(10)
        cluster.forget_clients()
        status = cluster.client().status()
        assert status["quorum"] == {"needed": 2, "reachable": 1}
        assert [(each["state"], each["up"]) for each in status["groups"]] == [("no quorum", 1)]
        for node in status["nodes"][1:]:
            (problem,) = node["problem_details"]
            assert problem["code"] == "directory_empty" and "members recover" in problem["remedy"]


def test_status_suggests_members_replace_if_one_of_three_voters_has_an_empty_data_directory():
    status = merge_status("a", {1: {"voters": [1, 2, 3]}, 2: {}}, {3}, empty={3})
    assert "members replace" in status["nodes"][2]["problem_details"][0]["remedy"]


@pytest.mark.slow
def test_status_explains_a_backup_that_was_restored_on_only_one_node(tmp_path):
    with Deployment(tmp_path) as cluster:
        cluster.start().client().backup(tmp_path / "backup")
        cluster.stop()
        cluster.forget_clients()
        for id in IDS:
            shutil.rmtree(tmp_path / id)
        restore(tmp_path / "backup", tmp_path / "n1", id="n1", peers=IDS)
        cluster.start().sleep(5)
        with pytest.raises(InvalidArgument, match="restore the same backup on the others"):
            cluster.client().status()
        assert any("from a backup" in text for text in cluster.nodes["n2"].status("a")["problems"])


def test_backup_prints_a_notice_while_the_group_has_no_leader(tmp_path, capsys):
    with Deployment(tmp_path) as cluster:
        client = cluster.start().client()
        copying._await_leader(client, "a", 600)
        assert not capsys.readouterr().err
        cluster.stop("n2", "n3")
        cluster.sleep(5)
        with pytest.raises(Unavailable):
            copying._await_leader(client, "a", 20)
        assert "group a has no leader" in capsys.readouterr().err
