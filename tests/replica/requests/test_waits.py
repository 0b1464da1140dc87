"""A caller shares a parked query only if this replica's "not yet" is recent enough for it."""

import pytest

from raftplug import Wait, codec
from raftplug.core import Future
from raftplug.errors import Unavailable
from raftplug.replica.requests.waits import LocalCaller
from support.world import IDS, Counter, World


class Awaited(Counter):
    def query(self, request):
        return self.value or Wait("value", answer="not yet")


@pytest.mark.parametrize("has_seen", ["nothing", "the write", "this state"])
def test_isolated_replica_answers_a_wait_with_not_yet_only_if_the_caller_last_saw_that_same_state(core, has_seen):
    def wait(seen):
        future = Future()
        caller = LocalCaller(future, world.now + 200_000)  # Less than an election timeout, so it keeps its leader.
        world.nodes[follower].call(driver, driver.waits.wait, codec.encode("value"), caller, seen)
        world.run(20)
        return future

    world = World(core, machine=Awaited)
    leader = world.elect()
    world.run(500)  # The followers learn the cluster's id.
    follower = next(id for id in IDS if id != leader)
    driver = world.driver(follower)
    wait(0)
    world.cut.add(follower)
    world.result(world.propose(leader, {"add": 1}))
    assert driver.waits.parked()

    later = wait({"nothing": 0, "the write": world.driver(leader).applied, "this state": driver.applied}[has_seen])
    if has_seen == "this state":
        assert world.result(later) == "not yet"
    else:
        with pytest.raises(Unavailable):  # "not yet" would deny an acknowledged write.
            world.result(later)
