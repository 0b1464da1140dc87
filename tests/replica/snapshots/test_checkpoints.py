"""Tests that keyed objects restart from a checkpoint as they would from a snapshot, even with different code.

With the `reads_no_rows` fixture, any attempt to load the rows from a snapshot fails.
"""

import shutil

import pytest

import raftplug
from raftplug.base.constants import NOOP
from raftplug.base.settings import Settings
from raftplug.base.statuses import Status
from raftplug.classes.store.store import FILE, Store
from raftplug.errors import MachineFailed
from raftplug.replica.skips import SKIP
from support.fleet import Fleet
from support.world import IDS


class Account(raftplug.Replicated):
    RATE = 1

    def __init__(self):
        self.value = 0

    @raftplug.replicated
    def add(self, amount):
        self.value += self.RATE * amount
        return self.value


Doubling = type(Account)("Account", (Account,), {"__module__": __name__, "RATE": 2, "code_version": "new"})
ADD = {"key": "a", "call": ["add", 1]}


class Keyed(Fleet):
    def __init__(self, core, root, **options):
        self.root = root
        super().__init__(core, Account, **options)
        self.one = self.followers[0]

    def boot(self, id, **options):
        if id in self.machines:
            self.machines[id].close()
        (self.root / id).mkdir(parents=True, exist_ok=True)
        kind, self.machine = self.machine, lambda: raftplug.keyed(kind)(self.root / id, {})
        super().boot(id, **options)
        self.machine = kind

    def resumes(self, kind=Account):
        """Kill and start a follower; return whether it has loaded a checkpoint."""
        self.start(kind, self.one)
        return self.driver(self.one).applied > self.raft(self.one).snapshot_index


@pytest.fixture
def fleet(core, tmp_path):
    fleet = Keyed(core, tmp_path)
    assert fleet.result(fleet.ask(fleet.client(), ADD)) == 1
    fleet.run(1_500)
    return fleet


@pytest.fixture
def reads_no_rows(monkeypatch):
    monkeypatch.delattr(Store, "_replace")


@pytest.mark.slow_cases
def test_an_idle_group_restarts_with_its_sessions_and_without_a_replay_or_a_snapshot(fleet, reads_no_rows):
    def states():
        return [(each.applied, each.raft.commit, each.sessions.snapshot()) for each in map(fleet.driver, IDS)]

    before, snapshot = states(), fleet.raft(fleet.one).snapshot_index
    fleet.start(Account, *IDS)
    assert states() == before
    assert fleet.add(ADD) == 2
    assert fleet.raft(fleet.one).snapshot_index == snapshot


@pytest.mark.slow
def test_restart_after_a_kill_at_any_moment_does_not_reload_rows_from_a_snapshot(core, tmp_path, reads_no_rows):
    fleet = Keyed(core, tmp_path, settings=Settings(snapshot_entries=7))
    for count in range(1, 30):
        assert fleet.add(ADD) == count
        fleet.run(13 * count)
        fleet.resumes()


@pytest.mark.slow_cases
def test_restart_after_a_kill_during_a_snapshot_resumes_from_a_checkpoint(fleet, reads_no_rows):
    driver = fleet.driver(fleet.one)
    fleet.add(ADD)
    fleet.until(lambda: driver.applied == fleet.driver(fleet.first).applied)
    driver.compaction.want(driver.applied)
    driver.apply()
    assert driver.snapshots.making is not None
    assert fleet.resumes()


@pytest.mark.slow
@pytest.mark.parametrize("is_making", [False, True])
def test_restart_with_edited_code_after_a_clean_stop_resumes_from_the_checkpoint(
    fleet, reads_no_rows, monkeypatch, is_making
):
    def endless(*_):
        while True:
            fleet.now += 1_000
            yield b"."

    monkeypatch.setattr(Store, "_stream", endless)
    driver, snapshot = fleet.driver(fleet.one), fleet.raft(fleet.one).snapshot_index
    if is_making:
        driver.compaction.want(driver.applied)
        driver.apply()
    assert fleet.add(ADD) == 2
    for id in IDS:
        fleet.stop(id)
    assert fleet.resumes(Doubling) and fleet.raft(fleet.one).snapshot_index == snapshot
    fleet.start(Doubling, fleet.first)
    assert fleet.add(ADD) == 4


@pytest.mark.slow_cases
def test_final_checkpoint_at_shutdown_is_synced_to_disk(fleet):
    fleet.add(ADD)
    fleet.stop(fleet.one)
    store = fleet.machines[fleet.one].store
    assert store.frozen is None and store.run("PRAGMA synchronous") == [(2,)]


@pytest.mark.slow
def test_edited_code_resumes_from_the_checkpoints_of_killed_nodes(fleet, reads_no_rows):
    fleet.start(Doubling, *IDS)
    assert fleet.add(ADD) == 3


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "snapshots"), [(Account, False), (Doubling, True)])
def test_restart_takes_a_new_snapshot_only_if_the_code_was_edited(fleet, kind, snapshots):
    before = fleet.raft(fleet.one).snapshot_index
    fleet.start(kind, *IDS)
    fleet.run(500)
    assert (fleet.raft(fleet.one).snapshot_index > before) == snapshots
    for id in IDS:
        fleet.machines[id].close()
        (fleet.root / id / FILE).unlink()
    fleet.start(kind, *IDS)
    assert fleet.add(ADD) == 1 + kind.RATE


@pytest.mark.slow
def test_leader_shutdown_writes_a_checkpoint_even_if_its_outcome_checksums_are_not_yet_committed(fleet, reads_no_rows):
    fleet.stop(fleet.one)
    (other,), pending = set(fleet.followers) - {fleet.one}, fleet.propose(fleet.first, ADD)
    fleet.until(lambda: fleet.has(Status.UNSEALED, fleet.first))
    del fleet.nodes[other]
    snapshot = fleet.raft(fleet.first).snapshot_index
    fleet.stop(fleet.first)
    assert pending.exception(0)
    fleet.start(Doubling, fleet.first)
    assert fleet.has(Status.UNSEALED, fleet.first) and fleet.raft(fleet.first).snapshot_index == snapshot
    verifier = fleet.driver(fleet.first).agreement.verifier
    assert verifier.author(verifier.trail.changed).id != verifier.code.id
    fleet.start(Account, fleet.one)
    fleet.until(lambda: verifier.is_proven)
    assert fleet.add(ADD, fleet.first) == 4


@pytest.mark.slow
def test_a_checkpoint_of_another_log_is_ignored(fleet, core, tmp_path):
    other = Keyed(core, tmp_path / "other", seed=2)
    for each in (other, fleet, fleet):
        each.add(ADD)
        each.run(1_000)
    for machine in (other.machines[other.one], fleet.machines[fleet.one]):
        machine.close()
    shutil.copy(other.root / other.one / FILE, fleet.root / fleet.one)
    assert not fleet.resumes()


@pytest.mark.slow
def test_checkpoint_is_used_even_if_the_outcome_record_is_lost(fleet):
    for id in IDS:
        fleet.rows[id].outcome_file = None
    fleet.start(Doubling, *IDS)
    assert fleet.raft(fleet.one).commit >= fleet.driver(fleet.one).applied > fleet.raft(fleet.one).snapshot_index
    assert fleet.add(ADD) == 3


@pytest.mark.slow
def test_a_checkpoint_of_a_diverged_state_is_ignored(fleet):
    driver = fleet.driver(fleet.one)
    driver.agreement.verifier.differ(driver.applied, driver.applied, driver.agreement.verifier.code)
    assert not fleet.resumes()


@pytest.mark.slow
def test_replica_that_executed_an_entry_that_the_others_skipped_cannot_resume_from_its_checkpoint(fleet):
    assert fleet.resumes()
    index = fleet.driver(fleet.one).applied
    for id in set(IDS) - {fleet.one}:
        fleet.driver(id).replay.record.skipped = [index]
    decision = SKIP + index.to_bytes(8, "little")
    fleet.nodes[fleet.first].call(fleet.driver(fleet.first), fleet.raft(fleet.first).propose, NOOP, decision)
    with pytest.raises(MachineFailed, match="which the others skipped"):
        fleet.run(1_000)
    assert not fleet.resumes()


@pytest.mark.slow
def test_no_checkpoint_is_written_while_a_required_snapshot_is_pending(fleet):
    driver = fleet.driver(fleet.one)
    before = driver.applied
    driver.compaction.pin(before + 100)
    fleet.add(ADD)
    fleet.run(1_000)
    assert fleet.resumes() and fleet.driver(fleet.one).applied == before


@pytest.mark.slow
def test_shutdown_takes_a_required_snapshot_that_is_still_pending(fleet):
    driver = fleet.driver(fleet.one)
    driver.compaction.pin(driver.applied)
    driver.execution.freeze()
    fleet.stop(fleet.one)
    assert driver.raft.snapshot_index == driver.applied


@pytest.mark.slow
def test_checkpointed_state_is_snapshotted_before_executing_entries_of_other_code(fleet):
    changed = fleet.driver(fleet.one).agreement.verifier.trail.changed
    del fleet.nodes[fleet.one]
    for id in (others := list(fleet.nodes)):
        fleet.stop(id)
    fleet.start(Doubling, *others)
    assert fleet.add(ADD) == 3
    assert fleet.resumes()
    fleet.until(lambda: fleet.has(Status.HEALING, fleet.one))
    fleet.cut.add(fleet.one)
    fleet.run(100)
    assert fleet.raft(fleet.one).snapshot_index >= changed
