"""Tests that snapshots are taken in proportion to log growth, bound the log's size, and do not block commits."""

import threading
from contextlib import ExitStack
from dataclasses import replace
from unittest.mock import Mock

import pytest

from raftplug import Node, Settings
from raftplug.replica.snapshots import policy
from support.waiting import wait_until
from support.world import GROUP, Counter, World

ENTRY = {"add": 1, "padding": bytes(1000)}
DEFAULT = replace(Settings(), max_transition_bytes=2000, snapshot_piece_bytes=1000)


class Streaming(Counter):
    def __init__(self, parts):
        super().__init__()
        self.parts = parts

    def stream_snapshot(self, index, term):
        return self.parts()

    def load_snapshot(self, index, term, pieces):
        list(pieces)


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch):
    monkeypatch.setattr(policy, "_MIN_BYTES", 10_000)
    monkeypatch.setattr(policy, "_KEPT_BYTES", 5_000)
    monkeypatch.setattr(policy, "_WHOLE_BYTES", 40_000)


def write(world, count):
    """Returns how many snapshots the leader made, and the largest size of its log."""
    leader, largest = world.elect(), 0
    log = world.nodes[leader].drivers[GROUP].raft.log
    for _ in range(count):
        world.result(world.propose(leader, ENTRY))
        largest = max(largest, log.bytes_between(log.base_index + 1, log.last_index + 1))
    return sum(name == "raftplug_snapshot" and event["node"] == leader for name, event in world.events), largest


@pytest.mark.slow
@pytest.mark.parametrize(("state", "interval"), [(10, 10_000), (30_000, 30_000), (60_000, 40_000), (100_000, 50_000)])
def test_log_size_that_triggers_a_snapshot_grows_with_the_size_of_the_state(core, state, interval):
    world = World(core, settings=DEFAULT, machine=lambda: Streaming(lambda: [bytes(state)]))
    count, largest = write(world, 200)
    assert 3 <= count <= 1 + 210_000 // interval
    assert interval <= largest <= interval + 12_000


@pytest.mark.slow_cases
@pytest.mark.parametrize(("every", "count"), [(0, 0), (30, 3), (10_000, 0)])
def test_snapshot_entries_setting_triggers_snapshots_by_entry_count_instead_of_log_size(core, every, count):
    settings = replace(DEFAULT, snapshot_entries=every)
    world = World(core, settings=settings, machine=lambda: Streaming(lambda: [bytes(100_000)]))
    assert write(world, 100)[0] == count


def test_entries_commit_while_stream_snapshot_yields_only_empty_parts(core):
    steps = []

    def parts():
        while True:
            world.now += 2_000
            steps.append(world.now)
            assert len(steps) < 1_000
            yield b""

    world = World(core, settings=DEFAULT, machine=lambda: Streaming(parts))
    assert write(world, 20)[0] == 0
    assert 0 < len(steps) < 1_000


def test_entries_commit_while_stream_snapshot_blocks(tmp_path):
    blocked, release = threading.Event(), threading.Event()

    def parts():
        blocked.set()
        release.wait()
        yield bytes(3 << 20)

    options = {"url": "memory://blocked-snapshot", "settings": Settings(snapshot_entries=5), "bootstrap": True}
    with ExitStack() as stack:
        node = stack.enter_context(Node("n", peers=["n"], data_dir=tmp_path, state_machine=Streaming(parts), **options))
        stack.callback(release.set)
        for _ in range(5):
            node.propose(ENTRY).result()
        assert blocked.wait(30)
        assert [node.propose(ENTRY).result() for _ in range(3)] == [6, 7, 8]
        assert not node.status()["sizes"]["snapshot"]
        release.set()
        wait_until(lambda: node.status()["sizes"]["snapshot"], "the snapshot")


def keyed_snapshot_due(*, snapshot_mib, file_mib, stored_at=0, is_cramped=False):
    """Return the index at which a snapshot follows the one at index 10, if each entry has 1 MiB."""
    megabytes = Mock(_settings=Settings(), _raft=Mock(snapshot_index=10), stored_at=stored_at)
    megabytes.snapshot_size = lambda: snapshot_mib << 20
    megabytes._checkpoints.size = lambda: file_mib << 20
    megabytes.is_cramped = lambda: is_cramped
    megabytes._bytes_after = lambda low, high: max(0, high - low) << 20
    return next(at for at in range(11, 99) if policy.SizePolicy.due_index(megabytes, at) <= at)


@pytest.mark.parametrize(("stored_at", "due"), [(0, 26), (10, 26), (30, 46)])
def test_entries_logged_while_a_keyed_snapshot_is_written_do_not_count_toward_the_next(stored_at, due, monkeypatch):
    monkeypatch.setattr(policy, "_KEPT_BYTES", 16 << 20)
    assert keyed_snapshot_due(snapshot_mib=20, file_mib=20, stored_at=stored_at) == due


@pytest.mark.parametrize(("file_mib", "is_cramped", "due"), [(100, False, 60), (1_000, False, 74), (1_000, True, 26)])
def test_log_of_keyed_objects_grows_with_their_file_within_a_bound(file_mib, is_cramped, due, monkeypatch):
    monkeypatch.setattr(policy, "_KEPT_BYTES", 16 << 20)
    assert keyed_snapshot_due(snapshot_mib=20, file_mib=file_mib, is_cramped=is_cramped) == due
