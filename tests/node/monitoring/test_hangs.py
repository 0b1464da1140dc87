"""A state machine call that hangs, or stops its replica, is reported with its line and a remedy that fits the call.

`Hung` is a `World` whose jobs run in real threads, so that a call can block while virtual time passes.
"""

import contextlib
import gc
import inspect
import re
import sys
import threading

import pytest

from raftplug import Settings, Wait, codec
from raftplug.base.constants import STALE
from raftplug.client.status.merge import merge_status
from raftplug.core import Future
from raftplug.node.monitoring import stacks
from raftplug.problems import CODES, Problem
from raftplug.runtime.threads import outcome_of
from raftplug.wire.obstacle import remedied
from support.world import GROUP, IDS, Counter, World

TIMEOUT_MS = Settings().election_timeout_ms
here = threading.local()


def block():
    here.has_settled.set()
    here.gate.wait()


def act(action):
    if action == "hang":
        block()
    elif action == "fail":
        raise MemoryError


class Machine(Counter):
    """Does what a write or read names.  The write {"timer": action} does it in the next tick instead."""

    timer = None
    saving = None

    def apply_at(self, transition, at):
        self.timer = transition.get("timer")
        act(transition.get("write"))

    def due(self):
        return 0 if self.timer else None

    def tick(self, at):
        act(self.timer)
        self.timer = None

    def query(self, request):
        act(request)
        return Wait("never") if request == "watch" else request

    def create_snapshot(self, index, term):
        act(self.saving)
        return super().create_snapshot(index, term)


class Progressing(Machine):
    steps = 0

    def query_while_busy(self, request, backlog):
        return NotImplemented

    def progress_while_busy(self):
        return self.steps


class Hung(World):
    def __init__(self, *arguments, **options):
        self.gate, self.blocked = threading.Event(), []
        super().__init__(*arguments, **options)
        self.first = self.elect()
        self.wait(1)  # Apply the entries of the election.

    def boot(self, id, **options):
        def execute(job, done):
            has_settled, outcome = threading.Event(), []

            def run():
                here.has_settled, here.gate = has_settled, self.gate
                outcome.append(outcome_of(job))
                has_settled.set()

            thread = threading.Thread(target=run, daemon=True)
            thread.start()
            has_settled.wait()
            if outcome:
                done(*outcome)
            else:
                self.blocked.append((thread, lambda: self.nodes[id].call(self.driver(id), done, *outcome)))

        super().boot(id, apply=execute, **options)

    def release(self):
        self.gate.set()
        while self.blocked:
            thread, hand_back = self.blocked.pop()
            thread.join()
            hand_back()

    def query(self, id, request, timeouts=100):
        driver, future = self.driver(id), Future()
        deadline = self.now + 1000 * TIMEOUT_MS * timeouts
        self.nodes[id].call(driver, driver.read, lambda machine: machine.query(request), future, deadline, STALE)
        return future

    def wait(self, timeouts):
        """Let time pass in steps of 10 ms, which is ten times faster than `run`."""
        for _ in range(timeouts * TIMEOUT_MS // 10):
            self.now += 9_000
            self.run(1)

    def problems(self, id, code="apply_stuck"):
        return [each for each in self.driver(id).status()["problem_details"] if each["code"] == code]

    def status(self):
        return merge_status(GROUP, {id: self.driver(id).status() for id in IDS}, set())


@pytest.fixture
def start(core):
    def start(machine=Machine, **options):
        world = Hung(core, machine=machine, **options)
        stack.callback(world.release)
        return world

    with contextlib.ExitStack() as stack:
        yield start


def place(function, text):
    lines, first = inspect.getsourcelines(function)
    return f"{__file__}:{first + next(number for number, line in enumerate(lines) if text in line)}"


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if "has spent" in record.getMessage()]


def test_read_that_hangs_on_all_replicas_is_the_obstacle_with_a_remedy_for_reads(start):
    world = start()
    for id in IDS:
        world.query(id, "hang", timeouts=2)
    world.wait(7)
    assert world.status()["obstacle"] is None
    world.wait(3)
    for obstacle in (world.status()["obstacle"], world.driver(world.first).status()["obstacle"]):
        assert obstacle["code"] == "apply_stuck" and "stop the program that sends it" in obstacle["remedy"]
    assert "skip" not in str(world.status())
    world.release()
    world.run(1)
    assert not any(map(world.problems, IDS))


@pytest.mark.parametrize(
    ("call", "function"), [("read", Machine.query), ("write", Machine.apply_at), ("timer", Machine.tick)]
)
def test_call_that_hangs_is_logged_once_by_each_replica_with_its_lines(start, caplog, call, function):
    world = start()
    if call == "read":
        for id in IDS:
            world.query(id, "hang")
    else:
        world.propose(world.first, {call: "hang"})
    world.wait(20)
    what = "a read" if call == "read" else f"entry {world.driver('n1').applier.running()[0]}"
    lines = [
        f"{place(block, 'wait')} in block",
        f"{place(act, 'block')} in act",
        f"{place(function, 'act(')} in {function.__name__}",
    ]
    expected = f"group {GROUP}: the state machine has spent 4 s on {what}, and is at {', called from '.join(lines)}"
    assert [text[: len(expected)] for text in warnings_in(caplog)] == [expected] * len(IDS)


@pytest.mark.parametrize("call", ["write", "timer"])
def test_status_suggests_skip_for_a_write_that_hangs_but_not_for_a_timer(start, call):
    world = start()
    world.propose(world.first, {call: "hang"})
    world.wait(11)
    for id in IDS:
        (problem,) = world.problems(id)
        assert ("raftplug skip" in problem["remedy"]) == (call == "write")
    assert world.status()["obstacle"]["remedy"] == problem["remedy"]


@pytest.mark.parametrize("call", ["write", "timer"])
def test_error_that_stops_a_replica_names_its_line_and_suggests_skip_only_for_a_write(start, caplog, call):
    world = start(groups=(GROUP, "other"))
    world.propose(world.first, {call: "fail"})
    world.until(lambda: world.problems(world.first, "group_failed"))
    (problem,) = world.problems(world.first, "group_failed")
    assert f"(at {place(act, 'raise')})" in problem["text"] and problem["text"] in caplog.text
    assert ("skip" in problem["text"], "skip" in problem["remedy"]) == (call == "write", call == "write")
    assert world.driver(world.first).status()["obstacle"]["remedy"] == problem["remedy"]


@pytest.mark.parametrize("other_call", ["write", "stale read", "linearizable read", "read in the same job"])
def test_slow_read_is_a_problem_only_while_it_delays_another_call_and_still_returns(start, other_call):
    world = start()
    world.result(world.propose(world.first, {}))  # Its seal is committed during the read, but delays no caller.
    slow = world.query(world.first, "hang")
    if other_call == "read in the same job":
        world.query(world.first, "quick")
    world.wait(10)
    if other_call != "read in the same job":
        assert not world.problems(world.first)
        if other_call == "write":
            world.propose(world.first, {})
        else:
            world.read(world.first, consistency=other_call.split()[0])
        world.run(50)
    assert world.problems(world.first)
    world.release()
    assert world.result(slow) == "hang" and not world.problems(world.first)


@pytest.mark.parametrize("call", ["read", "write"])
def test_pause_of_the_process_during_a_call_is_not_a_hang(start, caplog, call):
    world = start()
    world.query(world.first, "hang", timeouts=1) if call == "read" else world.propose(world.first, {"write": "hang"})
    world.wait(2)
    assert world.blocked
    world.now += 3_600_000_000
    assert not world.problems(world.first)
    world.wait(2)
    assert not world.problems(world.first) and not warnings_in(caplog)


@pytest.mark.parametrize("call", ["read", "write"])
def test_call_is_not_logged_while_it_reports_progress_and_only_a_write_is_a_problem(start, caplog, call):
    world = start(Progressing)
    id = world.first
    world.query(id, "hang", timeouts=1) if call == "read" else world.propose(id, {"write": "hang"})
    for _ in range(11):
        for machine in world.machines.values():
            machine.steps += 1
        world.wait(1)
    assert bool(world.problems(id)) == (call == "write") and not warnings_in(caplog)
    world.wait(10)
    assert world.problems(id) and warnings_in(caplog)


def test_obstacle_takes_only_the_remedy_of_a_stuck_or_failed_replica():
    problems = [Problem("code_needed", "", "deploy"), Problem("apply_stuck", "", "restart")]
    assert remedied(Problem("apply_stuck", ""), problems).remedy == "restart"
    assert remedied(Problem("code_needed", ""), problems).remedy == CODES["code_needed"].remedy


def test_consecutive_slow_calls_do_not_add_up_to_a_hang(start, caplog):
    world = start()
    for _ in range(2):
        world.query(world.first, "hang", timeouts=1)
        world.wait(6)
        assert world.blocked and not world.problems(world.first)
        world.release()
        world.gate.clear()
    assert not warnings_in(caplog)


def test_slow_snapshot_is_not_a_hang(start, caplog):
    world = start(settings=Settings(snapshot_entries=5))
    for machine in world.machines.values():
        machine.saving = "hang"
    for _ in range(20):
        world.propose(world.first, {})
    world.until(lambda: world.blocked)
    world.wait(11)
    assert not any(map(world.problems, IDS)) and not warnings_in(caplog)


def test_query_that_waits_for_a_change_is_not_a_hang(start, caplog):
    world = start()
    driver, future = world.driver(world.first), Future()
    world.nodes[world.first].call(driver, driver.waits.wait_local, codec.encode("watch"), future, world.now + 10**8)
    world.wait(11)
    assert len(driver.waits) == 1 and not world.problems(world.first) and not warnings_in(caplog)


def test_hang_is_logged_without_reading_a_stack_if_python_has_no_gil(start, caplog, monkeypatch):
    monkeypatch.setattr(sys, "_is_gil_enabled", lambda: False, raising=False)
    world = start()
    world.query(world.first, "hang")
    world.wait(10)
    (warning,) = warnings_in(caplog)
    assert warning.endswith("on a read, and is at an unknown line")


def test_places_in_thread_shows_both_ends_of_a_deep_stack_and_a_recursion_once():
    source = "def f0(n):\n    return f0(n - 1) if n else stacks.places_in_thread(get_ident())\n"
    source += "".join(f"def f{number + 1}(n): return f{number}(n)\n" for number in range(30))
    functions = {"__name__": "deep", "stacks": stacks, "get_ident": threading.get_ident}
    exec(compile(source, "deep.py", "exec"), functions)  # noqa: S102
    places = functions["f30"](50)
    assert places[:3] == ["deep.py:2 in f0", "deep.py:3 in f1", "deep.py:4 in f2"]
    assert len(places) == 11 and places[5] == "…" and gc.isenabled()


def test_places_in_thread_without_application_code_are_its_other_frames_and_gc_stays_disabled():
    timer = threading.Timer(3600, print)
    timer.start()
    gc.disable()
    try:
        assert stacks.places_in_thread(timer.ident)[-1].endswith(" in _bootstrap") and not gc.isenabled()
    finally:
        gc.enable()
        timer.cancel()


def test_places_in_thread_names_a_line_of_a_busy_loop_whose_jump_has_none():
    def spin():
        for _ in iter(lambda: bool(is_over), True):
            if not is_running:
                is_running.append(True)

    is_running, is_over = [], []
    thread = threading.Thread(target=spin)
    thread.start()
    try:
        while not is_running:
            thread.join(0.001)
        places = [thread.join(0.001) or stacks.places_in_thread(thread.ident)[-1] for _ in range(30)]
    finally:
        is_over.append(True)
        thread.join()
    first = spin.__code__.co_firstlineno
    assert {int(re.search(r":(\d+) in spin", each)[1]) - first for each in places} <= {1, 2, 3}
    assert stacks.places_in_thread(thread.ident) == []
