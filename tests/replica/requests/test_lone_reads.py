"""Tests for sequential reads, for which the leader asks only a quorum.  That must not delay any read for long."""

import pytest

from support.world import IDS, World


def read_ms(world, id):
    began = world.now
    world.result(world.read(id))
    return (world.now - began) // 1_000


def warm(core):
    world = World(core)
    leader = world.elect()
    world.run(100 - world.now // 1_000 % 100 + 10)  # No heartbeat comes soon.
    read_ms(world, leader)
    return world, leader, [id for id in IDS if id != leader]


@pytest.mark.parametrize("dead", [0, 1])
def test_dead_follower_delays_only_the_first_read_and_by_at_most_3_ms(core, dead):
    world, leader, followers = warm(core)
    usual = read_ms(world, leader)
    assert len({world.raft(leader).progress[id].asked for id in followers}) == 2
    world.cut.add(followers[dead])
    delays = [read_ms(world, leader) - usual for _ in range(150)]
    assert delays[0] <= 3
    assert max(delays[1:]) <= 0


@pytest.mark.parametrize("reader", [0, 1])
def test_follower_read_right_after_a_write_needs_no_extra_round_trip(core, reader):
    world, leader, followers = warm(core)
    usual = read_ms(world, followers[reader])
    world.result(world.propose(leader, {"add": 1}))
    assert read_ms(world, followers[reader]) <= usual
