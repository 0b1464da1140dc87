"""The rules for damage, one at a time: when a seal is overruled, what is reported, and how files are checked."""

import struct
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftplug._base.constants import NEVER
from raftplug._base.statuses import Status
from raftplug._util.threads import run_here
from raftplug.errors import StateDamaged, Unavailable
from raftplug.replica.agreement.divergences import Divergence
from raftplug.replica.agreement.retraction import is_explained, is_overruled
from raftplug.replica.damage import STATE, Damage
from raftplug.replica.file_check import FileCheck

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
def test_a_majority_overrules_a_seal_unless_two_of_it_are_known_to_differ(other, overruled):
    assert is_overruled([differing(), other], voters=3, retracted=5) is overruled
    assert is_overruled([other, differing()], voters=3, retracted=5) is overruled


def test_half_of_the_voters_overrule_nothing():
    assert not is_overruled([differing()] * 2, voters=4, retracted=5)


def test_a_divergence_at_no_known_entry_is_not_explained_by_damage():
    assert not is_explained(differing(index=0), retracted=5)


# -- reports -----------------------------------------------------------------------------------------------------------


def test_a_part_counts_once_until_it_is_repaired():
    damage = Damage("group", lambda: 0)
    damage.repaired()
    damage.found("a bad page")
    damage.found("another bad page")
    assert list(damage.problems()) == ["repairs damage: another bad page"]
    damage.repaired()
    damage.repaired()
    assert (damage.findings, damage.repairs, list(damage.problems())) == (1, 1, [])


def test_doubts_merge_and_end_a_day_after_the_last_new_one():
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
        passes: how many have begun.
        steps: those that wait for the checking thread, each with the function that takes its outcome.
        stops: the errors with which the replica was stopped.
        verdicts: whether each finished scrub had one.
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


def test_nothing_is_checked_without_a_reason(replica):
    replica.run()
    assert (replica.passes, replica.check.deadline()) == (0, NEVER)


def test_a_scrub_keeps_its_rate(replica):
    replica.scrub()
    assert replica.check.deadline() == 0
    replica.run()
    assert (replica.verdicts, replica.check.deadline()) == ([], replica.now + 1_000_000)
    replica.now += 1_000_000
    replica.run()
    assert (replica.verdicts, replica.passes, replica.stops) == ([True], 1, [])


def test_one_job_or_step_is_under_way_at_a_time(replica):
    replica.scrub()
    replica.check.turn(replica.now)
    assert replica.check.deadline() == NEVER
    for _ in range(3):
        replica.turn()
    assert (len(replica.steps), replica.check.deadline()) == (1, NEVER)


def test_a_suspicion_restarts_a_scrub_and_is_checked_at_full_speed(replica):
    replica.scrub()
    replica.run()
    replica.damage.is_suspected = True
    assert replica.check.deadline() == 0
    replica.run()
    assert (replica.passes, replica.verdicts, replica.damage.is_suspected) == (2, [True], False)


def test_the_end_of_a_scrub_clears_no_suspicion_that_arose_during_it(replica):
    replica.reach_the_last_step()
    replica.damage.is_suspected = True
    run_here(*replica.steps.pop())
    assert replica.damage.is_suspected


def test_damage_stops_the_replica(replica):
    replica.error = StateDamaged("a bad page")
    replica.damage.is_suspected = True
    replica.run()
    assert (replica.stops, replica.damage.is_suspected) == ([replica.error], False)


def test_a_fault_of_the_check_gives_no_verdict_and_stops_nothing(replica):
    replica.error = KeyError("a bug")
    replica.reach_the_last_step()
    replica.run()
    assert (replica.verdicts, replica.stops) == ([False], [])


@cases("replacement", ["under way", "loaded"])
def test_damage_to_files_that_are_replaced_meanwhile_stops_nothing(replica, replacement):
    replica.error = StateDamaged("the file is gone")
    replica.reach_the_last_step()
    if replacement == "loaded":
        replica.applier.loaded = 7
    else:
        replica.installer.loading = object()
    run_here(*replica.steps.pop())
    assert (replica.verdicts, replica.stops) == ([], [])


def test_a_pass_begins_again_after_a_snapshot_was_loaded(replica):
    replica.scrub()
    replica.run()
    replica.applier.loaded = 7
    replica.run()
    assert replica.passes == 2


def test_a_step_that_outlasts_its_replica_reports_nothing(replica):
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


def test_a_machine_without_a_check_is_not_suspected_for_ever(replica):
    replica.applier.abilities.verifies_files = False
    replica.damage.is_suspected = True
    replica.run()
    assert (replica.passes, replica.damage.is_suspected) == (0, False)


def test_without_a_thread_the_loop_checks_the_files(replica):
    def no_thread(step, done):
        raise Unavailable("no thread")

    replica.environment.file_checker = no_thread
    replica.error = StateDamaged("a bad page")
    replica.damage.is_suspected = True
    replica.run()
    assert replica.stops == [replica.error]


def test_a_resting_replica_gets_a_turn_for_a_scrub_and_after_each_step(replica):
    replica.scrub()
    assert replica.touch.call_count == 1
    replica.turn()
    assert replica.touch.call_count == 2


def test_no_step_runs_before_the_job_that_begins_the_pass_has_ended(replica):
    replica.job.run = Mock()
    replica.scrub()
    replica.turn()
    replica.turn()
    assert replica.check.is_running and not replica.steps


def test_each_scrub_reads_the_files_anew_and_damage_is_a_verdict(replica):
    for replica.error in (None, StateDamaged("a bad page")):
        replica.reach_the_last_step()
        run_here(*replica.steps.pop())
    assert (replica.passes, replica.verdicts) == (2, [True, True])


def test_a_pass_begins_again_after_the_machine_was_emptied(replica):
    replica.scrub()
    replica.run()
    replica.check.cancel()
    replica.run()
    assert replica.passes == 2


def test_a_pass_that_failed_during_a_load_at_the_same_index_begins_again(replica):
    replica.error = StateDamaged("the file is gone")
    replica.reach_the_last_step()
    replica.installer.loading = object()
    run_here(*replica.steps.pop())
    replica.installer.loading = None
    replica.run()
    assert (replica.passes, replica.verdicts) == (2, [])


def test_a_replica_that_fails_before_its_pass_does_not_begin_it(replica):
    replica.scrub()
    replica.check.turn(replica.now)
    replica.status.change(Status.FAILED, True)
    replica.run()
    assert (replica.passes, replica.verdicts) == (0, [False])
