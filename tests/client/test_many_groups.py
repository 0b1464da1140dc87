"""Tests for the `members`, `groups`, `backup` and `status` commands in a cluster with several groups.

In the fixture `three`, groups a and b are both on n1-n3.  In `six`, group b has moved to n4-n6.
"""

import json

import pytest

from raftplug import Settings
from raftplug.base.ids import group_number
from raftplug.node.registry import group_list, initial_members
from raftplug.storage.backup_format import verified
from support.deployment import Deployment, Ledger
from support.processes import invoke, refused, succeeded

A, B = ["n1", "n2", "n3"], ["n4", "n5", "n6"]


def run(cluster, line):
    return invoke(*line.split(), "--url", cluster.url)


def join(cluster, id, groups):
    cluster.restart(id, groups=dict.fromkeys(groups, Ledger), bootstrap=False, auto_join=False, join=True)
    cluster.sleep(1)


def voters(cluster):
    return cluster.voters("a"), cluster.voters("b")


def backed_up(cluster, options=""):
    done = succeeded(run(cluster, f"backup {cluster.root / 'file'} --force --timeout 20 {options}"))
    with open(cluster.root / "file", "rb") as file:
        return {each.group: each.snapshot.index for each in verified(file, "file")}, done.stderr


@pytest.fixture
def three(tmp_path):
    with Deployment(tmp_path, {"a": Ledger, "b": Ledger}) as cluster:
        cluster.start()
        for group in "ab":
            cluster.client(group).propose(1)
        yield cluster


@pytest.fixture
def six(three):
    for old, new in zip(A, B, strict=True):
        join(three, new, "b")
        succeeded(run(three, f"members replace {old} {new} --group b"))
    three.sleep(4)
    three.forget_clients()
    return three


@pytest.mark.slow
def test_members_add_adds_a_node_only_to_the_groups_that_it_runs(six):
    assert "n7 is not running" in succeeded(run(six, "members add n7 --timeout 2 --dry-run")).stderr
    join(six, "n7", ["b", "typo"])
    assert "n7 does not run a" in succeeded(run(six, "members add n7 --group a --dry-run")).stderr
    for id in ("n7", "n7", "n1"):
        succeeded(run(six, f"members add {id}"))
        assert voters(six) == (A, [*B, "n7"])


@pytest.mark.slow
def test_members_add_adds_a_node_to_its_remaining_groups_if_it_is_already_in_one(six):
    join(six, "n7", "ab")
    succeeded(run(six, "members add n7 --group a"))
    six.sleep(4)
    succeeded(run(six, "members add n7"))
    assert voters(six) == ([*A, "n7"], [*B, "n7"])


@pytest.mark.slow
def test_members_remove_and_replace_do_not_affect_groups_without_that_member(six):
    join(six, "n7", "b")
    for line in ("replace n4 n7", "replace n4 n7", "replace n5 n5", "remove n5", "remove n5"):
        assert "n6" in json.loads(succeeded(run(six, f"members {line} --json")).stdout)["voters"]
    assert voters(six) == (A, ["n6", "n7"])
    refused(run(six, "members remove n5 --group a"), 2, "not a member")


@pytest.mark.slow
def test_members_replace_changes_no_group_if_any_group_rejects_it(three):
    join(three, "n4", "a")
    refused(run(three, "members replace n1 n4"), 2, "n4 does not run b")
    join(three, "n5", "ab")
    three.client("b").change_members("demote", "n1")
    refused(run(three, "members replace n1 n5"), 2, "group b", "not a voter")
    assert three.voters("a") == A


@pytest.mark.slow
def test_groups_list_and_backup_cover_groups_on_different_nodes(six):
    assert list(backed_up(six)[0]) == ["a", "b"]
    indexes, warning = backed_up(six, "--id n4")
    assert list(indexes) == ["b"] and "the backup lacks a, which only other nodes run" in warning
    rows = json.loads(succeeded(run(six, "groups list --json")).stdout)["groups"]
    assert [(each["state"], each["nodes"]) for each in rows] == [("active", A), ("active", B)]
    refused(run(six, "groups remove a"), 2, "configured on n1")
    six.stop(*B)
    assert "it lacks b" in run(six, f"backup {six.root / 'partial'}").stderr
    assert "leaves out b" in succeeded(run(six, "members remove n1 --dry-run")).stderr


@pytest.mark.slow
@pytest.mark.parametrize("options", ["--stale", "--stale --id n3"])
@pytest.mark.parametrize("restarts", [False, True])
def test_stale_backup_of_a_surviving_node_includes_all_its_applied_entries(three, options, restarts):
    three.client().snapshot("n3")
    three.client().propose(2)
    three.sleep(1)
    applied = {group: three.nodes["n3"].status(group)["applied"] for group in "ab"}
    for id in A if restarts else A[:2]:
        three.kill(id)
    if restarts:
        three.start("n3")
    indexes, warning = backed_up(three, options)
    assert indexes == applied and "may lack the newest writes" in warning


@pytest.mark.slow
def test_group_bootstrapped_twice_makes_backup_and_status_fail(six, monkeypatch):
    def found(self, group):  # As in release 0.3.0, each side bootstraps with its first group's members.
        driver, members = self._drivers[group], self._drivers[self._known.first_groups[0]].raft.configuration
        self._mark_ready(driver)
        driver.raft.set_configuration(self._known.decode_members(initial_members.encode_members(members, {})))

    assert not backed_up(six)[1]
    monkeypatch.setattr(group_list.GroupList, "_bootstrap", found)
    six.stop()
    for ids, groups in (A, "ac"), (B, "bc"):
        six.start(*ids, groups=dict.fromkeys(groups, Ledger))
    six.sleep(5)
    for options in ("", "--group c", "--stale", "--id n1"):
        (file := six.root / "file").unlink()
        done = run(six, f"backup {file} --timeout 20 {options}")
        assert done.returncode == 1 and "does not count: it has only one side of group c" in done.stderr
        assert file.exists()
    assert not backed_up(six, "--group a")[1]
    done = run(six, "status --group a")
    assert done.returncode == 1 and "group c: conflict" in done.stdout


@pytest.mark.slow
def test_node_reports_frames_for_a_group_that_it_has_left_only_if_they_keep_arriving(three):
    client = three.client("b")
    client.transfer_leadership("n3")
    client.change_members("remove", "n3")
    client.propose(2)
    three.sleep(1)
    loop = three.nodes["n3"]._loop
    assert loop.refused and "frames_refused" not in three.codes("n3")
    three.sleep(5)
    loop.refusals.add_stray(group_number("b"), "n1")
    assert "frames_refused" in three.codes("n3")


@pytest.mark.slow
def test_single_group_command_without_a_group_option_fails_and_lists_the_groups(three):
    for line in ("list", "promote n1", "demote n1", "transfer"):
        refused(run(three, f"members {line}"), 1, "--group", "a, b")


@pytest.mark.slow
def test_members_list_waits_for_a_default_group_that_starts_late(three):
    def start_late():
        three.clock.sleep(5)
        three.start("n9", peers=["n9"], groups={"default": Ledger})

    three.clock.start("late", start_late)
    assert "n9" in succeeded(run(three, "members list --timeout 20")).stdout


def test_node_that_has_left_a_group_still_reports_frames_refused_for_other_reasons(three):
    three.client("b").change_members("remove", "n3")
    three.sleep(1)
    three.nodes["n3"]._loop.refusals.add("a frame whose sequence is far ahead")
    assert "frames_refused" in three.codes("n3")


@pytest.mark.slow
def test_status_all_groups_shows_the_other_groups_while_the_first_is_down(six, monkeypatch):
    monkeypatch.setattr("raftplug.cli.commands.status.search.time", six.clock)
    for id in A:
        six.kill(id)
    done = run(six, "status --all-groups --json")
    states = {each["name"]: each["state"] for each in json.loads(done.stdout)["groups"]}
    assert (done.returncode, states) == (1, {"a": "no quorum", "b": "ok"})


def test_stale_backup_from_a_dead_node_fails_and_names_the_node(three):
    three.kill("n2")
    refused(run(three, f"backup {three.root / 'file'} --stale --id n2 --timeout 2"), 1, "n2 did not answer")


@pytest.mark.slow_cases
@pytest.mark.parametrize("options", ["", "--id n1", "--stale"])
def test_backup_without_a_group_that_no_node_runs_keeps_its_file_but_fails_and_is_not_recorded(three, options):
    three.forget_clients()
    three.roll(groups={"a": Ledger}, settings=Settings(max_backup_age_ms=3_600_000))
    done = run(three, f"backup {three.root / 'partial'} {options}")
    assert done.returncode == 1 and "it lacks b, which no node runs" in done.stderr
    with open(three.root / "partial", "rb") as file:
        assert [each.group for each in verified(file, "partial")] == ["a"]
    assert not three.client().status().get("backup_ms")
    assert backed_up(three, "--group a")[1] == ""
    assert three.client().status()["backup_ms"]


@pytest.mark.slow
def test_backup_copies_the_other_groups_if_all_nodes_of_one_group_were_killed(six):
    for id in B:
        six.kill(id)
    done = run(six, f"backup {six.root / 'partial'}")
    assert done.returncode == 1 and "it lacks b" in done.stderr and "group a up to entry" in done.stdout


def test_a_backup_says_that_it_waits_for_a_leader_only_if_there_is_none(three):
    assert backed_up(three)[1] == ""
    three.kill("n2")
    three.kill("n3")
    done = run(three, f"backup {three.root / 'other'} --group a --timeout 20")
    assert done.returncode == 1 and done.stderr.startswith("group a has no leader; waiting up to 20 s")


@pytest.mark.slow
def test_members_remove_reports_that_the_node_had_already_left_a_group(six):
    six.stop(*A)
    assert "n3 had already left b" in succeeded(run(six, "members remove n3")).stderr
