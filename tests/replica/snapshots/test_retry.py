"""Tests that a failed snapshot is retried without a busy loop, and that its problem clears once the cause is gone."""

import pytest

from raftplug.base.settings import Settings
from raftplug.errors import InvalidArgument
from raftplug.replica.snapshots.retry import Retry
from support.fleet import Bank, Fleet
from support.world import IDS


class Picky(Bank):
    """Makes no snapshot of a negative value, or while it is broken."""

    attempts = 0
    is_broken = False

    def create_snapshot(self, index, term):
        self.attempts += 1
        if self.value < 0 or self.is_broken:
            raise ValueError("not now")
        return super().create_snapshot(index, term)


def failing(fleet):
    return [id for id in IDS if "snapshot_failed" in fleet.problems(id)]


@pytest.fixture
def fleet(core):
    fleet = Fleet(core, Picky, settings=Settings(snapshot_entries=10))
    for _ in range(12):
        fleet.add(-1)
    fleet.until(lambda: failing(fleet) == [*IDS])
    return fleet


def test_snapshot_failure_is_logged_with_its_source_location(fleet, caplog):
    logged = [record.getMessage() for record in caplog.get_records("setup")]
    assert sum(f"made no snapshot: ValueError: not now (at {__file__}:" in line for line in logged) == len(IDS)


@pytest.mark.slow
def test_failing_snapshot_is_retried_rarely_and_its_problem_clears_on_success(fleet, caplog):
    for _ in range(60):
        fleet.add(-1)
        fleet.run(500)
    assert all(4 <= machine.attempts <= 8 for machine in fleet.machines.values())
    assert failing(fleet) == [*IDS]
    assert "made no snapshot" not in caplog.text  # The first failure was logged.
    fleet.add(100)
    fleet.until(lambda: not failing(fleet), 10_000)
    assert all(fleet.raft(id).snapshot_index > 70 for id in IDS)


@pytest.mark.slow
def test_idle_group_retries_a_failed_snapshot_without_new_entries(fleet):
    for machine in fleet.machines.values():
        machine.is_broken = True
    fleet.add(100)
    fleet.run(30_000)
    assert failing(fleet) == [*IDS]
    for machine in fleet.machines.values():
        machine.is_broken = False
    fleet.until(lambda: not failing(fleet), 10_000)


def test_backup_request_forces_a_snapshot_attempt_and_gets_its_result(fleet):
    driver = fleet.driver(fleet.first)

    def backup():
        index, _ = driver.compaction.ask(None, driver.applied)
        driver.compaction.ask(index, driver.applied)
        fleet.add(0)
        fleet.run(50)
        return driver.compaction.ask(index, driver.applied)[1]

    fleet.add(-1)
    with pytest.raises(InvalidArgument, match="failed to make a snapshot"):
        backup()
    fleet.add(100)
    assert backup() is not None
    assert fleet.first not in failing(fleet)


@pytest.mark.slow_cases
@pytest.mark.parametrize(("amount", "is_saved"), [(100, True), (-1, False)])
def test_shutdown_makes_one_snapshot_attempt_without_waiting_for_the_backoff(fleet, amount, is_saved):
    fleet.add(amount)
    fleet.run(50)
    id = fleet.followers[0]
    driver, machine = fleet.driver(id), fleet.machines[id]
    fleet.stop(id)
    assert machine.attempts == 2
    assert (driver.raft.snapshot_index == driver.applied) == is_saved


def test_backoff_after_a_slow_snapshot_attempt_is_ten_times_its_duration_unless_the_protocol_rises():
    retry = Retry()
    retry.begin_attempt(0, index=7, protocol=3, is_stopping=False)
    retry.pause(5_000_000, is_repeated=False)
    assert retry.due == 55_000_000
    assert not retry.allows_attempt(3, is_stopping=False)
    assert retry.allows_attempt(4, is_stopping=False)
