"""Starts the threads of nodes and clients, tracks what the current thread may do, and runs jobs off the event loop.

`here` describes the current thread.  Blocking calls are rejected in threads where they could deadlock.  Future
callbacks run in a worker thread, not in the event loop thread.  A `Clock` provides time, threads and waits.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from raftplug.errors import InvalidArgument, Unavailable, Unconfirmed
from raftplug.inspection.foreign import is_interrupt
from raftplug.runtime import forks, uwsgi

_logger = logging.getLogger("raftplug")
RETRY_S = 1.0
"""How long to wait before trying again after a thread could not be started."""
# If a job runs longer than this, a new thread takes over the later jobs, since the job may be waiting for one of them.
_ALONE_S = 0.5
_MAX_KEPT = 100  # The maximum number of threads per worker that may be left blocked in a job.

Opened = TypeVar("Opened")
Job = Callable[[], None]
Done = Callable[[BaseException | None], None]
Executor = Callable[[Job, Done], None]
"""Runs a job, in this thread or another one, and then calls the second argument with the job's error or None."""


class Bell:
    """Like a `threading.Event` with a single waiter, but a signal handler's exception cannot leave `set` half done."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # Locked while the bell is not set.
        self._lock.acquire()

    def set(self) -> None:
        """End the current wait, or the next one if no thread is waiting.  Thread-safe."""
        try:
            if self._lock.locked():
                self._lock.release()
        except RuntimeError as error:  # Another thread was faster.
            if is_interrupt(error):
                raise

    def clear(self) -> None:
        """Undo `set`."""
        self._lock.acquire(False)

    def wait(self, timeout: float) -> bool:
        """Wait until the bell is set, then clear it and return True.  Return False after `timeout` seconds."""
        return self._lock.acquire(True, min(timeout, threading.TIMEOUT_MAX))


class Clock:
    """Provides real time, threads and waits.  `raftplug.testing` substitutes a virtual clock.

    Attributes:
        now_us: returns monotonic time in µs; None means to use the core's function.
        monotonic, sleep: as in the `time` module.
        boottime: like `monotonic`, but includes the time that the host was suspended, if the system reports that.
        wall_ms, wall_us: return wall-clock time since 1970.
        event, bell, queue: create a `threading.Event`, a `Bell` and a `queue.SimpleQueue`, respectively.
    """

    def __init__(self) -> None:
        boot = getattr(time, "CLOCK_BOOTTIME", None)
        self.now_us: Callable[[], int] | None = None
        self.monotonic: Callable[[], float] = time.monotonic
        self.boottime: Callable[[], float] = time.monotonic if boot is None else partial(time.clock_gettime, boot)
        self.wall_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000
        self.wall_us: Callable[[], int] = lambda: time.time_ns() // 1000
        # Looked up at each call: gevent may replace these after raftplug was imported.
        self.sleep: Callable[[float], object] = lambda seconds: time.sleep(seconds)
        self.event: Callable[[], threading.Event] = lambda: threading.Event()
        self.bell: Callable[[], Bell | threading.Event] = Bell
        self.queue: Callable[[], Any] = lambda: queue.SimpleQueue()

    def start(self, name: str, target: Callable[..., object], *arguments: Any) -> threading.Thread:
        """Start a daemon thread that uses this clock; see the module-level `start`."""
        return start(name, target, *arguments)

    def follow(self, idle_until: Callable[[], int]) -> None:
        """Register an event loop with a virtual clock.  The real clock ignores this.

        `idle_until` returns the time, in µs, until which the loop has only routine work.
        """

    def expect(self, delay_s: float | None) -> None:
        """Tell a virtual clock about a timer that its loop's `idle_until` omits.  The real clock ignores this."""

    def wait_for_future(self, is_done: Callable[[], bool], timeout_s: float | None) -> float | None:
        """Called before the current thread blocks on a future.  Return the timeout to block with, in real seconds."""
        if sys.is_finalizing() and timeout_s != 0:  # The thread that would complete the future is frozen.
            raise Unconfirmed("the process is exiting, so no answer can arrive")
        return timeout_s


REAL = Clock()


class _Here(threading.local):
    """Thread-local data that describes the role of the current thread.

    Attributes:
        is_own: whether a node or a client started this thread; False in the application's threads.
        may_wait: whether the thread may block.  False if it completes futures or runs a state machine, since it could
            then wait for itself.
        callbacks: the worker that runs the callbacks of the futures that this thread completes; None runs them inline.
        waiting: the locks that block the waiters of futures that this thread has completed, collected until
            `release_waiting` is called.  If None, each lock is released immediately.
        loans: the loans of the clients whose event loops this thread may be running; see `raftplug.client.loan`.
        clock: the clock that this thread uses to wait for futures.
    """

    is_own = False
    may_wait = True
    callbacks: Worker | None = None
    waiting: list[Any] | None = None
    loans: tuple[Any, ...] = ()
    clock = REAL


class _HereOfGreenlets(_Here):
    """The class of `here` if gevent patched the process after this module was imported.

    All greenlets of a thread then share one thread-local object, so a client's event loop would share its role with its
    callers.  This class gives each greenlet that raftplug has started a separate `_Here`.
    """

    def __getattribute__(self, name: str) -> Any:
        return _Here.__getattribute__(_roles.get(sys.modules["gevent"].getcurrent(), self), name)

    def __setattr__(self, name: str, value: Any) -> None:
        _Here.__setattr__(_roles.get(sys.modules["gevent"].getcurrent(), self), name, value)


here = _Here()
_roles: WeakKeyDictionary[Any, _Here] = WeakKeyDictionary()  # By greenlet; see `_HereOfGreenlets`.
_greenlets: set[Any] = set()  # The running threads created by `start`, if gevent has made them greenlets.


def _forked() -> None:
    """In a forked child, reset `here` to describe an application thread, and kill raftplug's inherited greenlets."""
    here.is_own, here.may_wait, here.callbacks, here.waiting = False, True, None, None
    here.loans, here.clock = (), REAL
    # Unlike threads, greenlets survive a fork, and would keep using the parent's sockets and running its jobs.
    if _greenlets:
        gevent = sys.modules["gevent"]
        for greenlet in _greenlets - {gevent.getcurrent()}:
            gevent.kill(greenlet)
        _greenlets.clear()


forks.on_fork(_forked)


def require_waiting(what: str, remedy: str) -> None:
    """Check that the current thread may block.  `what` names the blocking call, and `remedy` what to use instead.

    Raises:
        InvalidArgument: this thread runs an event loop or a state machine.
    """
    if not here.may_wait:
        raise InvalidArgument(
            f"{what} waits, which a state machine, a query and a transport must not do, since this thread answers: "
            f"use {remedy}"
        )


def run_callback(job: Job) -> None:
    """Run a callback of a future that this thread has completed.  An event loop thread delegates it to its worker."""
    worker = here.callbacks
    if worker is None:
        job()
    else:
        worker.submit(job)


def release_waiting(from_now_on: bool = False) -> None:
    """Wake the threads that are waiting for futures which the current thread has completed.

    An event loop calls this just before it blocks.  If the threads woke earlier, they would only wait again, for the
    GIL, until the loop blocks.

    Args:
        from_now_on: whether futures that complete later should wake their waiters immediately.
    """
    waiting = here.waiting
    if waiting:
        here.waiting = []
        for lock in waiting:
            lock.release()
    if from_now_on:
        here.waiting = None


def refuse_while_finalizing() -> None:
    """Raise Unavailable if the interpreter is finalizing, since other threads no longer run then and imports fail."""
    if sys.is_finalizing():
        raise Unavailable("the process is exiting")


def is_exiting() -> bool:
    """Return whether the main thread has ended.  Python 3.12 and later may then refuse to start new threads."""
    return not threading.main_thread().is_alive()


def start(name: str, target: Callable[..., object], *arguments: Any) -> threading.Thread:
    """Start a daemon thread.

    Raises:
        Unavailable: the process has reached its thread limit, or is exiting.
    """
    refuse_while_finalizing()  # Python 3.11 would wait forever for the thread to start.
    uwsgi.repair_workers()
    if (monkey := sys.modules.get("gevent.monkey")) and monkey.is_module_patched("threading"):
        target = partial(_run_as_greenlet, target)
    thread = threading.Thread(target=target, args=arguments, name=name, daemon=True)
    try:
        thread.start()
    except RuntimeError as error:
        for each in (error, error.__context__):  # An interrupted `Thread.start` may release a lock twice.
            if each is not None and is_interrupt(each):
                raise each from None
        if is_exiting():
            raise Unavailable(f"no thread could be started ({error}): the process is exiting") from None
        raise Unavailable(
            f"no thread could be started ({error}): end some, or raise the limit of this user's or this container's "
            "threads (ulimit -u, pids.max)"
        ) from None
    return thread


def _run_as_greenlet(target: Callable[..., object], *arguments: Any) -> None:
    """Run the target of a thread that gevent has made a greenlet, and track it so that a forked child can kill it."""
    gevent = sys.modules["gevent"]
    _greenlets.add(own := gevent.getcurrent())
    if not isinstance(here, threading.local):  # gevent patched that class after `here` was created.
        _roles[own] = _Here()
        if type(here) is _Here:
            here.__class__ = _HereOfGreenlets  # Other modules refer to the object, so it cannot be replaced.
    try:
        with contextlib.suppress(gevent.GreenletExit):
            target(*arguments)
    finally:
        _greenlets.discard(own)
        # Register the thread again in case of a fork.  A thread unknown to `threading` raises KeyError when it ends.
        threading.current_thread()


async def beside(job: Job) -> None:
    """Run a blocking job in a new thread and await it.  If no thread can be started, run it in the current thread.

    Raises:
        BaseException: whatever the job raises.
    """
    import asyncio  # Imported here: a program without asyncio need not load it.

    loop = asyncio.get_running_loop()
    ended = loop.create_future()

    def finish(error: BaseException | None) -> None:
        if not ended.done():  # It is already done if the awaiting task was cancelled.
            ended.set_result(error)

    def run() -> None:
        error = outcome_of(job)
        with contextlib.suppress(RuntimeError):  # The asyncio loop is closed.
            loop.call_soon_threadsafe(finish, error)

    try:
        here.clock.start("raftplug-awaited", run)
    except Unavailable:
        job()
        return
    error = await ended
    if error is not None:
        raise error


async def opened(open: Callable[[], Opened], close: Job) -> Opened:
    """Call `open` in a new thread and return its result.  If this task is cancelled, call `close` after `open`."""
    found: list[Opened] = []
    # A token that the opening thread and a cancelled task both try to pop.  The second to try arranges for `close`.
    wanted = [None]

    def begin() -> None:
        found.append(open())
        try:
            wanted.pop()
        except IndexError:
            close()

    try:
        await beside(begin)
    except BaseException:
        try:
            wanted.pop()
        except IndexError:
            here.clock.start("raftplug-close", close)
        raise
    return found[0]


def run_here(job: Job, done: Done) -> None:
    """Run a job immediately in the current thread, then call `done`.  This is the synchronous `Executor`."""
    done(outcome_of(job))


class Worker:
    """A thread that runs jobs in order, one at a time.  Thread-safe.

    The thread starts with the first job, or on `start`.  If it cannot be started, jobs stay queued and `tend` retries.

    Args:
        name: the thread's name.
        may_wait: whether jobs may block; see `here`.  If so, and a job runs for half a second, a new thread takes over
            the later jobs.
        clock: provides the time, and starts the threads.
    """

    def __init__(self, name: str, *, may_wait: bool = True, clock: Clock = REAL) -> None:
        self._name = name
        self._clock = clock
        self._may_wait = may_wait
        self._jobs: queue.SimpleQueue[tuple[Job, Done | None] | None] = clock.queue()
        self._thread: threading.Thread | None = None
        self._starting = threading.Lock()
        self._retry_at = 0.0
        # The current job's claim token and start time.  The thread that pops the token first runs the later jobs:
        # either the job's own thread when the job ends, or a replacement thread.
        self._job: tuple[list[None], float] = (
            [],
            0.0,
        )
        self._kept: list[threading.Thread] = []  # Replaced threads that are still blocked in a job.

    def start(self) -> None:
        """Start the thread, unless it was already started.

        Raises:
            Unavailable: the process has reached its thread limit.
        """
        with self._starting:
            if self._thread is None:
                self._thread = self._clock.start(self._name, self._begin)

    def submit(self, job: Job, done: Done | None = None) -> None:
        """Run `job` after the earlier ones, then call `done` in the worker's thread with the job's error or None."""
        self._jobs.put((job, done))
        self.tend()

    def has_jobs(self) -> bool:
        """Return whether jobs are queued, in which case `tend` may have something to do."""
        return not self._jobs.empty()

    def tend(self) -> None:
        """Start a thread if jobs are queued and the worker has no thread, or only a blocked one.  Call periodically."""
        claim, since = self._job
        if self._jobs.empty() or (self._thread is not None and not (self._may_wait and claim)):
            return
        now = self._clock.monotonic()
        if now >= self._retry_at:
            try:
                if self._thread is None:
                    self.start()
                elif now - since > _ALONE_S and len(self._kept) < _MAX_KEPT:
                    self._clock.start(self._name, self._relieve, claim)
            except Unavailable as error:
                if not self._retry_at and not is_exiting():
                    _logger.error("%s: %s; its work is delayed", self._name, error)
                self._retry_at = self._clock.monotonic() + RETRY_S

    def stop(self, timeout_s: float | None = None) -> bool:
        """Finish the queued jobs and stop the thread.  Return whether it ended within `timeout_s` (None: no limit).

        If no thread can be started, the jobs run in the caller's thread.
        """
        if self._thread is None:
            if self._jobs.empty():
                return True
            with contextlib.suppress(Unavailable):
                self.start()
        self._jobs.put(None)
        if self._thread is None:
            self._run()
            return True
        return self.join(timeout_s)

    def join(self, timeout_s: float | None = None) -> bool:
        """After `stop`, wait for the worker's threads to end.  Return whether they did within `timeout_s` seconds."""
        until = None if timeout_s is None else self._clock.monotonic() + timeout_s
        while True:
            with self._starting:
                alive = [each for each in (*self._kept, self._thread) if each is not None and each.is_alive()]
            left = _ALONE_S if until is None else min(_ALONE_S, until - self._clock.monotonic())
            if not alive or threading.current_thread() in alive or left < 0:
                return not alive
            alive[-1].join(left)
            self.tend()

    def _relieve(self, claim: list[None]) -> None:
        """In a new thread, take over the queue from a thread that is blocked in a job, unless the job has ended."""
        with self._starting:
            try:
                claim.pop()
            except IndexError:
                return
            self._kept = [each for each in (*self._kept, self._thread) if each is not None and each.is_alive()]
            self._thread = threading.current_thread()
        self._begin()

    def _begin(self) -> None:
        here.is_own, here.may_wait = True, self._may_wait
        self._run()

    def _run(self) -> None:
        generation = forks.generation
        while (task := self._jobs.get()) is not None and generation == forks.generation:
            job, done = task
            claim = [None]
            self._job = (claim, self._clock.monotonic())
            error = outcome_of(job)
            if generation != forks.generation:
                return  # The job forked and this is the child.  The queued jobs belong to the parent.
            if done is not None:
                done(error)
            elif error is not None:
                _logger.error("%s: a job raised %s", self._name, type(error).__name__, exc_info=error)
            try:
                claim.pop()
            except IndexError:
                return  # A replacement thread has taken over the later jobs.


def outcome_of(job: Callable[[], Any]) -> BaseException | None:
    """Run a job, and return the exception that it raised, or None."""
    try:
        job()
    except BaseException as raised:
        return raised
    return None


def clock_of(client: object) -> Callable[[], float]:
    """Return the time function of a client's clock, or else this thread's.  It keeps counting while the host sleeps."""
    source: Clock = getattr(client, "_clock", None) or here.clock  # A test double for a client has no `_clock`.
    return source.boottime
