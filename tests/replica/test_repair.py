"""Tests that a node refetches a damaged log from the leader, and votes for no candidate that may lack its entries."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raftplug import Node
from raftplug.base.constants import LEADER
from raftplug.base.settings import Settings
from raftplug.cli import main
from raftplug.errors import Corrupt
from raftplug.offline.recovery import commit, sole_voter
from raftplug.replica.members.membership import plan
from raftplug.storage.records import RecordStorage
from raftplug.storage.rows import Put
from support.waiting import wait_until
from support.world import GROUP, IDS, Counter, World


def damage(world: World, id: str, number: int = -2) -> int:
    """Flip a bit in a row of the log; returns the index of its first entry."""
    first, block = world.rows[id].scan("log", GROUP)[number]
    world.rows[id].apply([Put("log", GROUP, first, block[:-1] + bytes([block[-1] ^ 1]))])
    return first


def written(core: Any, settings: Settings | None = None) -> tuple[World, str, str, str]:
    """Commit five transitions.  Return the world, its leader, a follower with them, and a follower without them."""
    world = World(core, settings=settings)
    leader = world.elect()
    holder, empty = (id for id in IDS if id != leader)
    world.run(1_000)
    world.cut = {empty}
    for number in range(1, 6):
        assert world.result(world.propose(leader, {"add": 1})) == number
    return world, leader, holder, empty


def test_a_damaged_log_is_repaired_by_the_leader(core: Any) -> None:
    world, leader, holder, _ = written(core)
    last = world.raft(holder).log.last_index
    first = damage(world, holder)
    world.restart(holder)
    assert (world.raft(holder).log.last_index, world.raft(holder).repairing) == (first - 1, last)
    world.run(1)
    problem = f"repairing its damaged log: {first - 1} of {last} entries; it cannot lead yet"
    assert problem in world.driver(holder).status()["problems"]
    world.until(lambda: not world.raft(holder).repairing)
    assert world.raft(holder).log.last_index >= last
    world.until(lambda: world.machines[holder].value == 5)
    repairs = [details for name, details in world.events if name == "raftplug_repair" and details["node"] == holder]
    assert [(each["done"], each["acknowledged"]) for each in repairs] == [(False, last), (True, last)]
    assert world.raft(leader).role == LEADER
    world.restart(holder)
    assert not world.raft(holder).repairing


@pytest.mark.slow_cases
def test_damaged_follower_and_lagging_node_elect_no_leader_that_lacks_acknowledged_entries(core: Any) -> None:
    world, leader, holder, empty = written(core)
    damage(world, holder)
    world.cut = {leader}
    world.restart(holder)
    world.run(20_000)
    assert world.leader() is None
    world.cut = set()
    world.until(lambda: [world.machines[id].value for id in (holder, empty)] == [5, 5])


@pytest.mark.slow_cases
def test_two_damaged_logs_are_repaired_from_the_third(core: Any) -> None:
    world, leader, holder, third = written(core)
    world.cut = set()
    world.run(2_000)
    damage(world, leader, -2)
    damage(world, holder, -4)
    for id in IDS:
        world.restart(id)
    assert world.elect() == third
    world.until(lambda: [world.machines[id].value for id in IDS] == [5, 5, 5])


@pytest.mark.slow_cases
def test_no_leader_is_elected_if_both_copies_of_acknowledged_entries_are_damaged(core: Any) -> None:
    world, leader, holder, _ = written(core)
    damage(world, leader, -5)
    damage(world, holder, -5)
    for id in IDS:
        world.restart(id)
    world.cut = set()
    world.run(10_000)
    assert world.leader() is None


@pytest.mark.slow
def test_unfinished_log_repair_is_remembered_across_a_restart(core: Any) -> None:
    """The repair proceeds one entry at a time, and the leader is cut off after the first entry."""
    world, leader, holder, _ = written(core, Settings(max_append_bytes=1, window_appends=1))
    first = damage(world, holder, -4)
    world.restart(holder)
    world.until(lambda: world.raft(holder).stable == first)
    world.cut = {leader}
    world.restart(holder)
    assert world.raft(holder).log.last_index == first < world.raft(holder).repairing
    world.run(20_000)
    assert world.leader() is None


@pytest.mark.slow_cases
@pytest.mark.parametrize("milliseconds", range(5))
def test_node_with_a_repaired_log_restarts_after_its_group_shrinks_to_two(core: Any, milliseconds: int) -> None:
    """The node restarts at various times after the entry that removes the third member has reached its disk."""
    world, leader, holder, other = written(core)
    damage(world, holder, -4)
    del world.nodes[holder]
    world.cut = set()
    raft = world.raft(leader)
    raft.change(plan(raft.configuration, "remove", [other]))
    world.run(3)
    world.cut = {other}
    world.restart(holder)
    world.until(lambda: world.raft(holder).log.last_index == raft.log.last_index)
    world.run(milliseconds)
    world.restart(holder)
    world.restart(leader)
    assert world.elect() in (leader, holder)


def test_recovery_reports_the_acknowledged_entries_lost_to_log_damage(core: Any) -> None:
    world, _, holder, _ = written(core)
    last = world.raft(holder).log.last_index
    first = damage(world, holder)
    storage = RecordStorage(world.rows[holder], holder, cluster=world.uuid)
    write, report = sole_voter(storage, GROUP, holder)
    assert (report["last"], report["acknowledged"]) == (first - 1, last)
    commit(storage, [write])
    world.nodes.clear()
    world.restart(holder)
    assert 0 < world.result(world.propose(world.elect(), {"add": 0})) < 5


@pytest.mark.slow_cases
def test_damaged_log_prevents_startup_if_repair_log_is_off(core: Any) -> None:
    world, _, holder, _ = written(core, Settings(repair_log=0))
    first = damage(world, holder)
    with pytest.raises(Corrupt, match=f"the log is damaged: entry {first} fails its checksum"):
        world.restart(holder)


def test_damaged_log_prevents_startup_if_the_other_members_are_not_a_majority(core: Any) -> None:
    """The others cannot elect a leader without this node, which may have had the only copy of the lost entries."""
    world = World(core)
    world.nodes.clear()
    world.make("n1", ["n1", "n2"])
    world.make("n2", ["n1", "n2"])
    for id in ("n1", "n2"):
        world.boot(id)
    leader = world.elect()
    assert world.result(world.propose(leader, {"add": 1})) == 1
    damage(world, leader)
    with pytest.raises(Corrupt, match="restore a backup"):
        world.restart(leader)


def test_node_repairs_its_log_after_a_bit_flip_in_the_journal_file(tmp_path: Path) -> None:
    """The storage reports which entries are missing, and never silently returns an older state."""
    url = f"memory://{tmp_path.name}"

    def node(id: str, **options: Any) -> Node:
        return Node(id, peers=IDS, url=url, data_dir=tmp_path / id, state_machine=Counter(), **options)

    # Put each entry in a separate record, even on a slow node: damage to the newest record would be repaired locally.
    one_by_one = Settings(max_append_bytes=1, window_appends=1, snapshot_entries=0)
    nodes = [node(id, bootstrap=True, settings=one_by_one).start() for id in IDS]
    try:
        for number in range(1, 201):
            assert nodes[0].propose({"add": 1, "tag": "x" * 500}).result(10) == number
        wait_until(lambda: nodes[2].read(lambda machine: machine.value, consistency="stale") == 200, "it has all")
        nodes[2].stop()
        # A leader's first snapshot starts another journal file.
        file = max((tmp_path / "n3").glob("raftplug.journal.*"), key=lambda each: each.read_bytes().count(b"x" * 500))
        data = bytearray(file.read_bytes())
        places = [found.start() for found in re.finditer(b"x" * 500, data)]
        data[places[len(places) // 2] + 100] ^= 1
        file.write_bytes(data)
        with pytest.raises(Corrupt, match="the log is damaged"):
            node("n3", settings=Settings(repair_log=0)).start()
        options = ["--id", "n3", "--redis", url, "--machine", "kv", "--data-dir", str(tmp_path / "n3"), "--no-repair"]
        refused = CliRunner().invoke(main, ["node", *options])
        assert refused.exit_code == 1 and "the log is damaged" in refused.output
        nodes[2] = node("n3")
        with nodes[2].subscribe("repair") as events:
            nodes[2].start()
            begun, done = events.get(10), events.get(10)
        assert (begun.details["done"], done.details["done"]) == (False, True)
        assert begun.details["index"] < begun.details["acknowledged"] <= done.details["index"]
        wait_until(lambda: nodes[2].read(lambda machine: machine.value, consistency="stale") == 200, "it has all again")
    finally:
        for each in nodes:
            each.stop()
