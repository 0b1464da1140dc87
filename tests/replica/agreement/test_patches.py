"""Tests for *patches*: diverged keyed objects copy only the changed rows, or the whole state if those may not suffice.

In the `fleet` fixture, the follower `one` already runs different code.
"""

import sqlite3
from contextlib import closing
from random import Random

import pytest

import raftplug
from raftplug import codec, logged
from raftplug.base.constants import NOOP, PIECE
from raftplug.base.statuses import Status
from raftplug.classes import calls
from raftplug.classes.store import changes
from raftplug.classes.store.store import FILE
from raftplug.errors import MalformedMessage
from raftplug.replica.agreement.reports import Report
from raftplug.replica.classes import patch_source
from raftplug.replica.skips import SKIP
from raftplug.replica.snapshots import policy
from raftplug.replica.snapshots.install import Stage
from support.fleet import Fleet
from support.world import IDS

COLD, COLD_BYTES = 10, 20_000


class Account(raftplug.Replicated):
    RATE = 1

    def __init__(self):
        self.value, self.data = 0, b""

    @raftplug.replicated
    def put(self, data):
        self.data = data

    @raftplug.replicated
    def add(self):
        self.value += self.RATE
        logged.emit(self.value)
        return self.value

    @raftplug.replicated
    def add_if(self, rate):
        if rate == self.RATE:
            self.add()

    @raftplug.replicated
    def close_if(self, rate):
        if rate == self.RATE:
            logged.delete()


Doubling = type(Account)("Account", (Account,), {"__module__": __name__, "RATE": 2, "code_version": "new"})


class Rollout(Fleet):
    """Three nodes with large "cold" objects, which make a full snapshot much larger than a patch.

    Attributes:
        copied: the bytes of all pieces that were sent.
        muted: the nodes whose pieces are lost.
    """

    def __init__(self, core, root):
        self.root, self.copied, self.muted = root, 0, set()
        super().__init__(core, Account)
        self.one, self.other = self.followers
        for number in range(COLD):
            self.call(f"cold {number}", "put", Random(number).randbytes(COLD_BYTES))
        self.run(600)
        self.call("warm", "add")
        self.run(600)

    def boot(self, id, **options):
        if id in self.machines:
            self.machines[id].close()
        (self.root / id).mkdir(parents=True, exist_ok=True)
        kind, self.machine = self.machine, lambda: raftplug.keyed(kind)(self.root / id, {"cache_objects": 1})
        super().boot(id, **options)
        self.machine = kind

        def counting(send):
            def counted(to, kind, body):
                if kind != PIECE or id not in self.muted:
                    self.copied += len(body) * (kind == PIECE)
                    send(to, kind, body)

            return counted

        self.driver(id).tap(counting)

    def call(self, key, *call):
        return self.add({"key": key, "call": [*call]})

    def table(self, id):
        """The committed rows, without the numbers of their editions."""
        with closing(sqlite3.connect(self.root / id / FILE)) as db:
            tables = {"objects": "key, due, size, body", "receipts": "*", "messages": "*"}
            return [db.execute(f"SELECT {each} FROM {name} ORDER BY key").fetchall() for name, each in tables.items()]

    def heal(self):
        """Wait until the rows of all running nodes are equal; return whether no node has copied the whole state."""
        self.until(lambda: len({self.driver(id).agreement.verifier.proven() for id in self.nodes}) == 1)
        self.run(600)
        assert all(self.table(id) == self.table(self.elect()) for id in self.nodes)
        assert self.copied
        return self.copied < COLD * COLD_BYTES

    def is_at(self, stage):
        coming = self.driver(self.one).installer.coming
        return coming is not None and coming.is_patch and coming.stage is stage


@pytest.fixture
def fleet(core, tmp_path):
    fleet = Rollout(core, tmp_path)
    fleet.deploy(Doubling, fleet.one)
    return fleet


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "transition",
    [
        {"key": "warm", "call": ["add"]},
        {"key": "new", "call": ["add_if", 1]},
        {"key": "new", "call": ["add_if", 2]},
        {"key": "cold 1", "call": ["add_if", 2]},
        {"key": "cold 1", "call": ["close_if", 1]},
        {"key": "cold 1", "call": ["close_if", 2]},
        {"key": "warm", "call": {calls.ONCE: ["once", 60, ["add"]]}},
    ],
    ids=str,
)
def test_diverged_rows_are_patched_without_making_or_copying_a_snapshot(fleet, transition):
    fleet.run(300)
    before = [fleet.raft(id).snapshot_index for id in (fleet.first, fleet.one)]
    fleet.add(transition)
    assert fleet.heal()
    assert [fleet.raft(id).snapshot_index for id in (fleet.first, fleet.one)] == before


@pytest.mark.slow
def test_diverged_follower_copies_each_changed_row_about_once_during_a_long_rollout(fleet):
    for number in range(12):
        fleet.call(f"key {number}", "put", Random(number).randbytes(5_000))
        fleet.call("warm", "add")
        fleet.add({calls.RECEIVE: 60})
        assert fleet.heal()
    assert fleet.copied < 2 * 12 * 5_000
    for id in IDS:
        assert not any(fleet.driver(id).snapshots.inspect().held.values())
        assert len(fleet.storages[id].load("counters").leftovers) == 0


@pytest.mark.slow
def test_diverged_replicas_copy_only_changed_rows_through_the_last_steps_of_a_rollout(fleet):
    fleet.call("warm", "add")
    fleet.deploy(Doubling, fleet.other)
    assert fleet.call("warm", "add") == 4
    assert fleet.elect() != fleet.first
    assert fleet.heal()
    fleet.deploy(Doubling, fleet.first)
    assert fleet.call("warm", "add") == 6
    assert fleet.heal()


@pytest.mark.slow_cases
def test_patched_state_is_checkpointed_immediately(fleet):
    fleet.call("warm", "add")
    fleet.until(lambda: fleet.has(Status.HEALING, fleet.one))
    fleet.until(lambda: not fleet.has(Status.HEALING, fleet.one))
    fleet.run(5)
    applied = fleet.driver(fleet.one).applied
    assert fleet.driver(fleet.one).replay.record.last == applied
    fleet.start(Doubling, fleet.one)
    assert fleet.driver(fleet.one).applied == applied


@pytest.mark.slow
@pytest.mark.parametrize("is_loaded", [False, True])
def test_a_crash_during_a_patch_returns_to_the_last_checkpoint(fleet, is_loaded):
    fleet.run(600)
    before, driver = fleet.table(fleet.one), fleet.driver(fleet.one)
    driver.compaction.want_checkpoint = bool
    fleet.call("warm", "add")
    fleet.until(lambda: fleet.is_at(Stage.FETCHING))
    fleet.until(lambda: not (is_loaded and fleet.has(Status.HEALING, fleet.one)))
    fleet.start(Doubling, fleet.one)
    assert fleet.table(fleet.one) == before
    assert fleet.heal()


@pytest.mark.slow_cases
def test_patch_is_fetched_from_another_member_if_its_source_crashes(fleet):
    fleet.muted.add(fleet.first)
    fleet.call("warm", "add")
    fleet.until(lambda: fleet.is_at(Stage.FETCHING))
    del fleet.nodes[fleet.first]
    assert fleet.heal()


@pytest.mark.slow
def test_a_patch_that_is_never_fetched_is_dropped(fleet):
    fleet.call("warm", "add")
    fleet.until(lambda: fleet.is_at(Stage.FETCHING))
    del fleet.nodes[fleet.one]
    fleet.until(lambda: not fleet.driver(fleet.first).snapshots.patches, 30_000)


@pytest.mark.slow
def test_full_snapshot_is_copied_if_a_checkpointed_row_differs_outside_the_patch(fleet):
    machine = fleet.machines[fleet.one]
    machine.store.delete("objects", b"cold 1")
    machine.checkpoint(fleet.driver(fleet.one).applied + 100, 1, b"")
    fleet.call("warm", "add")
    assert not fleet.heal()


@pytest.mark.slow
def test_full_snapshot_is_copied_if_a_replica_diverges_with_identical_code(core, tmp_path):
    fleet = Rollout(core, tmp_path)
    fleet.machines[fleet.one].store.delete("objects", b"cold 1")
    fleet.call("cold 1", "add")
    fleet.machines[fleet.one].store.delete("objects", b"cold 2")
    assert not fleet.heal()


@pytest.mark.slow
def test_full_snapshot_is_copied_if_the_source_no_longer_knows_which_rows_changed(fleet, monkeypatch):
    monkeypatch.setattr(changes, "_MAX_BYTES", 0)
    fleet.cut.add(fleet.one)
    for _ in range(2):
        fleet.call("warm", "add")
        fleet.run(600)
    fleet.cut.clear()
    assert not fleet.heal()


@pytest.mark.slow
def test_full_snapshot_is_copied_if_the_patch_would_exceed_its_size_limit(fleet, monkeypatch):
    monkeypatch.setattr(patch_source, "_MAX_BYTES", 0)
    monkeypatch.setattr(patch_source, "_SHARE", 10**9)
    fleet.call("warm", "add")
    assert not fleet.heal()


@pytest.mark.slow
def test_full_snapshot_is_copied_if_the_patch_would_span_a_skipped_entry(fleet):
    fleet.cut.add(fleet.one)
    fleet.call("warm", "add")
    index = fleet.driver(fleet.first).applied
    for id in IDS:
        fleet.driver(id).replay.record.skipped = [index]
    decision = SKIP + index.to_bytes(8, "little")
    fleet.nodes[fleet.first].call(fleet.driver(fleet.first), fleet.raft(fleet.first).propose, NOOP, decision)
    fleet.run(100)
    fleet.cut.clear()
    assert not fleet.heal()


def test_member_survives_a_request_for_a_patch_while_a_snapshot_replaces_its_log(fleet):
    fleet.run(600)
    leader, source = fleet.driver(fleet.first), fleet.driver(fleet.other)
    saved = source.compaction.saved_index()
    fleet.cut.add(fleet.other)
    fleet.call("cold 1", "put", b"")
    pinned = leader.applied
    fleet.nodes[fleet.first].call(leader, leader.compaction.pin, pinned)
    fleet.until(lambda: leader.raft.log.base_index >= pinned)
    fleet.cut.clear()
    # Hold back the disk write that installs the snapshot.  Until it ends, the state is older than the log.
    commits = fleet.stuck[fleet.other] = []
    fleet.until(lambda: commits)
    while source.raft.log.base_index <= source.applied:
        commits.pop()()
        fleet.until(lambda: commits)

    asker = fleet.driver(fleet.one)
    fleet.nodes[fleet.one].call(asker, asker.agreement.reports.ask, [fleet.other], saved, saved - 1)
    fleet.until(lambda: any(patch.making and patch.making.is_complete for patch in source.snapshots.patches.values()))
    fleet.stuck.pop(fleet.other).pop()()
    fleet.until(lambda: source.applied >= pinned)


@pytest.mark.slow
def test_snapshot_is_replaced_by_a_smaller_one_after_most_objects_are_deleted(core, tmp_path, monkeypatch):
    monkeypatch.setattr(policy, "_SHRUNK_BYTES", 0)
    fleet = Rollout(core, tmp_path)
    driver = fleet.driver(fleet.first)
    driver.compaction.want(driver.applied)
    fleet.until(lambda: driver.snapshots.current.size > COLD * COLD_BYTES)
    for number in range(COLD):
        fleet.add({calls.DELETE: f"cold {number}"})
    fleet.until(lambda: driver.snapshots.current.size < COLD_BYTES)
    made = driver.snapshots.current
    fleet.call("warm", "add")
    fleet.run(1_000)
    assert driver.snapshots.current is made


@pytest.mark.parametrize("more", [["1", []], [1, None], [1, [1, 2]]])
def test_a_malformed_request_or_offer_of_a_patch_is_refused(more):
    fields = [1, 0, b"", False, False, False, 0, False, False, False, [], 0, 0, [], 0, 0, [], [], ""]
    assert Report.decode(codec.encode(fields)).since == 0
    with pytest.raises(MalformedMessage):
        Report.decode(codec.encode(fields + more))
