"""Times a state machine, to decide whether it should run in the event loop or in a dedicated thread.

A slow state machine in the event loop delays heartbeats, while a dedicated thread costs a handoff for each job.
Elapsed time alone does not show whether a state machine is slow, because a busy host, or another thread that holds the
GIL, also delays a job.  A dedicated thread would not help in those cases.  So a state machine counts as slow in only
two cases:

* It *computes* for too long, as measured by its thread's CPU time.
* It *waits* for too long, on a disk, a lock or `sleep`.  The wait is the elapsed time minus the CPU time, provided that
  the thread gave up the CPU voluntarily.  A single wait is enough if it reaches the longest delay that the event loop
  tolerates; shorter waits count if they occur in many consecutive jobs.  Time that the thread may have spent waiting
  for the GIL or for a processor is subtracted.

Neither case counts *overhead*: garbage collections, checkpoints, and row writes.  A job is judged by its slowest step
(one call, or one run of entries), so that many fast calls do not add up to a slow one.

On a busy host, a job spends most of its time waiting for a processor.  That time, the *slack*, is added to the time
budget of the following jobs.  Otherwise each job would end after a few entries, and batches would shrink just when
their fixed costs hurt most.
"""

import gc
import sys
import threading
import time
from collections.abc import Callable
from typing import Final

from raftplug.base.constants import SLOW_US
from raftplug.core import _cy as cython
from raftplug.runtime import overhead

try:
    import resource
except ImportError:  # Windows
    _RUSAGE_THREAD = None
else:
    _RUSAGE_THREAD = getattr(resource, "RUSAGE_THREAD", None)

BACK_US: Final = 5_000_000
"""A state machine returns to the event loop after this long without a slow job, or later if it keeps moving."""
_MAX_BACK_US: Final = 320_000_000
# If a state machine is slow again this soon after returning to the event loop, it stays in its thread twice as long.
_RELAPSE_US: Final = 60_000_000
_WAITS_IN_A_ROW: Final = 8
_FADING = cython.declare(cython.longlong, 16)  # Each job reduces the slack by 1/_FADING.
_RETRY_US: Final = 1_000_000  # The delay before the next attempt, if a thread could not be started.
_RUN_QUEUE_AGE_S: Final = 0.02  # How stale the cached run queue time may be at the start of a job.

Used = Callable[[bool], tuple[int, int, int, int]]
"""A function that returns four counters for the calling thread:

* its CPU time, µs;
* how many times it has given up the CPU voluntarily;
* how long it was *held up*, waiting for the GIL or for a processor, µs;
* its overhead, µs: full garbage collections, plus whatever `raftplug.runtime.overhead` counts.

The argument says whether the counters must be exact.  If not, the third may be slightly stale, which saves reading a
file."""


def used_by_thread(held_up_us: Callable[[], int] = lambda: 0) -> Used:
    """Return a function that reads the calling thread's counters for CPU time and waiting, as listed in `Used`.

    Args:
        held_up_us: returns the total time for which the whole process (all threads at once) has been stalled.
    """
    return _ThreadCounters(held_up_us).read


class _ThreadCounters(threading.local):
    """Reads the thread's CPU and wait counters (see `Used`).  The attributes are thread-local."""

    def __init__(self, held_up_us: Callable[[], int]) -> None:
        self._held_up_us = held_up_us
        self._waits = _voluntary_waits()
        self._others_cpu_us = (time.process_time_ns() - time.thread_time_ns()) // 1000
        self._lock_waits_us = 0
        self._run_queue_us = 0
        self._run_queue_due = 0.0
        self._cpu_us = time.thread_time_ns() // 1000
        self._collections = _full_collections()
        self._collections_us = 0

    def read(self, is_exact: bool) -> tuple[int, int, int, int]:
        now = time.monotonic()
        if is_exact or now >= self._run_queue_due:
            self._run_queue_us = max(self._run_queue_us, _time_in_run_queue_us())
            self._run_queue_due = now + _RUN_QUEUE_AGE_S
        cpu_us = time.thread_time_ns() // 1000
        waits = _voluntary_waits()
        self._count_lock_waits(waits, time.process_time_ns() // 1000 - cpu_us)
        held_up_us = self._held_up_us() + self._lock_waits_us + self._run_queue_us
        self._count_collections(cpu_us)
        return cpu_us, waits, held_up_us, self._collections_us + overhead.total.ns // 1000

    def _count_collections(self, cpu_us: int) -> None:
        """Add the CPU time of full garbage collections to `_collections_us`, so the state machine is not blamed for it.

        `cpu_us` is the thread's total CPU time.  If a full collection ran since the last reading, all CPU time since
        then counts as collection time.

        As a result, a slow call may go unreported once.  `gc.callbacks` could time the collection exactly, but Python
        ignores a KeyboardInterrupt raised in such a callback, so the program would sometimes miss a Ctrl-C.
        """
        collections = _full_collections()
        if collections != self._collections:
            self._collections = collections
            self._collections_us += cpu_us - self._cpu_us
        self._cpu_us = cpu_us

    def _count_lock_waits(self, waits: int, others_cpu_us: int) -> None:
        """Add an upper bound on the time that this thread has waited for the GIL since the last reading.

        The wait cannot exceed the CPU time that other threads have used.  Nor can it exceed one switch interval per
        voluntary wait, because a thread that waits for the GIL wakes once per interval.  The second bound keeps a long
        `sleep` detectable while another thread is busy.
        """
        computed_us = others_cpu_us - self._others_cpu_us
        if computed_us > 0 and waits > self._waits:
            intervals_us = int((waits - self._waits) * sys.getswitchinterval() * 1e6)
            self._lock_waits_us += min(computed_us, intervals_us)
        self._waits = waits
        self._others_cpu_us = others_cpu_us


def _full_collections() -> int:
    """Return the number of oldest-generation garbage collections so far.  Younger generations are collected quickly."""
    return int(gc.get_stats()[-1]["collections"])


def _voluntary_waits() -> int:
    if _RUSAGE_THREAD is not None:
        return resource.getrusage(_RUSAGE_THREAD).ru_nvcsw
    # Only Linux provides this count.  Elsewhere, return an ever-increasing value.  The thread then always appears to
    # have blocked, so all the time that it spends off the CPU counts as waiting.
    return time.monotonic_ns()


def _time_in_run_queue_us() -> int:
    """Return how long the calling thread has been runnable without a processor, or 0 if the kernel does not say."""
    try:
        with open("/proc/thread-self/schedstat", "rb", buffering=0) as file:
            return int(file.read(128).split()[1]) // 1000
    except (OSError, IndexError, ValueError):
        return 0


@cython.final
@cython.cclass
@cython.infer_types(True)
class Pace:
    """Times a state machine's jobs, and picks the thread to run them.

    The thread that runs a job calls `begin`, `did` and `end`.  The event loop thread then calls `judge`.

    Args:
        clock: returns the monotonic time, µs.
        patience_us: how long a job may block while it runs in the event loop.
        used: reads the thread's counters.  If None, all elapsed time counts as CPU time.

    Attributes:
        on_thread: whether the state machine should run in a dedicated thread.
        took_ms: the duration of the step that caused the move to that thread.
        calls: the number of state machine calls in that step.
        is_pinned: whether the state machine should run in a dedicated thread regardless of its speed.
        slack_us: how long recent jobs had to wait for a processor; at most `patience_us`.
        elapsed_us: the elapsed time of the last job.
    """

    on_thread: bool = cython.declare(cython.bint, visibility="readonly")
    took_ms: int = cython.declare(cython.longlong, visibility="readonly")
    calls: int = cython.declare(cython.longlong, visibility="readonly")
    is_pinned: bool = cython.declare(cython.bint, visibility="public")
    slack_us: int = cython.declare(cython.longlong, visibility="readonly")
    elapsed_us: int = cython.declare(cython.longlong, visibility="readonly")
    _clock: Callable[[], int]
    _patience_us: cython.longlong
    _used: Used

    # The clock and the `Used` counters at the start of the current job.
    _began: cython.longlong
    _cpu_began: cython.longlong
    _waits: cython.longlong
    _held_up_us: cython.longlong
    _overhead_began_us: cython.longlong

    _seen: cython.longlong  # The last reading of the clock.
    # The last reading of the counters: its time, the CPU time, and the overhead.
    _counted_at: cython.longlong
    _cpu: cython.longlong
    _overhead_us: cython.longlong
    # The current job's longest step, by elapsed time.
    _longest_us: cython.longlong
    _longest_calls: cython.longlong

    # The measurements on which `judge` decides.
    _slowest_us: cython.longlong  # The highest CPU time of a slow step since the last `judge`; 0 if none.
    _slowest_calls: cython.longlong  # The number of calls in that step.
    _waited_us: cython.longlong  # How long the last job waited, if long enough to count as slow; otherwise 0.
    _waiting_jobs: cython.longlong  # The number of consecutive jobs with such a wait.

    _back_us: cython.longlong  # How long the state machine must stay fast before it returns to the event loop.
    _back_at: cython.longlong  # When it will return, or last returned, to the event loop.
    _retry_at: cython.longlong  # The earliest time for another attempt to start a thread.

    def __init__(self, clock: Callable[[], int], patience_us: int, used: Used | None = None) -> None:
        self.on_thread = False
        self.is_pinned = False
        self.took_ms = 0
        self.calls = 1
        self.slack_us = 0
        self.elapsed_us = 0
        self._clock = clock
        self._patience_us = patience_us
        self._used = used or (lambda _: (clock(), 0, 0, 0))
        self._began = self._cpu_began = self._waits = self._held_up_us = self._overhead_began_us = 0
        self._seen = self._counted_at = self._cpu = self._overhead_us = 0
        self._longest_us = self._longest_calls = 0
        self._slowest_us = self._slowest_calls = self._waited_us = self._waiting_jobs = 0
        self._back_us = BACK_US
        self._back_at = 0
        self._retry_at = 0

    @cython.ccall
    def begin(self, asked_at: cython.longlong = 0) -> None:
        """Start timing a job in this thread.  `asked_at` is when another thread submitted the job, or 0 if none did."""
        # Read the counters before the clock: reading them may wait for the GIL, which must not count as job time.
        self._cpu, self._waits, self._held_up_us, self._overhead_us = self._used(False)
        self._cpu_began = self._cpu
        self._overhead_began_us = self._overhead_us
        self._began = self._seen = self._counted_at = self._clock()
        self._longest_us = 0
        self.slack_us -= (self.slack_us + _FADING - 1) // _FADING
        if asked_at:
            self._add_slack(self._began - asked_at)

    @cython.ccall
    def did(self, weight: cython.longlong = 1, calls: cython.longlong = 1) -> cython.longlong:
        """Record a step (the work done since `begin` or the previous step), and return the current time, µs.

        Args:
            weight: the step counts as slow if its CPU time exceeds `weight * SLOW_US`.
            calls: the number of state machine calls in the step.
        """
        now = self._clock()
        step_began = self._seen
        took = self._end_step(now, calls)
        # Reading the counters costs system calls, so do it only if the elapsed time shows that the step may be slow.
        if took > max(self._slowest_us, SLOW_US * weight):
            cpu, _, _, overhead_us = self._used(True)
            # The counters also cover earlier steps since the last reading.  Assume that those used the CPU throughout.
            earlier_us = step_began - self._counted_at
            spent = min(took, cpu - self._cpu - earlier_us) - (overhead_us - self._overhead_us)
            self._counted_at = now
            self._cpu = cpu
            self._overhead_us = overhead_us
            if spent > max(self._slowest_us, SLOW_US * weight):
                self._slowest_us = spent
                self._slowest_calls = calls
        return now

    @cython.cfunc
    def _end_step(self, now: cython.longlong, calls: cython.longlong) -> cython.longlong:
        """End the current step (one state machine call or several), and return its elapsed time, µs.

        If it is the job's longest step so far, remember its duration and its number of `calls`.
        """
        took = now - self._seen
        self._seen = now
        if took > self._longest_us:
            self._longest_us = took
            self._longest_calls = calls
        return took

    @cython.ccall
    def end(self) -> None:
        """Finish timing the job, and work out how long it was blocked, for example on a disk, a lock or `sleep`.

        Time spent waiting for a processor or for the GIL does not count as blocked, since the state machine is not at
        fault.  Call this in the thread that called `begin`.
        """
        now: cython.longlong = self._clock()
        # Record the work since the last `did` call.  Some jobs, such as loading a snapshot, never call `did`.
        self._end_step(now, 1)
        took = now - self._began
        self.elapsed_us = took
        self._waited_us = 0
        if took > SLOW_US:
            cpu, waits, held_up_us, overhead_us = self._used(True)
            without_cpu = took - (cpu - self._cpu_began)
            idle = without_cpu - (held_up_us - self._held_up_us) - (overhead_us - self._overhead_began_us)
            # Count at most the longest interval between `did` calls, so that many short waits do not add up to one.
            idle = min(idle, self._longest_us)
            if waits > self._waits and idle > SLOW_US:
                self._waited_us = idle
            # Record delays that a busy host caused.  That is the case if the job never gave up the CPU voluntarily.
            # It also applies in a dedicated thread, where the job needs the GIL: the event loop thread may be holding
            # the GIL while it waits for a processor itself.
            if waits == self._waits or self.on_thread:
                self._add_slack(without_cpu)
        self._waiting_jobs = self._waiting_jobs + 1 if self._waited_us else 0

    @cython.cfunc
    def _add_slack(self, delay_us: cython.longlong) -> None:
        """Record that a job had to wait `delay_us` for a processor, so that the next jobs get a larger time budget."""
        if delay_us > SLOW_US:
            self.slack_us = max(self.slack_us, min(delay_us, self._patience_us))

    @cython.ccall
    def judge(self) -> cython.bint:
        """After a job, update `on_thread`, and return whether the state machine should change threads.

        A state machine moves to a dedicated thread if it computes or blocks for too long, and returns to the event loop
        once it has been fast for a while.  If `is_pinned` is set, it gets a dedicated thread regardless of its speed.
        """
        if self.is_pinned:
            if self.on_thread or self._clock() < self._retry_at:
                return False
            self.on_thread = True
            return True
        slow_us = self._slowest_us
        calls = self._slowest_calls
        self._slowest_us = 0
        if not slow_us and not self._waited_us and not self.on_thread:
            return False  # The usual case.
        now = self._clock()
        waits_too_long = self._waited_us >= self._patience_us or self._waiting_jobs >= _WAITS_IN_A_ROW
        if waits_too_long and self._waited_us > slow_us:
            slow_us = self._waited_us
            calls = self._longest_calls
        if not self.on_thread:
            if not slow_us or now < self._retry_at:
                return False
            self._leave_loop(now, slow_us, calls)
            return True
        if slow_us:
            self._back_at = now + self._back_us
        elif now >= self._back_at:
            self.on_thread = False
            self._back_at = now
            return True
        return False

    def _leave_loop(self, now: int, slow_us: int, calls: int) -> None:
        """Decide to move the state machine to a dedicated thread, because `calls` calls took `slow_us` together.

        The state machine returns to the event loop after a period without slow jobs.  If its last return was recent,
        double that period, so that it does not keep moving back and forth.
        """
        is_relapse = self._back_at and now - self._back_at < _RELAPSE_US
        self._back_us = min(2 * self._back_us, _MAX_BACK_US) if is_relapse else BACK_US
        self._back_at = now + self._back_us
        self.on_thread = True
        self.took_ms = slow_us // 1000
        self.calls = calls

    def describe(self) -> str:
        """Return a message for the operator that explains why the state machine was moved to a dedicated thread."""
        if self.calls == 1:
            return f"a state machine call took {self.took_ms} ms"
        return f"{self.calls} state machine calls took {self.took_ms} ms together"

    def stay(self) -> None:
        """Keep the state machine in the event loop because no thread could be started, and retry later."""
        self.on_thread = False
        self._back_at = 0
        self._retry_at = self._clock() + _RETRY_US
