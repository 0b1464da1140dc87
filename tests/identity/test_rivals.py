"""Tests for which of two clusters keeps running when both serve one group, after a bootstrap, recovery or restore."""

import contextlib
import json
import shutil
from unittest import mock

import pytest

from raftplug import Node, Replicated
from raftplug.errors import TransportError, WrongDirectory
from raftplug.offline.recovery import recover
from raftplug.offline.restore import restore
from raftplug.transport.embedded_server import EmbeddedServer
from raftplug.transport.memory import MemoryCluster
from support.deployment import IDS, Deployment, Ledger
from support.processes import invoke


@pytest.fixture
def site(tmp_path):
    with Deployment(tmp_path) as deployment:
        yield deployment


def write(site, id, item):
    site.nodes[id].propose(item, timeout=30).result()


def read(site, id):
    return site.until(lambda: [site.nodes[id].read(list_items)])[0]


def list_items(machine):
    return list(machine.items)


def fill_and_stop(site, *lost, **file):
    site.file.update(file)
    write(site.start(), "n1", "kept")
    site.until(lambda: all(map(site.has_caught_up, IDS)))
    site.stop()
    for id in lost:
        shutil.rmtree(site.root / id)


def gave_way(site, *ids):
    return all("Keep this data directory" in str(site.nodes[id].failure) for id in ids)


def tries(site, id):
    """Start a node, and return whether its startup was allowed."""
    with contextlib.suppress(WrongDirectory):
        site.start(id)
    return id in site.nodes


@pytest.mark.slow
def test_rebootstrapped_node_without_writes_joins_its_returning_cluster(site):
    fill_and_stop(site, "n1", peers=["n1"])
    assert read(site.start("n1"), "n1") == []
    assert read(site.start("n2", "n3"), "n1") == ["kept"]
    site.restart("n1")
    assert read(site, "n1") == ["kept"]


@pytest.mark.slow
def test_rebootstrapped_node_recreates_its_plugin_state_machine_when_it_joins(site):
    site.file.update(peers=["n1"], groups={"a": "kv"})
    write(site.start(), "n1", {"op": "put", "key": "a", "value": 1})
    site.until(lambda: all(map(site.has_caught_up, IDS)))
    site.stop()
    shutil.rmtree(site.root / "n1")
    site.start("n1").sleep(3)
    before = []
    site.nodes["n1"].read(before.append)
    site.start("n2", "n3").until(lambda: site.has_caught_up("n1") and not site.codes("n1"))
    assert site.nodes["n1"].read(lambda machine: machine is not before[0])


@pytest.mark.slow
def test_rebootstrapped_node_with_writes_stops_for_its_returning_cluster_and_keeps_its_data(site):
    fill_and_stop(site, "n1", peers=["n1"])
    write(site.start("n1"), "n1", "late")
    assert tries(site, "n2") and gave_way(site, "n1")
    assert read(site.start("n3"), "n2") == ["kept"]
    site.stop()
    assert read(site.start("n1"), "n1") == ["late"]


def test_rebootstrapped_node_with_different_groups_is_recognized_by_its_peers_option(site):
    fill_and_stop(site, "n1", peers=["n1"])
    groups = dict.fromkeys("ab", Ledger)
    site.start("n2").sleep(1)
    site.kill("n2")
    with pytest.raises(TransportError, match="already exists on n2"):
        site.start("n1", groups=groups)
    site.hub.records.clear()
    write(site.start("n1", groups=groups), "n1", "late")
    assert tries(site, "n2") and gave_way(site, "n1")


@pytest.mark.slow
def test_rebootstrapped_empty_majority_yields_to_one_node_with_data(site):
    fill_and_stop(site, "n1", "n2", auto_join=False)
    assert read(site.start("n1", "n2"), "n1") == []
    site.sleep(1)
    assert tries(site, "n3") and gave_way(site, "n1", "n2")


@pytest.mark.slow_cases
@pytest.mark.parametrize("recoveries", [1, 2])
def test_running_old_nodes_stop_when_a_recovered_node_starts(site, recoveries):
    fill_and_stop(site)
    for _ in range(recoveries):
        recover(site.root / "n1", "n1")
    read(site.start("n2", "n3"), "n2")
    assert tries(site, "n1") and gave_way(site, "n2", "n3")
    assert read(site, "n1") == ["kept"]


@pytest.mark.slow
def test_stopped_recovered_node_keeps_old_nodes_out_but_allows_a_new_cluster(site):
    fill_and_stop(site)
    recover(site.root / "n1", "n1")
    read(site.start("n1"), "n1")
    site.stop()
    assert not tries(site, "n2")
    for id in IDS:
        shutil.rmtree(site.root / id)
    assert read(site.start(), "n1") == []


@pytest.mark.server
def test_redis_keeps_the_record_of_a_recovery_after_the_recovered_node_stops(tmp_path):
    def run(directory):
        options = {"peers": ["n1"], "bootstrap": True, "state_machine": Ledger()}
        with Node("n1", url=server.url, data_dir=tmp_path / directory, **options) as node:
            node.propose(directory, timeout=30).result()

    with EmbeddedServer() as server:
        run("old")
        recover(shutil.copytree(tmp_path / "old", tmp_path / "new"), "n1")
        run("new")
        with pytest.raises(WrongDirectory, match="recovered without"):
            run("old")


@pytest.mark.slow
def test_node_that_joined_a_recovered_cluster_also_displaces_the_old_nodes(site):
    fill_and_stop(site)
    recover(site.root / "n1", "n1")
    read(site.start("n1", "n4"), "n4")
    site.sleep(1)
    site.stop()
    site.hub.records.clear()
    read(site.start("n2", "n3"), "n2")
    assert tries(site, "n4") and gave_way(site, "n2", "n3")


@pytest.mark.slow
def test_recover_skips_a_group_from_which_the_node_was_removed(site):
    site.file["groups"] = dict.fromkeys("ab", site.file["groups"]["a"])
    site.start().client("b").change_members("remove", "n1")
    site.sleep(3)
    site.stop("n1")
    assert [each["group"] for each in recover(site.root / "n1", "n1")] == ["a"]


def restore_as_n9(site):
    write(site.start(), "n1", "kept")
    site.client().backup(site.root / "backup")
    restore(site.root / "backup", site.root / "n9", id="n9", peers=["n9"])
    site.sleep(4)


@pytest.mark.slow
def test_restored_copy_yields_to_an_original_that_kept_serving(site):
    restore_as_n9(site)
    with mock.patch.object(MemoryCluster, "directory", return_value=[]):
        write(site.start("n9"), "n9", "staging")
    site.sleep(7)
    assert gave_way(site, "n9") and read(site, "n1") == ["kept"]


@pytest.mark.slow
def test_a_restored_cluster_keeps_out_the_nodes_that_stopped_before_the_restore(site):
    write(site.start(), "n1", "kept")
    site.client().backup(site.root / "backup")
    site.stop()
    restore(site.root / "backup", site.root / "n9", id="n9", peers=["n9"])
    read(site.start("n9"), "n9")
    site.stop()
    site.start("n1").sleep(1)
    assert tries(site, "n9") and gave_way(site, "n1") and not tries(site, "n2")
    site.stop()
    assert not tries(site, "n1")


@pytest.mark.parametrize("id", ["n9", "n1"])
def test_older_of_two_unrelated_clusters_keeps_running(site, id):
    with mock.patch.object(MemoryCluster, "directory", return_value=[]):
        write(site.start("n1", peers=["n1"]), "n1", "first")
        site.sleep(1)
        site.nodes["junior"] = site.launch(id, "junior", peers=[id])
        write(site, "junior", "second")
    site.sleep(7)
    assert gave_way(site, "junior") and read(site, "n1") == ["first"]


@pytest.mark.parametrize(("error", "is_internal"), [(KeyError("a"), True), (WrongDirectory("wrong"), False)])
def test_stopping_node_logs_a_traceback_only_for_an_internal_error(site, caplog, error, is_internal):
    site.start("n1", peers=["n1"])
    with mock.patch.object(MemoryCluster, "directory", side_effect=error):
        site.until(lambda: site.nodes["n1"].join(0))
    assert ("Traceback" in caplog.text) == is_internal


class Notes(Replicated):
    def __init__(self):
        self.notes = []


@pytest.mark.slow
@pytest.mark.parametrize(("machine", "count"), [(Ledger, 2), (Ledger, 3), ("kv", 2), ("kv", 3), (Notes, 3)])
def test_restarted_cluster_without_writes_still_yields_to_a_node_with_data(site, machine, count):
    write(site.start(), "n1", "kept")
    for _ in range(2):  # After that, only an earlier snapshot shows that there was a write.
        site.roll()
    site.stop()
    data = site.copy("n3")
    for id in IDS:
        shutil.rmtree(site.root / id)
    for restarts in range(3):  # Without n3 the group has no seals.
        site.stop()
        site.start(*IDS[:count], groups={"a": machine}, auto_join=restarts > 0 and count == 3).sleep(5)
    if count == 3:
        site.stop("n3")
    site.launch("n3", data)
    assert gave_way(site, "n1", "n2")


def run_recover(site, id, *flags):
    return invoke("members", "recover", "--id", id, "--data-dir", str(site.root / id), *flags)


@pytest.mark.slow
@pytest.mark.parametrize("is_told", [True, False])
def test_recovering_a_removed_node_does_not_stop_its_cluster(site, is_told):
    write(site.start(), "n1", "before")
    site.sleep(1)
    if not is_told:
        site.kill("n3")
    site.client().change_members("remove", "n3")
    site.sleep(4)
    if is_told:
        site.stop("n3")
    write(site, "n1", "after")
    told = run_recover(site, "n3", "--unsafe")
    assert not tries(site, "n3") and read(site, "n1") == ["before", "after"]
    assert ("n3 was removed" in told.stderr) == is_told
    site.stop()
    assert tries(site, "n3") == is_told
    site.restart("n3", take_over=not is_told)
    assert read(site, "n3") == ["before"]
    site.stop()
    assert tries(site, "n1")


@pytest.mark.slow
def test_recovered_removed_node_cannot_replace_its_cluster_even_if_that_was_stopped(site):
    write(site.start(), "n1", "before")
    site.sleep(1)
    site.kill("n3")
    site.client().change_members("remove", "n3")
    site.sleep(4)
    site.stop()
    site.sleep(1)
    recover(site.root / "n3", "n3")
    read(site.start("n1", "n2"), "n1")
    assert not tries(site, "n3") and read(site, "n1") == ["before"]


def lose_quorum_of_a(site):
    """Kill n2 and n3, so that only n1 is left in group a, and only n4 and n5 in group b."""
    site.file["groups"] = dict.fromkeys("ab", Ledger)
    site.start()
    site.client("a").propose("a")
    site.start("n4", "n5", groups={"b": Ledger}).until(lambda: len(site.voters("b") or ()) == 5)
    for id in ("n1", "n2"):
        site.client("b").change_members("remove", id)
    site.client("b").propose("b")
    site.sleep(4)
    site.kill("n2")
    site.kill("n3")
    site.sleep(4)


def restore_both(root):
    with Deployment(root / "new", dict.fromkeys("ab", Ledger), seed=2) as new:
        for id in IDS:
            restore([root / "a.backup", root / "b.backup"], new.root / id, id=id, peers=IDS)
        new.start()
        for group in "ab":
            new.client(group).propose("new")
            assert new.nodes["n1"].read(list_items, group=group) == [group, "new"]


@pytest.mark.slow
def test_recover_lists_the_groups_missing_from_the_node_and_backups_can_restore_them(tmp_path):
    with Deployment(tmp_path) as site:
        lose_quorum_of_a(site)
        site.client("a").backup(tmp_path / "a.backup", stale=True)
        site.client("b").backup(tmp_path / "b.backup")
        site.stop()
        files = {path: path.read_bytes() for path in (tmp_path / "n1").iterdir()}
        for id, other in (("n1", "b"), ("n4", "a")):
            assert f"does not hold these groups of the cluster: {other}." in run_recover(site, id).stderr
        assert files == {path: path.read_bytes() for path in (tmp_path / "n1").iterdir()}
    restore_both(tmp_path)


@pytest.mark.slow
def test_groups_omitted_by_a_recovery_can_still_be_backed_up_and_restored(tmp_path):
    with Deployment(tmp_path) as site:
        lose_quorum_of_a(site)
        site.stop()
        site.forget_clients()
        told = run_recover(site, "n1", "--unsafe", "--json")
        assert json.loads(told.stdout)["left_out"] == ["b"] and "never run again" not in told.stderr
        site.start("n1").client("a").backup(tmp_path / "a.backup")
        with pytest.raises(WrongDirectory, match="only copy"):
            site.start("n4", groups={"b": Ledger})
    with Deployment(tmp_path, {"b": Ledger}, seed=1) as aside:  # Simulates another key prefix.
        aside.start("n4", "n5").client("b").backup(tmp_path / "b.backup")
    restore_both(tmp_path)


@pytest.mark.slow
def test_new_group_awaiting_bootstrap_logs_no_advice_to_recover(site, caplog):
    write(site.start(), "n1", "kept")
    site.restart("n1", groups=dict.fromkeys("ab", Ledger))
    site.sleep(15)
    assert "members recover" not in caplog.text and "waiting for a majority" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("take_over", [False, True])
def test_nodes_restored_from_different_backups_report_it_and_work_after_a_common_restore(site, take_over):
    site.start()
    for name in ("older", "newer"):
        write(site, "n1", name)
        site.client().backup(site.root / name)
    site.stop()
    site.forget_clients()

    def restore_on(id, name):
        shutil.rmtree(site.root / id)
        restore(site.root / name, site.root / id, id=id, peers=IDS)

    for id, name in zip(IDS, ("newer", "older", "older"), strict=True):
        restore_on(id, name)
    assert read(site.start("n2", "n3"), "n2") == ["older"]
    if take_over:
        site.start("n1", take_over=True)
        assert "restore the same backup" in str(site.until(lambda: site.nodes["n2"].failure))
    else:
        with pytest.raises(WrongDirectory, match="restore the same backup"):
            site.start("n1")
    site.stop()
    for id in ("n2", "n3"):
        restore_on(id, "newer")
    assert read(site.start("n2", "n3"), "n2") == read(site.start("n1"), "n1") == ["older", "newer"]
