"""Groups are added and removed through the cluster, and no group is bootstrapped twice.

The fixture `three` runs group a on three nodes; `both` runs groups a and b.
"""

import pytest

from raftplug.client.backup import Archive
from raftplug.errors import InvalidArgument, Unavailable
from raftplug.offline.recovery import recover
from raftplug.offline.restore import restore
from support.deployment import IDS, Deployment, Journal, Ledger

BOTH = {"a": Ledger, "b": Ledger}


@pytest.fixture
def three(tmp_path):
    with Deployment(tmp_path) as deployment:
        deployment.start().client().propose(1)
        yield deployment


@pytest.fixture
def both(tmp_path):
    with Deployment(tmp_path, BOTH) as deployment:
        deployment.start().client().propose(1)
        deployment.client("b").propose(2)
        yield deployment


def announced(deployment):
    return {group for record in deployment.hub.records.values() for group in record["groups"]}


@pytest.mark.slow
@pytest.mark.parametrize("auto_join", [False, True])
def test_new_group_bootstraps_only_once_a_majority_of_nodes_configures_it(three, auto_join):
    three.restart("n1", groups=BOTH, auto_join=auto_join)
    three.sleep(5)
    assert three.nodes["n1"].status("b")["waiting"] and three.codes("n1", "b") == {"group_waiting"}
    assert announced(three) == {"a"} and three.states() == {"a": "active", "b": "waiting"}
    three.restart("n2", groups=BOTH, auto_join=auto_join)
    three.client("b").propose(2)
    three.restart("n3", groups=BOTH, auto_join=auto_join)
    assert [three.nodes[id].read(None, group="b") for id in IDS] == [[2]] * 3
    three.sleep(1)
    assert three.states() == {"a": "active", "b": "active"} and not three.codes("n3", "b")


@pytest.mark.slow
def test_new_group_is_bootstrapped_on_the_current_members_regardless_of_peers(three):
    for new, old in (("n4", "n1"), ("n5", "n2")):
        three.start(new).until(lambda new=new: three.has_caught_up(new))
        three.client().change_members("remove", old)
        three.stop(old)
    three.roll(groups=BOTH)
    assert three.voters("b") == ["n3", "n4", "n5"]


def test_a_sole_voter_adds_a_group_by_a_restart(tmp_path):
    with Deployment(tmp_path, peers=["n1"]) as one:
        one.start("n1").client().propose(1)
        one.restart("n1", groups={"0": Journal, "a": Ledger})
        assert one.nodes["n1"].propose(2, group="0").result() is None


@pytest.mark.slow
def test_a_misspelt_group_on_one_node_leaves_no_trace(three, caplog):
    three.restart("n1", groups={"a": Ledger, "bb": Ledger})
    three.sleep(3)
    three.restart("n1")
    three.sleep(1)
    assert three.states() == {"a": "active"} and "not started" not in caplog.text


@pytest.mark.slow
def test_new_group_waits_until_a_majority_agrees_on_its_state_machine(three):
    three.restart("n1", groups=BOTH)
    three.restart("n2", groups={"a": Ledger, "b": Journal})
    three.sleep(3)
    assert three.states()["b"] == "waiting"


@pytest.mark.slow
@pytest.mark.parametrize("left", ["a", "b"])
@pytest.mark.parametrize("replaced", [2, 3])
def test_temporarily_unconfigured_group_is_not_bootstrapped_again_after_disks_are_replaced(both, left, replaced):
    (kept,) = set(BOTH) - {left}
    both.roll(groups={kept: Ledger})
    assert both.states(kept)[left] == "not started"
    for id in IDS[:replaced]:
        both.replace_volume(id)
        both.until(lambda id=id: both.has_caught_up(id, kept))
    both.roll(groups=BOTH)
    with pytest.raises(Unavailable):
        both.nodes["n1"].read(None, group=left)
    assert not both.nodes["n1"].status(left)["waiting"]  # It is missing, so the node is not ready.
    if replaced == 2:
        both.stop()
        recover(both.root / "n3", "n3")
        assert both.start("n3").nodes["n3"].read(None, group=left) == [{"a": 1, "b": 2}[left]]


@pytest.mark.slow
def test_group_added_to_a_running_cluster_is_not_bootstrapped_again_after_disks_are_replaced(three):
    three.roll(groups=BOTH)
    three.client("b").propose(2)
    three.roll(groups={"a": Ledger})
    for id in ("n1", "n2"):
        three.replace_volume(id)
        three.until(lambda id=id: three.has_caught_up(id))
    three.stop("n3")
    three.roll(groups=BOTH)
    with pytest.raises(Unavailable):
        three.nodes["n1"].read(None, group="b")


@pytest.mark.slow
def test_recover_skips_a_group_that_was_configured_but_never_bootstrapped(three):
    three.restart("n1", groups=BOTH)
    three.stop()
    assert [each["group"] for each in recover(three.root / "n1", "n1")] == ["a"]


@pytest.mark.slow
def test_node_with_bootstrap_off_refuses_a_new_group_until_add_group_is_called(three):
    three.roll(bootstrap=False, auto_join=False)
    with pytest.raises(InvalidArgument, match="raftplug groups add b"):
        three.restart("n1", groups=BOTH)
    three.start("n1").client().add_group("b")
    three.sleep(1)
    three.roll(groups=BOTH)
    assert three.voters("b") == list(IDS)


@pytest.mark.slow
def test_auto_join_alone_bootstraps_no_new_group(three):
    three.roll(bootstrap=False, groups=BOTH)
    three.sleep(2)
    assert "no node has bootstrap" in three.nodes["n1"].status("b")["problems"][0]
    three.client().add_group("b")
    assert three.voters("b") == list(IDS)


@pytest.mark.slow
def test_force_removed_group_gets_its_data_back_when_it_is_added_again(both):
    with pytest.raises(InvalidArgument, match="configured on n1, n2, n3"):
        both.client().remove_group("b")
    both.client().remove_group("b", force=True)
    both.until(lambda: announced(both) == {"a"})
    both.roll()
    assert both.states() == {"a": "active", "b": "removed"} and announced(both) == {"a"}
    both.client().add_group("b")
    both.roll()
    assert both.client("b").read(None) == [2]


@pytest.mark.slow
def test_the_first_group_can_be_removed_and_others_added_afterwards(both):
    both.roll(groups={"b": Ledger})
    both.client("b").remove_group("a")
    both.roll(groups={"b": Ledger, "c": Ledger})
    both.client("c").propose(3)
    assert both.states("c") == {"a": "removed", "b": "active", "c": "active"}


def test_remove_group_rejects_an_unknown_group_and_the_clients_own_group(both):
    with pytest.raises(InvalidArgument, match="has no group 'c'; it has: a, b"):
        both.client().remove_group("c")
    with pytest.raises(InvalidArgument, match="cannot remove itself"):
        both.client().remove_group("a", force=True)


@pytest.mark.slow
def test_status_names_members_whose_configuration_lacks_the_group(both):
    both.restart("n1", groups={"a": Ledger})
    both.sleep(1)
    row = both.nodes["n3"].status("b")
    assert "the group is missing from the configuration of n1" in row["problems"] and not row["lacks_nodes"]
    both.restart("n2", groups={"a": Ledger})
    both.sleep(1)
    row = both.nodes["n3"].status("b")
    assert row["lacks_nodes"] and not row["waiting"]


@pytest.mark.slow
def test_removed_group_causes_no_not_started_warning(both, caplog):
    both.roll(groups={"a": Ledger})
    assert "not started: b" in caplog.text
    both.client().remove_group("b")
    both.sleep(1)
    caplog.clear()
    both.roll()
    assert "not started" not in caplog.text


@pytest.mark.slow
def test_restored_node_refuses_to_start_without_the_first_group_of_its_backup(both, tmp_path):
    with Archive(tmp_path / "backup", 2) as archive:
        for group in BOTH:
            both.client(group).backup(archive)
    restore(tmp_path / "backup", tmp_path / "new" / "n1", id="n1", peers=["n1"])
    with Deployment(tmp_path / "new", {"0": Ledger, **BOTH}, seed=1, peers=["n1"]) as new:
        with pytest.raises(InvalidArgument, match="has the group 'a', which the new cluster needs"):
            new.start("n1", groups={"b": Ledger})
        new.start("n1").client("0").propose(3)
        assert new.client("b").read(None) == [2]


@pytest.mark.slow
def test_idle_cluster_appends_no_further_entries(both):
    both.sleep(3)
    before = [both.nodes["n1"].status(group)["last"] for group in BOTH]
    both.sleep(20)
    assert [both.nodes["n1"].status(group)["last"] for group in BOTH] == before
