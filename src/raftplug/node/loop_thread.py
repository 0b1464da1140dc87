"""Runs a node's event loop in a thread, and moves it to another thread if a job (disk or state machine work) blocks.

A node runs disk commits and state machine jobs in the event loop thread, at the end of each iteration, since passing a
job to another thread costs more than most jobs take.  But a job that blocks must not delay heartbeats, so a second
thread watches the first and takes over the loop if necessary.

The two threads follow this contract:

1.  Before a job, the iteration stores all its unfinished work in the loop's state: `Turn.ready` has the drivers that
    have yet to apply entries, `GroupCommit` the writes whose commit has not started, and `Outbox` the unsent items.
    Then `LoopThread.execute` puts an `UnfinishedTurn` into `LoopThread._unfinished`.
2.  During the job, its thread touches only what the job was given: the storage commit, or one state machine.  The other
    thread may be running the loop.  It does not wait for the job, and gives that state machine no other job.
3.  The first thread to call `UnfinishedTurn.take` owns the loop from then on.
4.  If the job's thread is first, it calls the job's `done` callback, and the iteration continues.
5.  If the watching thread is first, it runs the following iterations.  The job's thread schedules `done` in one of them
    with the thread-safe `hand_back`, and raises `Superseded`.  No code between `execute` and `LoopThread._run_loop` may
    catch that exception, or touch the loop in a `finally` clause or on leaving a `with` block.
"""

from __future__ import annotations

import enum
import logging
import threading
from collections.abc import Callable

from raftplug.errors import Unavailable
from raftplug.runtime import forks, threads
from raftplug.runtime.threads import REAL, Clock, Done, Job, Worker, here, outcome_of

_logger = logging.getLogger("raftplug")


class _Role(enum.Enum):
    """What a thread of `LoopThread` does."""

    RUNNING = "it has the loop"
    WATCHING = "it waits for a job to block the loop, and then takes the loop over"


class Superseded(BaseException):
    """Raised to unwind a thread's stack after another thread has taken over the event loop."""


class UnfinishedTurn:
    """An event loop iteration that is running a job inline.  The first thread to call `take` continues the loop.

    Args:
        since: when the iteration's jobs began, in monotonic clock seconds.

    Attributes:
        job_ended: set when the job has finished, but only if another thread took over the loop.
    """

    __slots__ = ("_untaken", "job_ended", "since")
    job_ended: threading.Event

    def __init__(self, since: float) -> None:
        self.since = since
        # Holds one token, which `take` pops.  `list.pop` is atomic, so only one thread gets it, without a lock.
        self._untaken = [None]

    def is_open(self) -> bool:
        """Return whether no thread has claimed the event loop with `take` yet."""
        return bool(self._untaken)

    def take(self) -> bool:
        """Try to claim the event loop.  Return True only to the first caller.  Thread-safe."""
        try:
            self._untaken.pop()
        except IndexError:
            return False
        return True


class LoopThread:
    """Runs an event loop in one thread, while a *watching thread* stands by to take over if a job blocks the first.

    When its job finishes, the thread that lost the loop exits, or becomes the watching thread if there is none.  If no
    watching thread can be started, the loop runs without one, and retries every second.

    Args:
        name: the base name of the threads.
        run: runs the loop until it should stop.  Each thread that takes over the loop calls it again.
        end: called once, by the last thread to run the loop, with the error that `run` raised or None.
        hand_back: schedules a function call with one argument for the loop's next iteration.  Must be thread-safe.
        patience_s: how long one iteration's jobs may block the loop, in seconds.
        callbacks: runs the callbacks of the futures that the loop completes; if None, they run in the loop's thread.
        clock: the source of time and threads.
    """

    def __init__(
        self,
        name: str,
        *,
        run: Callable[[], None],
        end: Callable[[BaseException | None], None],
        hand_back: Callable[[Done, BaseException | None], None],
        patience_s: float,
        callbacks: Worker | None = None,
        clock: Clock = REAL,
    ) -> None:
        self._clock = clock
        self._monotonic = clock.monotonic
        self._name = name
        self._run = run
        self._end = end
        self._hand_back = hand_back
        self._patience_s = patience_s
        self._callbacks = callbacks
        self.held_up_us = 0
        """The total time by which the watching thread has overslept, µs.  This indicates how busy the host is."""
        self._turn_began = 0.0
        self._unfinished = UnfinishedTurn(0.0)
        self._unfinished.take()  # Close the placeholder, since no job is running yet.
        self._taken: list[UnfinishedTurn] = []  # Iterations that were taken over, and whose jobs may still be running.
        # Holds a token while there is no watching thread.  Whoever pops the token must start or become that thread.
        self._unwatched: list[None] = []
        self._retry_at = 0.0  # When to try again to start a watching thread; 0 unless the last attempt failed.
        self._generation = forks.generation  # Changes in a forked child, which must not touch the loop.
        self._may_run = self._clock.event()
        self._ended = self._clock.event()
        self._thread: threading.Thread | None = None

    def prepare(self) -> None:
        """Start the threads, which then wait for `start` or `cancel`.

        Raises:
            Unavailable: this process cannot start more threads.  No thread is left running.
        """
        try:
            self._clock.start(f"{self._name}-watch", self._serve, _Role.WATCHING)
            self._thread = self._clock.start(self._name, self._serve, _Role.RUNNING)
        except Unavailable:
            self.cancel()
            raise

    def cancel(self) -> None:
        """Make the prepared threads exit without running the loop.  Call it instead of `start`."""
        self._ended.set()
        self._may_run.set()

    def start(self) -> None:
        """Let the loop run.  Without an earlier `prepare` this starts the threads, and may raise Unavailable."""
        if self._thread is None:
            self.prepare()
        self._may_run.set()

    def is_current(self) -> bool:
        """Return whether the calling thread is the one that runs the loop."""
        return threading.current_thread() is self._thread

    def join(self, timeout_s: float | None = None) -> bool:
        """Wait until the loop has ended, at most `timeout_s` seconds.  Returns whether it has."""
        return self._ended.wait(timeout_s)

    def join_jobs(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` seconds for the jobs that blocked the loop and are still running in their threads.

        Returns: whether all of them have finished.
        """
        until = self._monotonic() + timeout_s
        return all(turn.job_ended.wait(max(0.0, until - self._monotonic())) for turn in self._taken)

    def begin_turn(self) -> None:
        """Record when an iteration starts, so that the watching thread can tell how long it has blocked the loop.

        If there is no watching thread, also try again to start one.  Event loop thread only.
        """
        self._turn_began = self._monotonic()
        if self._unwatched and self._turn_began >= self._retry_at:
            self._start_watching()

    def execute(self, job: Job, done: Done) -> None:
        """Run `job` in the event loop thread, then call `done` with its error or None.

        Raises:
            Superseded: another thread took over the loop during the job, and will call `done`.  This iteration ends.
        """
        threads.release_waiting()  # The job may block, so first wake the callers whose futures are complete.
        turn = self._unfinished = UnfinishedTurn(self._turn_began or self._monotonic())
        error = outcome_of(job)
        if self._generation != forks.generation:
            raise Superseded  # The job forked and this is the child, but the loop belongs to the parent.
        if not turn.take():
            self._hand_back(done, error)
            turn.job_ended.set()
            raise Superseded
        done(error)

    def _serve(self, role: _Role) -> None:
        """Run one thread, which begins in `role` and may then alternate between running and watching the loop."""
        here.is_own = True
        here.may_wait = False  # A state machine that waited for the node in this thread would deadlock.
        here.callbacks = self._callbacks
        here.waiting = []
        self._may_run.wait()
        while True:
            if role is _Role.WATCHING and not self._watch():
                return
            was_superseded = self._run_loop()
            if not was_superseded or self._generation != forks.generation:
                return
            if not self._take_watch_token():
                return  # Another thread watches.
            role = _Role.WATCHING

    def _take_watch_token(self) -> bool:
        """Return True if there is no watching thread, in which case the caller must provide one.

        Only one of several concurrent callers gets True.
        """
        try:
            self._unwatched.pop()
        except IndexError:
            return False
        return True

    def _watch(self) -> bool:
        """Wait until a job blocks the loop, then take it over.  Return False if the loop ends first, otherwise True.

        This thread continues the loop itself, and starts a new watching thread.  If it started a new thread for the
        loop instead, the loop would stay blocked whenever the process cannot start more threads.
        """
        while not self._ended.is_set():
            until = self._monotonic() + self._patience_s
            if self._ended.wait(self._patience_s):
                return False
            self.held_up_us += max(0, int((self._monotonic() - until) * 1e6))
            if self._callbacks is not None:
                self._callbacks.tend()
            turn = self._unfinished
            if not turn.is_open() or self._monotonic() - turn.since <= self._patience_s:
                continue
            # Create the event before claiming the loop with `take`.  As soon as the claim succeeds, the blocked
            # thread may finish its job and set the event.
            turn.job_ended = self._clock.event()
            if turn.take():
                self._taken = [earlier for earlier in self._taken if not earlier.job_ended.is_set()] + [turn]
                self._thread = threading.current_thread()
                self._unwatched.append(None)
                self._start_watching()
                return True
        return False

    def _start_watching(self) -> None:
        if not self._take_watch_token():
            return
        try:
            self._clock.start(f"{self._name}-watch", self._serve, _Role.WATCHING)
        except Unavailable as error:
            self._unwatched.append(None)
            if not self._retry_at and not threads.is_exiting():
                _logger.error("%s: %s; until then a slow job delays heartbeats", self._name, error)
            self._retry_at = self._monotonic() + threads.RETRY_S
        else:
            self._retry_at = 0.0

    def _run_loop(self) -> bool:
        """Run the loop in this thread.  Return True if another thread has taken it over, and False if it has ended.

        If the loop ends in this thread, the `end` callback gets the error that ended it, or None.
        """
        if self._ended.is_set():
            return False
        error: BaseException | None = None
        try:
            self._run()
        except Superseded:
            threads.release_waiting()
            return True
        except BaseException as raised:
            error = raised
        if self._generation != forks.generation:
            return False
        threads.release_waiting(from_now_on=True)
        try:
            self._end(error)
        finally:
            self._ended.set()
        return False
