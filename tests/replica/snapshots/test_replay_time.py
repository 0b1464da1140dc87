"""Tests that small entries that are slow to apply trigger a snapshot by their replay time."""

import pytest

from raftplug import Settings
from support.world import Counter, World

MS = 1_000


def lone_node(core, entry_ms, capture_ms=0, stream_ms=0, **settings):
    class Slow(Counter):
        def apply_transition(self, transition):
            world.now += entry_ms * MS
            return super().apply_transition(transition)

        def stream_snapshot(self, index, term):
            world.now += capture_ms * MS
            world.captured.append(self.value)
            return self.parts(self.value)

        def parts(self, value):
            for _ in range(stream_ms):
                world.now += MS
                yield b" "
            world.ended.append(self.value)
            yield b"%d" % value

        def load_snapshot(self, index, term, pieces):
            self.value = int(b"".join(pieces))

    world = World(core, settings=Settings(**settings), machine=Slow)
    world.captured, world.ended = [], []
    world.nodes.clear()
    world.make("n1", ["n1"])
    world.boot("n1")
    world.elect()
    return world


def write(world, count):
    for _ in range(count):
        world.result(world.propose("n1", {"add": 1}))


def test_a_killed_node_replays_for_two_seconds_at_most(core):
    world = lone_node(core, entry_ms=100)
    write(world, 75)
    assert world.captured == [20, 40, 60]
    world.restart("n1")
    world.elect()
    assert world.result(world.read("n1")) == 75
    assert len(world.machines["n1"].executed) == 15


@pytest.mark.slow_cases
@pytest.mark.parametrize("cost", [{"capture_ms": 500}, {"stream_ms": 500}])
def test_next_snapshot_is_due_once_replay_would_take_eight_times_as_long_as_a_slow_snapshot(core, cost):
    world = lone_node(core, entry_ms=100, **cost)
    write(world, 110)
    assert world.captured == [20, 61, 102]  # Just over 4 s each, with the time for its bytes.


@pytest.mark.slow_cases
@pytest.mark.parametrize(("every", "count"), [(0, 0), (10_000, 0), (50, 1)])
def test_snapshot_entries_setting_triggers_snapshots_by_entry_count_instead_of_replay_time(core, every, count):
    world = lone_node(core, entry_ms=100, snapshot_entries=every)
    write(world, 70)
    assert len(world.captured) == count


def test_idle_time_does_not_trigger_a_snapshot(core):
    world = lone_node(core, entry_ms=1)
    for _ in range(5):
        write(world, 1)
        world.now += 60_000 * MS
    assert not world.captured


def test_snapshot_gets_half_of_the_time_while_slow_entries_are_applied(core):
    world = lone_node(core, entry_ms=20, stream_ms=200)
    futures = [world.propose("n1", {"add": 1}) for _ in range(190)]
    world.result(futures[-1])
    assert 0 < world.ended[0] - world.captured[0] <= 11
