"""Timing edge cases of a node's loop: a pause within a turn, and an apply job that outlives its group."""

import pytest

from raftplug.base.constants import LEASE
from raftplug.base.settings import Settings
from raftplug.runtime.threads import run_here
from support.world import IDS, World


@pytest.mark.slow_cases
@pytest.mark.parametrize("place", ["transport", "commit"])
def test_lease_read_returns_no_stale_value_after_the_leader_pauses_in_mid_loop_iteration(core, place):
    world = World(core, settings=Settings(lease_ms=400))
    pauses, reads = [], []

    def pause(id, here):
        if (id, here) in pauses:
            pauses.clear()
            node = world.nodes.pop(id)
            world.cut.add(id)
            world.result(world.propose(world.elect(), {"add": 100}))
            world.nodes[id] = node
            reads.append(world.read(id, consistency=LEASE))
            node.mark_ready(world.driver(id))  # As after a turn that another thread took over.

    for id in IDS:
        world.restart(id, commit_here=lambda job, done, id=id: (pause(id, "commit"), run_here(job, done)))
        cluster = world.nodes[id].cluster
        cluster.receive_messages = lambda id=id, receive=cluster.receive_messages: pause(id, "transport") or receive()
    leader = world.elect()
    world.run(200)
    world.propose(leader, {"add": 0})
    pauses.append((leader, place))
    world.until(lambda: reads)
    world.run(10)
    world.cut.clear()
    assert world.result(reads[0]) == 100


@pytest.mark.slow_cases
def test_apply_that_finishes_after_the_node_left_its_group_does_not_stop_other_groups(core):
    world = World(core, groups=("a", "b"))
    leader = world.elect()
    slow, blocks, jobs = next(id for id in IDS if id != leader), [], []
    world.restart(slow, apply=lambda *job: jobs.append(job) if blocks and not jobs else run_here(*job))
    world.run(2_000)
    for number in range(40):
        blocks += [True] * (number == 20)
        world.result(world.propose(leader, {"add": 1}))
    raft = world.raft(leader)
    others = core.Configuration([id for id in IDS if id != slow], cluster_id=raft.configuration.cluster_id)
    world.nodes[leader].call(world.driver(leader), raft.change, others)
    world.until(lambda: "a" not in world.nodes[slow].drivers)
    world.nodes[slow].call(None, run_here, *jobs[0])
    assert world.result(world.propose(slow, {"add": 7}, group="b")) == 7
