"""Tests for `LoopThread` and `Worker`: a node's loop keeps running during a slow job, in one thread at a time."""

from __future__ import annotations

import threading
from typing import Any

from raftplug.runtime.threads import Worker
from support.threads import PATIENCE_S, Loop, assert_


def test_quick_job_runs_in_the_loop_thread() -> None:
    loop, seen = Loop(patience_s=PATIENCE_S), []
    loop.jobs.append((lambda: seen.append(threading.current_thread()), lambda error: seen.append(error)))
    loop.thread.start()
    loop.more_turns(3)
    assert seen[1:] == [None] and seen[0] is loop.thread._thread
    loop.stopping = True
    assert loop.thread.join(PATIENCE_S)


def test_loop_keeps_running_during_a_slow_job_and_then_receives_its_result() -> None:
    loop, release, began = Loop(), threading.Event(), threading.Event()
    ended: list[Any] = []

    def job() -> None:
        began.set()
        assert release.wait(PATIENCE_S)
        raise ValueError("its result")

    loop.jobs.append((job, lambda error: ended.append((error, loop.thread.is_current()))))
    loop.thread.start()
    assert began.wait(PATIENCE_S)
    loop.more_turns(20)
    assert ended == []
    release.set()
    assert loop.thread.join_jobs(PATIENCE_S)
    loop.more_turns(3)
    ((error, is_current),) = ended
    assert isinstance(error, ValueError) and is_current
    assert loop.together == 1, "never two threads in the loop"
    loop.stopping = True
    assert loop.thread.join(PATIENCE_S)


def test_loop_exit_callback_runs_once_although_slow_jobs_moved_the_loop_to_other_threads() -> None:
    ends: list[Any] = []
    loop, release = Loop(ends.append), threading.Event()
    loop.jobs += [(lambda: assert_(release.wait(PATIENCE_S)), lambda error: None)] * 3
    loop.thread.start()
    loop.more_turns(20)
    loop.stopping = True
    assert loop.thread.join(PATIENCE_S)
    assert not loop.thread.join_jobs(0.0), "its jobs are still at work"
    release.set()
    assert loop.thread.join_jobs(PATIENCE_S)
    assert ends == [None]


def test_error_in_the_loop_is_passed_to_the_end_callback() -> None:
    ends: list[Any] = []
    loop = Loop(ends.append)

    def done(error: BaseException | None) -> None:
        raise RuntimeError("a turn failed")

    loop.jobs.append((lambda: None, done))
    loop.thread.start()
    assert loop.thread.join(PATIENCE_S)
    assert [str(error) for error in ends] == ["a turn failed"]


def test_a_worker_runs_its_jobs_in_order_and_stops_in_bounded_time() -> None:
    worker, seen, release = Worker("test"), [], threading.Event()
    for number in range(10):
        worker.submit(lambda number=number: seen.append(number), lambda error: None)  # type: ignore[misc]
    assert worker.stop(PATIENCE_S) and seen == list(range(10))
    stuck = Worker("stuck")
    stuck.submit(lambda: assert_(release.wait(PATIENCE_S)), lambda error: None)
    assert not stuck.stop(0.01)
    release.set()
    assert stuck.stop(PATIENCE_S)


def test_worker_reports_a_failed_job_and_runs_the_next_one() -> None:
    worker, ends = Worker("test"), []

    def fail() -> None:
        raise OSError("the disk")

    worker.submit(fail, ends.append)
    worker.submit(lambda: None, ends.append)
    assert worker.stop(PATIENCE_S)
    assert [str(error) for error in ends] == ["the disk", "None"]
