"""While a disk is short of space, entries wait for the snapshot and the state machine, but never for good.

The settings make a burst 100 KB, and each entry has about 5 KB.  A snapshot has 1 MB, and takes 10 KB per millisecond.
"""

from types import SimpleNamespace

import pytest

from raftplug import Settings
from raftplug.base.constants import NEVER
from raftplug.machine.state_machine import StateMachine
from raftplug.replica.snapshots import backpressure
from raftplug.replica.snapshots.backpressure import Backpressure
from raftplug.storage.snapshot_transfer import encode_request
from support.world import IDS, World

BURST = 100_000
ENTRY = 5_000
SNAPSHOT = 1_000_000
SETTINGS = Settings(max_uncommitted_bytes=16 * BURST, snapshot_entries=10**6, snapshot_piece_bytes=10_000)


def cluster(core, short=IDS, free=0):
    """Return a world whose leader is n1, and in which the nodes in `short` have `free` bytes of disk space left."""
    control = SimpleNamespace(hangs=False)

    class Streaming(StateMachine):
        def __init__(self):
            self.numbers = []

        def apply_transition(self, transition):
            self.numbers.append(transition[0])

        def stream_snapshot(self, index, term):
            return self.parts(SNAPSHOT)

        def parts(self, left):
            while left:
                world.now += 1_000
                part = b"" if control.hangs else bytes(10_000)
                left -= len(part)
                yield part

        def load_snapshot(self, index, term, pieces):
            for _ in pieces:
                pass

    world = World(core, settings=SETTINGS, machine=Streaming)
    world.control = control
    leader = world.elect()
    if leader != "n1":
        world.driver(leader).leadership.transfer("n1")
        world.nodes[leader].mark_ready(world.driver(leader))
        world.until(lambda: world.leader() == "n1")
    for id in short:
        world.rows[id].scarce_bytes = free
    world.result(propose(world, 1)[0])
    world.run(200)
    return world


def propose(world, count):
    return [world.propose("n1", [number, bytes(ENTRY)], 60_000) for number in range(count)]


def begin_snapshot(world, id):
    driver = world.driver(id)
    driver.compaction.want(driver.applied)
    driver.touch()
    world.nodes[id].mark_ready(driver)
    world.until(lambda: driver.snapshots.making)
    return driver.snapshots.making


def logged_during_a_snapshot(world, id):
    """Propose 1.25 MB while `id` takes a snapshot.  Return the futures, and the bytes that `id` wrote meanwhile."""
    making, raft = begin_snapshot(world, id), world.raft(id)
    futures = propose(world, 250)
    world.until(lambda: raft.snapshot_index == making.index)
    return futures, (raft.stable - making.index) * ENTRY


@pytest.mark.parametrize("id", ["n1", "n2"], ids=["leader", "follower"])
def test_log_on_a_short_disk_grows_by_a_burst_and_a_quarter_of_the_snapshot_while_that_is_written(core, id):
    world = cluster(core, [id])
    term = world.raft(id).term
    futures, logged = logged_during_a_snapshot(world, id)
    assert SNAPSHOT / 4 < logged < SNAPSHOT / 4 + 1.5 * BURST
    for future in futures:
        world.result(future)
    world.until(lambda: world.machines[id].numbers == [0, *range(250)])
    assert world.raft(id).term == term


def test_entries_do_not_wait_for_a_snapshot_while_disk_space_is_ample(core):
    futures, logged = logged_during_a_snapshot(cluster(core, []), "n1")
    assert logged == len(futures) * ENTRY


def test_follower_that_waits_for_its_snapshot_does_not_delay_the_majority(core):
    world = cluster(core, ["n3"])
    world.control.hangs = True
    begin_snapshot(world, "n3")
    futures = propose(world, 250)
    world.until(futures[-1].done, milliseconds=100)
    assert world.raft("n3").stable < world.raft("n1").commit - 200


def test_writes_continue_without_an_election_while_all_snapshots_hang(core):
    world = cluster(core)
    world.control.hangs = True
    term = world.raft("n1").term
    for id in IDS:
        begin_snapshot(world, id)
    began = world.now
    for future in propose(world, 50):
        world.result(future)
    assert world.now - began > 10 * 1000 * SETTINGS.election_timeout_ms  # A stuck disk ends a leadership after eight.
    assert [world.raft(id).term for id in IDS] == [term] * 3
    assert world.leader() == "n1"


def test_entries_on_a_short_disk_are_written_a_quarter_of_a_burst_at_a_time_without_a_pause(core):
    world = cluster(core)
    sizes, commit = [], world.storages["n1"].commit

    def measured(writes, heard=None):
        sizes.extend(len(write.block) for write in writes)
        commit(writes, heard)

    world.storages["n1"].commit = measured
    futures = propose(world, 100)
    world.until(futures[-1].done, milliseconds=SETTINGS.heartbeat_ms)
    assert BURST / 4 - 2 * ENTRY < max(sizes) <= BURST / 4


def follower_with_a_busy_state_machine(core):
    """Return the world after 100 writes, the driver of n2, and its jobs, which run only when the test calls them."""
    world = cluster(core, ["n2"])
    jobs = []
    world.restart("n2", apply=lambda job, done: jobs.append(lambda: (job(), done(None))))
    world.until(propose(world, 100)[-1].done)
    world.run(100)
    return world, world.driver("n2"), jobs


def test_short_disk_stores_one_burst_of_entries_beyond_a_busy_state_machine(core):
    world, driver, jobs = follower_with_a_busy_state_machine(core)
    assert BURST / 2 < driver.raft.log.bytes_between(driver.applied + 1, driver.raft.stable + 1) <= BURST

    def has_caught_up():
        while jobs:
            jobs.pop()()
        return len(world.machines["n2"].numbers) == 101

    world.until(has_caught_up, milliseconds=SETTINGS.heartbeat_ms)


def test_replica_with_waiting_entries_sleeps_until_more_may_be_written(core):
    world, driver, _ = follower_with_a_busy_state_machine(core)
    assert world.now < driver.deadline() == driver.backpressure.deadline()
    assert driver.deadline() <= world.now + 1000 * SETTINGS.election_timeout_ms

    context = SimpleNamespace(raft=driver.raft, replica_status=driver.replica_status, settings=SETTINGS)
    after_applying = Backpressure(context, driver.snapshots, False, lambda: driver.raft.stable - 10)
    assert after_applying.deadline() == 0

    world.stuck["n2"] = []
    world.until(lambda: driver.raft.writing)
    assert driver.backpressure.deadline() == NEVER


def test_uncommitted_entries_on_a_short_disk_do_not_wait_for_the_state_machine(core):
    """A new leader must store all of them before it can commit any."""
    world = cluster(core)
    world.cut = {"n2", "n3"}
    propose(world, 100)
    raft = world.raft("n1")
    world.run(SETTINGS.heartbeat_ms)
    assert raft.stable == raft.log.last_index >= raft.commit + 100


@pytest.mark.parametrize(("free", "yields"), [(60 << 20, True), (70 << 20, False)])
def test_download_of_an_old_snapshot_yields_to_a_new_one_only_if_the_disk_is_cramped(core, free, yields):
    world = cluster(core, ["n1"], free)
    driver = world.driver("n1")
    store = driver.snapshots

    def take_snapshot():
        begin_snapshot(world, "n1")
        world.until(lambda: not driver.compaction.is_at_work())
        world.result(propose(world, 1)[0])

    take_snapshot()
    downloaded = store.current
    store.on_request("~backup", encode_request(downloaded, 0), world.now)
    take_snapshot()
    assert store.inspect().previous == downloaded
    driver.compaction.want(driver.applied)
    world.result(propose(world, 1)[0])
    assert (store.making is not None) == yields
    assert store.inspect().previous == (None if yields else downloaded)


def test_obsolete_pieces_on_a_short_disk_are_all_deleted_before_new_ones_are_stored(core):
    store = cluster(core).driver("n1").snapshots
    store.discard(7, 100)
    store.discard(8, 100)
    making = store.make(1, 1, 0, iter([bytes(10)]))
    making.hand_over(making.step(lambda: False))
    first, second = store.part(is_space_short=True), store.part(is_space_short=True)
    assert (first.discard, first.pieces) == ([(7, 0, 100), (8, 0, 100)], [])
    assert (second.discard, len(second.pieces)) == ([], 1)


def warnings_of_waits(caplog):
    return [message for message in caplog.messages if "writes have waited" in message]


@pytest.mark.parametrize(("hangs", "count"), [(True, 1), (False, 0)])
def test_only_entries_that_wait_for_over_a_second_log_one_warning_with_the_free_space(core, caplog, hangs, count):
    world = cluster(core, ["n1"], free=150 << 20)
    world.control.hangs = hangs
    begin_snapshot(world, "n1")
    futures, began = propose(world, 50), world.now
    world.until(lambda: world.now > began + 900_000)
    assert warnings_of_waits(caplog) == []
    for future in futures:
        world.result(future)
    assert len(warnings_of_waits(caplog)) == count
    for warning in warnings_of_waits(caplog):
        assert "only 150 MiB free; enlarge the disk" in warning


def test_warning_of_long_waits_is_repeated_only_after_a_quiet_time(core, caplog, monkeypatch):
    monkeypatch.setattr(backpressure, "_QUIET_US", 5_000_000)
    world = cluster(core, ["n1"])
    world.control.hangs = True
    begin_snapshot(world, "n1")
    for quiet_ms, count in (0, 1), (1_000, 1), (6_000, 2):
        world.run(quiet_ms)
        for future in propose(world, 40):
            world.result(future)
        assert len(warnings_of_waits(caplog)) == count
