"""Tests that nodes returning after an outage or from a wrong key prefix do not stop the cluster that should serve."""

import contextlib
from unittest import mock

import pytest

from raftplug.errors import WrongDirectory
from raftplug.offline.recovery import recover
from raftplug.offline.restore import restore
from raftplug.transport.memory import MemoryCluster
from support.deployment import IDS, Deployment

OLD = ("n2", "n3")


@pytest.fixture
def site(tmp_path):
    with Deployment(tmp_path) as deployment:
        write(deployment.start(), "n1", "before")
        deployment.sleep(4)
        yield deployment


def write(site, id, item):
    future = site.nodes[id].propose(item, timeout=30)
    site.until(future.done)
    future.result()


def items(site, id):
    assert site.nodes[id].failure is None
    return site.nodes[id].read(None, timeout=30)


def stopped(site, *ids):
    return all(isinstance(site.nodes[id].failure, WrongDirectory) for id in ids)


@contextlib.contextmanager
def cached_directories(site):
    """Simulate a network: `directory` returns what an earlier call fetched, and a partitioned node fetches nothing."""
    directory, announce, fetched = MemoryCluster.directory, MemoryCluster.announce, {}

    def cached(cluster):
        if str(cluster._id).startswith("~"):
            return directory(cluster)
        known, coming, due = fetched.get(cluster, ([], [], 0))
        if cluster._id not in site.cut and site.clock.monotonic() >= due:
            known, coming, due = fetched[cluster] = coming, directory(cluster), site.clock.monotonic() + 0.5
        return known

    def announce_unless_cut(cluster, record):
        if cluster._id not in site.cut:
            announce(cluster, record)

    with mock.patch.multiple(MemoryCluster, directory=cached, announce=announce_unless_cut):
        yield


def recover_n1(site):
    site.stop("n1")
    site.sleep(1)
    recover(site.root / "n1", "n1")
    write(site.start("n1"), "n1", "recovered")


# -- a returning node checks discovery records before it serves --------------------------------------------------------


@pytest.mark.slow
def test_nodes_partitioned_during_a_recovery_stop_before_acknowledging_a_write(site):
    with cached_directories(site):
        site.sleep(4)
        site.cut.update(OLD)
        site.sleep(5)
        recover_n1(site)
        site.sleep(4)
        futures = [site.nodes[id].propose("stray", timeout=20) for id in OLD]
        site.cut.clear()
        site.until(lambda: stopped(site, *OLD))
        assert all(future.exception() for future in futures)
        assert items(site, "n1") == ["before", "recovered"]


@pytest.mark.slow_cases
@pytest.mark.parametrize("take_over", [False, True], ids=["restored", "told"])
def test_suspended_sole_voter_yields_to_a_restored_cluster_before_acknowledging_a_write(tmp_path, take_over):
    """The record of a cluster that takes over counts only once it is renewed, so the node must wait for that."""
    with Deployment(tmp_path, peers=["n1"]) as site, cached_directories(site):
        write(site.start("n1"), "n1", "before")
        site.client().backup(tmp_path / "backup")
        site.sleep(4)
        old = site.nodes["n1"]
        with mock.patch.object(type(old._loop), "turn", autospec=True) as turn:
            turn.side_effect = lambda loop: site.sleep(0.1) if loop is old._loop else loop._turn.run()
            site.sleep(5)
            restore(tmp_path / "backup", tmp_path / "c1", id="c1", peers=["c1"])
            write(site.start("c1", peers=["c1"], take_over=take_over), "c1", "restored")
            future = old.propose("stray", timeout=20)
        assert future.exception() and site.until(lambda: stopped(site, "n1"))


@pytest.mark.slow
@pytest.mark.parametrize(("is_complete", "seconds"), [(True, 2.5), (False, 7)], ids=["none", "unreadable"])
def test_cluster_resumes_after_a_partition_even_if_discovery_is_empty_or_unreadable(site, is_complete, seconds):
    with mock.patch.multiple(MemoryCluster, directory=lambda _: [], directory_is_complete=lambda _: is_complete):
        site.stop()
        write(site.start(), "n1", "started")
        site.cut.update(IDS)
        site.sleep(5)
        site.cut.clear()
        site.nodes["n1"].propose("after", timeout=seconds).result()


@pytest.mark.slow
def test_write_after_a_partition_is_not_delayed_if_discovery_omits_the_nodes_own_record(site):
    directory = MemoryCluster.directory

    def others(cluster):
        return [record for record in directory(cluster) if record["id"] != cluster._id]

    with mock.patch.object(MemoryCluster, "directory", others):
        site.stop()
        write(site.start(), "n1", "started")
        site.sleep(4)
        site.cut.update(IDS)
        site.sleep(5)
        site.cut.clear()
        began = site.clock.monotonic()
        write(site, "n1", "after")
        assert site.clock.monotonic() - began < 2.5


def test_failover_does_not_wait_for_discovery_records(site):
    leader = site.nodes["n1"].status("a")["leader"]
    with mock.patch.object(MemoryCluster, "directory_is_complete", return_value=False):
        site.kill(leader)
        next(iter(site.nodes.values())).propose("after", timeout=2.5).result()


# -- only newly committed writes count ---------------------------------------------------------------------------------


def test_uncommitted_write_is_not_recorded_in_the_run_history(site):
    leader = site.nodes[site.nodes["n1"].status("a")["leader"]]
    written_ms = leader._plan.last_location.run_history.written_ms
    site.cut.update(IDS)
    assert leader.propose("stray", timeout=5).exception()
    assert leader._plan.last_location.run_history.written_ms == written_ms > 0


@pytest.mark.slow
def test_old_nodes_still_yield_to_a_recovered_node_after_replicating_old_writes(site):
    site.stop("n3")
    write(site, "n1", "missed")
    for id in ("n1", "n2"):
        site.kill(id)  # A graceful stop would take a snapshot, and n3 would receive that instead of the entry.
    site.sleep(1)
    recover(site.root / "n1", "n1")
    assert items(site.start(*OLD), "n3") == ["before", "missed"]
    site.sleep(4)
    assert items(site.start("n1"), "n1") == ["before", "missed"] and stopped(site, *OLD)


# -- a successor keeps its place ---------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [0, 6])
def test_recovered_cluster_displaces_old_nodes_that_served_while_it_was_down(site, restarts):
    site.stop(*OLD)
    recover_n1(site)
    site.sleep(30)
    site.stop()
    site.hub.records.clear()
    write(site.start(*OLD), "n2", "stray")
    for _ in range(restarts):
        site.sleep(1)
        site.stop()
        items(site.start(*OLD), "n2")
    site.sleep(4)
    assert items(site.start("n1"), "n1") == ["before", "recovered"] and stopped(site, *OLD)


# -- a wrong key prefix can be undone ----------------------------------------------------------------------------------


def slip(site, ids, *prefixes):
    for prefix in prefixes:
        for id in ids:
            site.restart(id, **site.elsewhere(prefix))
        site.sleep(5)


@pytest.mark.slow
@pytest.mark.parametrize("ids", [IDS[:1], IDS[:2], IDS], ids=len)
@pytest.mark.parametrize("prefixes", [["wrong"], ["wrong", "worse"]], ids=["once", "twice"])
def test_nodes_can_return_after_being_restarted_with_a_wrong_prefix(site, ids, prefixes):
    slip(site, ids, *prefixes)
    for id in reversed(ids):
        site.restart(id)
        site.sleep(2)
    assert [items(site, id) for id in IDS] == [["before"]] * 3


@pytest.mark.slow
def test_nodes_can_return_from_a_wrong_prefix_despite_their_stale_discovery_records(site):
    for id in IDS:
        site.kill(id)
    slip(site, IDS, "wrong")
    site.stop()
    assert items(site.start(), "n1") == ["before"]


@pytest.mark.slow
@pytest.mark.parametrize("has_served", [False, True])
def test_recovered_cluster_still_keeps_old_nodes_out_after_briefly_using_a_wrong_prefix(site, has_served):
    for id in IDS:
        site.kill(id)
    site.sleep(1)
    recover(site.root / "n1", "n1")
    if has_served:
        write(site.start("n1"), "n1", "recovered")
    slip(site, ["n1"], "wrong")
    site.restart("n1")
    site.sleep(1)
    with pytest.raises(WrongDirectory, match="recovered or restored"):
        site.start("n2")
    assert items(site, "n1") == ["before"] + ["recovered"] * has_served
