"""The thread of a node's loop, and the hand-over of the loop to another thread while a job blocks.

A node commits, and runs state machines, in the thread that has the loop, as the last things of a turn, since a
hand-over to another thread costs more than most of these jobs take.  A job that blocks must not hold up heartbeats, so
a second thread watches, and takes the loop over.

The contract of the two threads:

1.  Before a job, the turn leaves everything that it has not finished in the state of the loop: `Turn.ready` has
    the drivers that are not applied, `GroupCommit` the writes whose commit has not begun, `Outbox` the unsent items.
    Then `LoopThread.execute` puts an `UnfinishedTurn` into `LoopThread._unfinished`.
2.  During the job its thread touches only what the job was given: the storage's commit, or one state machine.  The
    other thread may have the loop.  It does not wait for the job, and gives that state machine no other job.
3.  `UnfinishedTurn.take` decides, once: the first thread that calls it has the loop from then on.
4.  If the thread of the job is the first, it calls the job's `done`, and the turn goes on.
5.  If the watching thread is the first, it runs the next turns.  The thread of the job has the loop call `done` in one
    of them (`hand_back`, any thread), and raises `Superseded`.  No code between `execute` and `LoopThread._run_loop`
    may handle that, nor touch the loop in a `finally` or at the end of a `with`.
"""

from __future__ import annotations

import enum
import logging
import threading
from collections.abc import Callable

from raftplug._util import forks, threads
from raftplug._util.threads import REAL, Clock, Done, Job, Worker, here, outcome_of
from raftplug.errors import Unavailable

_logger = logging.getLogger("raftplug")


class _Role(enum.Enum):
    """What a thread of `LoopThread` does."""

    RUNNING = "it has the loop"
    WATCHING = "it waits for a job to block the loop, and then takes the loop over"


class Superseded(BaseException):
    """Raised to unwind a thread that lost the loop to another one."""


class UnfinishedTurn:
    """A turn that waits for a job of its own thread.

    Args:
        since: when the jobs of the turn began, seconds of the monotonic clock.

    Attributes:
        job_ended: set once the job has ended, if another thread took the turn.
    """

    __slots__ = ("_untaken", "job_ended", "since")
    job_ended: threading.Event

    def __init__(self, since: float) -> None:
        self.since = since
        self._untaken = [None]  # A token.  `list.pop` is atomic, so only one thread gets it, without a lock.

    def is_open(self) -> bool:
        """Return whether no thread has taken the turn yet."""
        return bool(self._untaken)

    def take(self) -> bool:
        """Take the turn, and with it the loop.  Returns whether the caller is the first.  Any thread."""
        try:
            self._untaken.pop()
        except IndexError:
            return False
        return True


class LoopThread:
    """Runs an event loop, and continues it in another thread while a job blocks the first one.

    The thread that lost the loop ends with its job, or becomes the watching one if there is none.  While no watching
    thread can be started, the loop goes on without, and tries again each second.

    Args:
        name: of the threads.
        run: runs the loop until it shall end; called again by each thread that takes the loop over.
        end: called once, by the thread that has the loop last, with the error that `run` raised or None.
        hand_back: has the loop call a function with an argument in its next turn; from any thread.
        patience_s: how long the jobs of a turn may block the loop, seconds.
        callbacks: runs the callbacks of the futures that the loop ends; None runs them in the loop's thread.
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
        """How much later than planned the watching thread woke, in all, µs: a measure of how busy the host is."""
        self._turn_began = 0.0
        self._unfinished = UnfinishedTurn(0.0)
        self._unfinished.take()  # There is none yet.
        self._taken: list[UnfinishedTurn] = []  # The turns that were taken from threads whose jobs may still run.
        self._unwatched: list[None] = []  # Holds a token while no thread watches; whoever pops it fills that post.
        self._retry_at = 0.0  # When to try again to start a watching thread; 0 unless the last attempt failed.
        self._generation = forks.generation  # It differs in a forked child, which must leave the loop alone.
        self._may_run = self._clock.event()
        self._ended = self._clock.event()
        self._thread: threading.Thread | None = None

    def prepare(self) -> None:
        """Start the threads; they wait for `start`, or `cancel`.

        Raises:
            Unavailable: this process can have no more threads; none is left.
        """
        try:
            self._clock.start(f"{self._name}-watch", self._serve, _Role.WATCHING)
            self._thread = self._clock.start(self._name, self._serve, _Role.RUNNING)
        except Unavailable:
            self.cancel()
            raise

    def cancel(self) -> None:
        """End the threads before `start`: nothing is run."""
        self._ended.set()
        self._may_run.set()

    def start(self) -> None:
        """Let the loop run.  Without an earlier `prepare` this starts the threads, and may raise Unavailable."""
        if self._thread is None:
            self.prepare()
        self._may_run.set()

    def is_current(self) -> bool:
        """Return whether the caller's thread has the loop."""
        return threading.current_thread() is self._thread

    def join(self, timeout_s: float | None = None) -> bool:
        """Wait until the loop has ended, at most `timeout_s` seconds.  Returns whether it has."""
        return self._ended.wait(timeout_s)

    def join_jobs(self, timeout_s: float) -> bool:
        """Wait, at most `timeout_s` seconds, for the jobs that lost the loop.  Returns whether they have ended."""
        until = self._monotonic() + timeout_s
        return all(turn.job_ended.wait(max(0.0, until - self._monotonic())) for turn in self._taken)

    def begin_turn(self) -> None:
        """Record that a turn begins; the time that its jobs take counts from here.  Call it in the loop's thread."""
        self._turn_began = self._monotonic()
        if self._unwatched and self._turn_began >= self._retry_at:
            self._start_watching()

    def execute(self, job: Job, done: Done) -> None:
        """Run `job` in this thread, which has the loop, then call `done` with its error or None.

        Raises:
            Superseded: another thread has the loop, which calls `done`; the turn ends here.
        """
        threads.release_waiting()  # The job may block, so first wake the callers whose futures are complete.
        turn = self._unfinished = UnfinishedTurn(self._turn_began or self._monotonic())
        error = outcome_of(job)
        if self._generation != forks.generation:
            raise Superseded  # In a child that the job forked: the loop is the parent's.
        if not turn.take():
            self._hand_back(done, error)
            turn.job_ended.set()
            raise Superseded
        done(error)

    def _serve(self, role: _Role) -> None:
        """Run one thread, which begins in `role` and may then alternate between running and watching the loop."""
        here.is_own = True
        here.may_wait = False  # A state machine that waited for the node here would wait for itself.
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
        """Return True if no thread watches; the caller must then provide one.  Of several callers, one gets True."""
        try:
            self._unwatched.pop()
        except IndexError:
            return False
        return True

    def _watch(self) -> bool:
        """Wait until a job blocks the loop, and take the loop.  Return False if the loop has ended instead.

        This thread goes on with the loop itself, and a new one watches.  The other way round, the loop would stay
        blocked whenever the process can start no more threads.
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
            turn.job_ended = self._clock.event()  # Before `take`: the thread of the job sets it as soon as it has lost.
            if turn.take():
                self._taken = [earlier for earlier in self._taken if not earlier.job_ended.is_set()] + [turn]
                self._thread = threading.current_thread()
                self._unwatched.append(None)
                self._start_watching()
                return True
        return False

    def _start_watching(self) -> None:
        """Start a thread that watches, unless one does."""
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
        """Run the loop.  Return True if another thread has taken it over, and False if it has ended."""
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
