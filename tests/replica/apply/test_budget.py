"""Tests for a loop iteration's time budget, and for which time `Pace` charges to a state machine call."""

import gc
import sys
from types import SimpleNamespace

import pytest

from raftplug import Settings
from raftplug.replica.apply import pace
from raftplug.runtime import overhead
from support.world import LINEARIZABLE, Future, World

MS = 1_000


class Thread:
    """A `Pace` on virtual time, with the counters of its thread."""

    def __init__(self, core):
        self.now = 1
        self.cpu = self.waits = self.held_up = self.overhead = 0
        self.pace = core.Pace(lambda: self.now, 50 * MS, lambda _: (self.cpu, self.waits, self.held_up, self.overhead))

    def spend(self, what, ms):
        self.now += ms * MS
        self.cpu += ms * MS * (what in ("compute", "collect"))
        self.waits += what in ("sleep", "sync", "lock")
        self.held_up += ms * MS * (what in ("lock", "run queue"))
        self.overhead += ms * MS * (what in ("collect", "sync"))

    def job(self, *calls):
        """Run a job whose calls each spend time as their dict says.  Return the warning, if there is one."""
        self.pace.begin()
        for call in calls:
            for what, ms in call.items():
                self.spend(what, ms)
            self.pace.did()
        self.pace.end()
        return self.pace.describe() if self.pace.judge() else None


OTHER_TIME = ["collect", "sync", "lock", "run queue"]


@pytest.mark.parametrize("other", OTHER_TIME)
def test_fast_call_is_not_blamed_for_gc_disk_sync_gil_or_scheduler_time(core, other):
    thread = Thread(core)
    for _ in range(20):
        assert thread.job({"compute": 4}, {"compute": 3, other: 56, "sleep": 0}) is None


@pytest.mark.parametrize("other", OTHER_TIME)
@pytest.mark.parametrize("how", ["compute", "sleep"])
def test_slow_call_is_reported_even_alongside_gc_disk_sync_gil_or_scheduler_time(core, how, other):
    warning = Thread(core).job({how: 70, other: 10})
    assert warning in ("a state machine call took 70 ms", "a state machine call took 60 ms")  # A lower bound.


@pytest.mark.parametrize("how", ["compute", "sleep"])
def test_many_fast_calls_are_not_reported_as_a_slow_call(core, how):
    thread = Thread(core)
    for _ in range(20):
        assert thread.job(*[{how: 2}] * 30) is None


def test_full_garbage_collection_counts_as_overhead_without_a_gc_callback(monkeypatch):
    counted = SimpleNamespace(cpu_ms=0, collections=0)
    clocks = SimpleNamespace(monotonic=lambda: 0, thread_time_ns=lambda: counted.cpu_ms * 10**6, process_time_ns=int)
    clocks.monotonic_ns = int  # macOS reads it in place of the thread's waits.
    monkeypatch.setattr(pace, "time", clocks)
    monkeypatch.setattr(gc, "get_stats", lambda: [{"collections": 7}, {"collections": counted.collections}])
    monkeypatch.setattr(gc, "callbacks", [])
    monkeypatch.setattr(overhead.total, "ns", 0)
    used = pace.used_by_thread()
    counted.cpu_ms = 10
    assert used(True)[3] == 0
    vars(counted).update(cpu_ms=66, collections=1)
    assert used(True)[3] == 56 * MS and gc.callbacks == []


@pytest.mark.parametrize(
    ("waits", "others_ms", "queue_ms", "held_up_ms"),
    [(12, 56, 0, 56), (1, 200, 0, 5), (12, 0, 0, 0), (1, 0, 56, 56)],
    ids=["the lock", "a sleep beside a busy thread", "short sleeps", "no processor"],
)
def test_thread_counters_distinguish_gil_and_cpu_waits_from_sleeps(monkeypatch, waits, others_ms, queue_ms, held_up_ms):
    counted = SimpleNamespace(waits=0, others_ms=0, queue_ms=0)
    clocks = SimpleNamespace(
        monotonic=lambda: 0, thread_time_ns=lambda: 0, process_time_ns=lambda: counted.others_ms * 10**6
    )
    monkeypatch.setattr(pace, "time", clocks)
    monkeypatch.setattr(pace, "_voluntary_waits", lambda: counted.waits)
    monkeypatch.setattr(pace, "_time_in_run_queue_us", lambda: counted.queue_ms * MS)
    monkeypatch.setattr(sys, "getswitchinterval", lambda: 0.005)
    counters = pace._ThreadCounters(lambda: 0)
    vars(counted).update(waits=waits, others_ms=others_ms, queue_ms=queue_ms)
    _, _, held_up_us, _ = counters.read(True)
    assert held_up_us == held_up_ms * MS


def test_one_slow_call_among_many_fast_ones_is_reported(core):
    world = World(core)
    leader = world.elect()
    machine = world.machines[leader]
    measured = world.driver(leader).job.pace
    apply = machine.apply_transition

    def timed(transition):
        world.now += transition["add"] * MS
        return apply(transition)

    machine.apply_transition = timed
    for slow_ms in (0, 60):
        asked = [world.propose(leader, {"add": slow_ms * (number == 100)}) for number in range(300)]
        world.result(asked[-1])
    assert measured.judge()
    assert measured.describe() == "64 state machine calls took 60 ms together"


def test_loop_iteration_applies_entries_for_about_5_ms(core):
    world = World(core)
    leader = world.elect()
    machine = world.machines[leader]
    apply = machine.apply_transition

    def timed(transition):
        world.now += MS // 2
        return apply(transition)

    machine.apply_transition = timed
    asked = [world.propose(leader, {"add": 1}) for _ in range(100)]
    assert 5 * MS <= longest_turn(world, asked) < 10 * MS  # The last run begins within the budget.


@pytest.mark.slow_cases
def test_large_apply_budget_allows_long_runs_without_a_slow_machine_warning(core):
    world = World(core, settings=Settings(apply_budget_us=200 * MS, election_timeout_ms=5_000))
    leader = world.elect()
    machine = world.machines[leader]
    apply = machine.apply_transition

    def timed(transition):
        world.now += MS
        return apply(transition)

    machine.apply_transition = timed
    asked = [world.propose(leader, {"add": 1}) for _ in range(300)]
    world.result(asked[-1])
    assert world.driver(leader).applier.run_length.entries == 64
    assert not world.driver(leader).job.pace.judge()


@pytest.mark.slow_cases
@pytest.mark.parametrize("budget_ms", [None, 5, 20])
def test_loop_iteration_answers_reads_for_1_ms_or_the_configured_apply_budget(core, budget_ms):
    environ = {"RAFTPLUG_APPLY_BUDGET_US": f"{budget_ms}ms"} if budget_ms else {}
    world = World(core, settings=Settings.load(environ=environ))
    leader = world.elect()
    driver = world.driver(leader)

    def timed(machine):
        world.now += MS // 2

    asked = [Future() for _ in range(100)]
    for future in asked:
        world.nodes[leader].call(driver, driver.read, timed, future, world.now + 5_000 * MS, LINEARIZABLE)
    assert longest_turn(world, asked) == (budget_ms or 1) * MS


def longest_turn(world, futures):
    """Turn the nodes until the futures are done, and return the time of the longest turn."""
    longest = 0
    for _ in range(200):
        for node in world.nodes.values():
            began = world.now
            node.turn()
            longest = max(longest, world.now - began)
    assert all(future.done() for future in futures)
    return longest
