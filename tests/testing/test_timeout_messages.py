"""A shared helper that times out reports what it waited for, and the state of each replica."""

import re
from functools import partial
from unittest.mock import patch

import pytest

from raftplug.errors import Unavailable
from raftplug.testing import NodeProcesses, ThreeNodes, VirtualCluster, processes
from raftplug.testing._descriptions import describe_condition, with_replicas
from support.deployment import IDS, Deployment, Ledger
from support.waiting import wait_until
from support.world import World


def replicas_in(error):
    """Return each replica's role, term, leader and commit index in an error's message, by node id."""
    rows = re.findall(r"(?m)^  (n\d)(?:/\w+)?: (\S+), term (\d+), leader (\w+), commit (\d+)", str(error.value))
    return {id: (role, int(term), leader, int(commit)) for id, role, term, leader, commit in rows}


def test_world_until_reports_the_condition_the_faults_and_each_replica(core):
    world = World(core)
    leader = world.elect()
    world.run(300)
    stopped, follower = (id for id in IDS if id != leader)
    del world.nodes[stopped]
    world.cut.add(follower)
    with pytest.raises(AssertionError) as error:
        world.until(lambda: world.leader() == "n9", 5)
    first, *others = str(error.value).splitlines()
    assert first.startswith("""timed out after 5 virtual ms waiting for `world.until(lambda: world.leader() == "n9",""")
    assert {f"  cut off: ['{follower}']", f"  {stopped}: not running"} < set(others)
    position = (world.raft(leader).term, leader, world.raft(leader).commit)
    assert replicas_in(error) == {leader: ("leader", *position), follower: ("follower", *position)}


def test_world_until_reports_the_calling_line_if_the_condition_is_a_method(core):
    never_done = core.Future()
    with pytest.raises(AssertionError, match=r"in `World\(core\).until\(never_done.done, 1\)` \(test_timeout_messages"):
        World(core).until(never_done.done, 1)


def test_deployment_until_reports_the_last_suppressed_error_and_each_replica(tmp_path):
    def never_available():
        raise Unavailable("no quorum")

    with Deployment(tmp_path) as site:
        site.start().client().propose("x")
        with pytest.raises(AssertionError, match=r"(?s)for `never_available`.*raised Unavailable.*no quorum") as error:
            site.until(never_available, 1)
        rows = {id: node.status() for id, node in site.nodes.items()}
    assert replicas_in(error) == {
        id: (row["role"], row["term"], row["leader"], row["commit"]) for id, row in rows.items()
    }


def test_virtual_cluster_wait_until_reports_the_condition_and_each_replica():
    with VirtualCluster(Ledger) as cluster:
        leader = cluster.leader()
        with pytest.raises(TimeoutError, match=r"lambda: not cluster\.nodes") as error:
            cluster.wait_until(lambda: not cluster.nodes, 1)
    assert {id: row[2] for id, row in replicas_in(error).items()} == dict.fromkeys(IDS, leader)


def test_wait_until_reports_the_replicas_that_run_in_this_process():
    with ThreeNodes(Ledger, group="mine") as cluster, pytest.raises(AssertionError) as error:
        wait_until(lambda: not cluster.nodes, "the end", timeout=0)
    assert "waiting for the end: `wait_until(lambda: not cluster.nodes" in str(error.value)
    assert sorted(re.findall(r"(n\d)/mine: \S+, term", str(error.value))) == list(IDS)


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.server
def test_waits_report_the_replicas_of_node_processes():
    with NodeProcesses("kv", ["n1"]) as cluster:
        cluster.leader()
        with pytest.raises(AssertionError) as from_wait_until:
            wait_until(bool, "nothing", timeout=0)
        cluster.nodes.clear()  # `leader` accepts only these.
        with patch.object(processes, "_TIMEOUT_S", 0), pytest.raises(AssertionError, match="no leader") as from_leader:
            cluster.leader()
    for error in from_wait_until, from_leader:
        assert re.search(r"the group's leader: n1\n  n1: leader, term \d+, commit \d+", str(error.value))


def test_condition_without_source_is_described_by_its_name():
    assert describe_condition(partial(len, [])) == "`len`"


def test_long_list_of_replicas_is_truncated():
    assert with_replicas("timed out", ["replica"] * 32).splitlines()[30:] == ["  replica", "  and 2 more"]
