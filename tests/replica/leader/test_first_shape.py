"""Tests that a new leader logs its schema once, however long its state machine takes to reach the first seal."""

import pytest

import raftplug
from raftplug.base.constants import TICK
from raftplug.base.settings import Settings
from support.world import IDS, World


class Account(raftplug.Replicated):
    def __init__(self):
        self.value = 0


@pytest.mark.slow_cases
def test_new_leader_does_not_log_its_schema_repeatedly_while_its_machine_is_slow(core, tmp_path):
    def machine():
        (directory := tmp_path / str(len(list(tmp_path.iterdir())))).mkdir()
        return raftplug.keyed(Account)(directory, {})

    world, jobs = World(core, machine=machine, settings=Settings(max_append_bytes=1, keep_entries=10_000)), []
    for id in IDS:
        world.restart(id, apply=lambda job, done, id=id: jobs.append((id, job, done)))
    for _ in range(100):
        world.run(20)
        for id, job, done in [jobs.pop(0) for _ in range(len(jobs))]:
            job()
            world.nodes[id].call(world.driver(id), done, None)
    leader = world.elect()
    assert world.machines[leader].has_schema() and world.count(leader, TICK) < 10
