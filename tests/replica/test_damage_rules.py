"""Unit tests for damage handling: when a seal is overruled, what `Damage` reports, and how `FileCheck` runs."""

import struct
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftplug.base.constants import NEVER
from raftplug.base.statuses import Status
from raftplug.errors import StateDamaged, Unavailable
from raftplug.replica.agreement.divergences import Divergence
from raftplug.replica.agreement.retraction import is_explained, is_overruled
from raftplug.replica.damage import STATE, Damage
from raftplug.replica.file_check import FileCheck
from raftplug.runtime.threads import run_here

cases = pytest.mark.parametrize
DAY_US = 24 * 3600 * 1_000_000
STEP_BYTES = 100

# -- retraction --------------------------------------------------------------------------------------------------------


def differing(results=1, order=1, state=1, seal=b"seal", index=5):
    return Divergence("n", index, struct.pack("<III", results, order, state), seal)


@cases(
    ("other", "overruled"),
    [
        pytest.param(differing(), True, id="equal"),
        pytest.param(differing(results=2), False, id="other results"),
        pytest.param(differing(state=2), False, id="another state"),
        pytest.param(differing(order=2), True, id="another order of items"),
        pytest.param(differing(state=0), True, id="an unknown state"),
        pytest.param(differing(results=2, seal=b"later"), True, id="at another seal"),
        pytest.param(Divergence("n", 5, b"", b"seal"), True, id="no digest"),
    ],
)
def test_majority_overrules_a_damaged_members_outcome_unless_two_of_them_contradict_each_other(other, overruled):
    assert is_overruled([differing(), other], voters=3, retracted=5) is overruled
    assert is_overruled([other, differing()], voters=3, retracted=5) is overruled


def test_half_of_the_voters_cannot_overrule_a_damaged_members_outcome():
    assert not is_overruled([differing()] * 2, voters=4, retracted=5)


def test_divergence_is_not_attributed_to_file_damage_if_its_entry_index_is_unknown():
    assert not is_explained(differing(index=0), retracted=5)


# -- reports -----------------------------------------------------------------------------------------------------------


def test_repeated_damage_to_the_same_part_counts_as_one_finding_until_repaired():
    damage = Damage("group", lambda: 0)
    damage.repaired()
    damage.found("a bad page")
    damage.found("another bad page")
    assert list(damage.problems()) == ["repairs damage: another bad page"]
    damage.repaired()
    damage.repaired()
    assert (damage.findings, damage.repairs, list(damage.problems())) == (1, 1, [])


def test_entries_in_doubt_status_shows_one_merged_range_until_a_day_after_it_last_grew():
    now = 0
    damage = Damage("group", lambda: now)
    damage.doubt(5, 5)
    assert [problem[:11] for problem in damage.problems()] == ["entry 5 may"]
    damage.doubt(3, 4)
    damage.doubt(6, 7)
    now = DAY_US - 1
    damage.doubt(4, 6)
    assert [problem[:14] for problem in damage.problems()] == ["entries 3 to 7"]
    assert damage.plain()["entries_in_doubt"] == [3, 7]
    now = DAY_US
    assert damage.plain()["entries_in_doubt"] is None


# -- the check of a state machine's files ------------------------------------------------------------------------------


class Checked:
    """A `FileCheck` of two steps, with stand-ins for the rest of its replica.

    Attributes:
        error: what the second step raises.
        passes: how many passes over the files have begun.
        steps: the steps that wait for the checking thread, each with the callback for its outcome.
        stops: the errors with which the replica was stopped.
        verdicts: for each finished scrub, whether it reached a verdict.
    """

    def __init__(self, core):
        self.now = 1
        self.error = None
        self.passes = 0
        self.steps = []
        self.stops = []
        self.verdicts = []
        self.damage = Damage("group", lambda: self.now)
        self.status = core.ReplicaStatus()
        self.status.change(Status.JOINING, False)
        self.environment = SimpleNamespace(clock=lambda: self.now, file_checker=lambda *step: self.steps.append(step))
        self.applier = SimpleNamespace(loaded=0, machine=self, abilities=SimpleNamespace(verifies_files=True))
        self.installer = SimpleNamespace(loading=None)
        self.touch = Mock()
        context = SimpleNamespace(
            group="group",
            damage=self.damage,
            replica_status=self.status,
            environment=self.environment,
            touch=self.touch,
        )
        self.job = SimpleNamespace(run=lambda capture, done: done(capture()), stop=self.stops.append)
        self.check = FileCheck(context, self.applier, self.job, self.installer)

    def verify_state_files(self):
        self.passes += 1
        return self._read_files()

    def _read_files(self):
        yield STEP_BYTES
        if self.error is not None:
            raise self.error

    def scrub(self):
        """Ask for a scrub at the rate of one step per second."""
        self.check.scrub(STEP_BYTES, self.verdicts.append)

    def turn(self):
        self.check.turn(self.now)
        if self.check.needs_job:
            self.check.begin()

    def run(self, turns=10):
        for _ in range(turns):
            self.turn()
            while self.steps:
                run_here(*self.steps.pop())

    def reach_the_last_step(self):
        """Run a scrub until its second step waits for the checking thread."""
        self.scrub()
        self.run()
        self.now += 1_000_000
        self.turn()
        assert self.steps


@pytest.fixture
def replica(core):
    return Checked(core)


def test_state_files_are_not_checked_unless_a_scrub_is_requested_or_damage_is_suspected(replica):
    replica.run()
    assert (replica.passes, replica.check.deadline()) == (0, NEVER)


def test_scrub_is_throttled_to_its_byte_rate(replica):
    replica.scrub()
    assert replica.check.deadline() == 0
    replica.run()
    assert (replica.verdicts, replica.check.deadline()) == ([], replica.now + 1_000_000)
    replica.now += 1_000_000
    replica.run()
    assert (replica.verdicts, replica.passes, replica.stops) == ([True], 1, [])


def test_file_check_runs_only_one_job_or_step_at_a_time(replica):
    replica.scrub()
    replica.check.turn(replica.now)
    assert replica.check.deadline() == NEVER
    for _ in range(3):
        replica.turn()
    assert (len(replica.steps), replica.check.deadline()) == (1, NEVER)


def test_suspected_damage_restarts_a_running_scrub_at_full_speed(replica):
    replica.scrub()
    replica.run()
    replica.damage.is_suspected = True
    assert replica.check.deadline() == 0
    replica.run()
    assert (replica.passes, replica.verdicts, replica.damage.is_suspected) == (2, [True], False)


def test_damage_suspected_during_a_scrub_is_still_suspected_after_the_scrub_ends(replica):
    replica.reach_the_last_step()
    replica.damage.is_suspected = True
    run_here(*replica.steps.pop())
    assert replica.damage.is_suspected


def test_damage_found_by_a_file_check_stops_the_replica(replica):
    replica.error = StateDamaged("a bad page")
    replica.damage.is_suspected = True
    replica.run()
    assert (replica.stops, replica.damage.is_suspected) == ([replica.error], False)


def test_bug_in_verify_state_files_gives_no_verdict_and_does_not_stop_the_replica(replica):
    replica.error = KeyError("a bug")
    replica.reach_the_last_step()
    replica.run()
    assert (replica.verdicts, replica.stops) == ([False], [])


@cases("replacement", ["under way", "loaded"])
def test_file_check_ignores_damage_in_files_that_a_snapshot_load_replaces(replica, replacement):
    replica.error = StateDamaged("the file is gone")
    replica.reach_the_last_step()
    if replacement == "loaded":
        replica.applier.loaded = 7
    else:
        replica.installer.loading = object()
    run_here(*replica.steps.pop())
    assert (replica.verdicts, replica.stops) == ([], [])


def test_file_check_restarts_after_a_snapshot_is_loaded(replica):
    replica.scrub()
    replica.run()
    replica.applier.loaded = 7
    replica.run()
    assert replica.passes == 2


def test_file_check_step_that_ends_after_the_replica_closed_reports_nothing(replica):
    replica.error = StateDamaged("the file is closed")
    replica.reach_the_last_step()
    replica.status.change(Status.CLOSED, True)
    run_here(*replica.steps.pop())
    assert (replica.verdicts, replica.stops) == ([], [])


@cases(
    ("status", "is_rebuilding", "has_verdict"),
    [
        (Status.WITNESS, False, True),
        (Status.UNLOADED, False, False),
        (Status.FAILED, False, False),
        (Status.DAMAGED, True, True),
    ],
)
def test_a_replica_without_a_usable_state_does_not_run_the_check(replica, status, is_rebuilding, has_verdict):
    replica.status.change(status, True)
    if is_rebuilding:
        replica.damage.found("a bad page", STATE)
    replica.scrub()
    replica.run()
    assert (replica.passes, replica.verdicts) == (0, [has_verdict])


def test_suspected_damage_is_cleared_if_the_machine_has_no_verify_state_files(replica):
    replica.applier.abilities.verifies_files = False
    replica.damage.is_suspected = True
    replica.run()
    assert (replica.passes, replica.damage.is_suspected) == (0, False)


def test_event_loop_checks_the_files_if_no_thread_is_available(replica):
    def no_thread(step, done):
        raise Unavailable("no thread")

    replica.environment.file_checker = no_thread
    replica.error = StateDamaged("a bad page")
    replica.damage.is_suspected = True
    replica.run()
    assert replica.stops == [replica.error]


def test_idle_replica_is_woken_for_a_scrub_and_after_each_step(replica):
    replica.scrub()
    assert replica.touch.call_count == 1
    replica.turn()
    assert replica.touch.call_count == 2


def test_no_file_check_step_runs_until_the_verify_state_files_call_returns(replica):
    replica.job.run = Mock()
    replica.scrub()
    replica.turn()
    replica.turn()
    assert replica.check.is_running and not replica.steps


def test_second_scrub_rereads_the_files_and_counts_as_complete_when_it_finds_damage(replica):
    for replica.error in (None, StateDamaged("a bad page")):
        replica.reach_the_last_step()
        run_here(*replica.steps.pop())
    assert (replica.passes, replica.verdicts) == (2, [True, True])


def test_cancelled_file_check_restarts_from_the_beginning(replica):
    replica.scrub()
    replica.run()
    replica.check.cancel()
    replica.run()
    assert replica.passes == 2


def test_file_check_restarts_instead_of_reporting_damage_if_it_fails_while_a_snapshot_is_loading(replica):
    replica.error = StateDamaged("the file is gone")
    replica.reach_the_last_step()
    replica.installer.loading = object()
    run_here(*replica.steps.pop())
    replica.installer.loading = None
    replica.run()
    assert (replica.passes, replica.verdicts) == (2, [])


def test_file_check_does_not_start_if_the_replica_fails_first(replica):
    replica.scrub()
    replica.check.turn(replica.now)
    replica.status.change(Status.FAILED, True)
    replica.run()
    assert (replica.passes, replica.verdicts) == (0, [False])
