"""Another thread can close the watch of a read method."""

import pytest

import raftplug
from raftplug.testing import VirtualCluster


class Quiet(raftplug.Replicated):
    def __init__(self):
        self.count = 0

    @raftplug.replicated
    def add(self):
        self.count += 1

    def value(self):
        return self.count


@pytest.mark.slow_cases
@pytest.mark.parametrize("is_local", [False, True])
def test_closing_a_watch_ends_its_iteration_and_frees_its_max_waiting_slot(is_local):
    with VirtualCluster(Quiet, settings=raftplug.Settings(max_waiting=2)) as cluster:
        quiet = raftplug.proxy(Quiet, next(iter(cluster.nodes.values())) if is_local else cluster.client)
        lasting = raftplug.watch(quiet.value)
        assert next(lasting) == 0
        change = cluster.spawn(next, lasting)
        for _ in range(4):
            watch = raftplug.watch(quiet.value)
            seen = cluster.spawn(list, watch)
            cluster.sleep(1)
            watch.close()
            assert seen.result(0.1) == [0]
            cluster.sleep(5)
        quiet.add()
        assert change.result(5) == 1
