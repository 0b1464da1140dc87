"""Measures a state machine, to decide whether it belongs in the event loop or in a thread of its own.

A slow machine in the loop delays heartbeats, and a thread costs a hand-over for each job.  The clock alone cannot tell
whether a machine is slow, because a busy host, or another thread that holds the interpreter lock, also delays a job.
A thread would not help then.  So a machine counts as slow in two cases only:

* It *computes* for long.  That is judged by the CPU time of its thread.
* It *waits* for long, for a disk, a lock or `sleep`.  That is the elapsed time without CPU time, if the thread gave
  up the CPU by itself.  One wait suffices if it is as long as the loop may be delayed; shorter ones count when many
  jobs in a row have them.  Time in which the thread may have waited for the interpreter lock or for a processor is
  subtracted.

Neither case counts *overhead*: garbage collections, checkpoints, and the writing of rows.  And a job is judged by its
slowest *step*, which is one call or one run of entries, so that many fast calls do not add up to a slow one.

On a busy host a job spends most of its time without a processor.  That time, the *slack*, is added to the budget of the
next jobs: otherwise each would end after a few entries, and batches would shrink just when their fixed costs hurt most.
"""

import gc
import sys
import threading
import time
from collections.abc import Callable
from typing import Final

from raftplug._base.constants import SLOW_US
from raftplug._util import overhead
from raftplug.core import _cy as cython

try:
    import resource
except ImportError:  # Windows
    _RUSAGE_THREAD = None
else:
    _RUSAGE_THREAD = getattr(resource, "RUSAGE_THREAD", None)

BACK_US: Final = 5_000_000
"""A machine returns to the loop after so long without anything slow, unless it has gone back and forth."""
_MAX_BACK_US: Final = 320_000_000
_RELAPSE_US: Final = 60_000_000  # A machine that is slow so soon after its return stays away for twice as long.
_WAITS_IN_A_ROW: Final = 8
_FADING = cython.declare(cython.longlong, 16)  # Each job takes one part in so many off the slack.
_RETRY_US: Final = 1_000_000  # Where no thread could be started, the next attempt is made after so long.
_RUN_QUEUE_AGE_S: Final = 0.02  # How old a reading of the time in the run queue may be when a job begins.

Used = Callable[[bool], tuple[int, int, int, int]]
"""Returns four counters of the calling thread:

* its CPU time, µs;
* how often it has given up the CPU by itself;
* for how long it was *held up*, by a lack of the interpreter lock or of a processor, µs;
* its overhead, µs: full garbage collections, and what `raftplug._util.overhead` counts.

The argument says whether they must be exact.  If not, the third may be a little old, which saves reading a file."""


def used_by_thread(held_up_us: Callable[[], int] = lambda: 0) -> Used:
    """Return the `Used` function for this operating system.

    Args:
        held_up_us: returns for how long all threads of the process were held up together.
    """
    return _ThreadCounters(held_up_us).read


class _ThreadCounters(threading.local):
    """Reads the counters of `Used`.  Each thread has its own attributes."""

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
        """If there was a full garbage collection, take all CPU time since the last reading for that.

        A slow call may so go unreported once.  `gc.callbacks` could time the collection exactly, but Python ignores a
        KeyboardInterrupt that is raised in such a callback, so the program would sometimes miss a Ctrl-C.
        """
        collections = _full_collections()
        if collections != self._collections:
            self._collections = collections
            self._collections_us += cpu_us - self._cpu_us
        self._cpu_us = cpu_us

    def _count_lock_waits(self, waits: int, others_cpu_us: int) -> None:
        """Add the longest time that this thread can have waited for the interpreter lock since the last reading.

        Another thread computes during such a wait, and the waiting one wakes once in each switch interval.  The second
        bound keeps a long `sleep` visible beside a busy thread.
        """
        computed_us = others_cpu_us - self._others_cpu_us
        if computed_us > 0 and waits > self._waits:
            intervals_us = int((waits - self._waits) * sys.getswitchinterval() * 1e6)
            self._lock_waits_us += min(computed_us, intervals_us)
        self._waits = waits
        self._others_cpu_us = others_cpu_us


def _full_collections() -> int:
    """Return how many collections of the oldest generation the process has had.  The others are short."""
    return int(gc.get_stats()[-1]["collections"])


def _voluntary_waits() -> int:
    """Return how often the calling thread has given up the CPU by itself."""
    if _RUSAGE_THREAD is not None:
        return resource.getrusage(_RUSAGE_THREAD).ru_nvcsw
    # Only Linux counts that.  A counter that always grows makes each job seem to have waited, so time without the CPU
    # counts as waiting.
    return time.monotonic_ns()


def _time_in_run_queue_us() -> int:
    """Return for how long the calling thread was ready to run, but had no processor; 0 if the kernel does not say."""
    try:
        with open("/proc/thread-self/schedstat", "rb", buffering=0) as file:
            return int(file.read(128).split()[1]) // 1000
    except (OSError, IndexError, ValueError):
        return 0


@cython.final
@cython.cclass
@cython.infer_types(True)
class Pace:
    """Measure the jobs of one state machine, and say when it should change threads.

    The thread that does a job calls `begin`, `did` and `end`.  The loop's thread then calls `judge`.

    Args:
        clock: monotonic time, µs.
        patience_us: how long a job may wait for something in the event loop.
        used: reads the thread's counters; None takes all time for CPU time.

    Attributes:
        on_thread: whether the machine belongs in a thread of its own.
        took_ms: the time of the step that sent it there.
        calls: how many calls of the machine that step had.
        is_pinned: whether it belongs there however fast it is.
        slack_us: how long recent jobs had to wait for a processor; `patience_us` at most.
        elapsed_us: the duration of the last job, by the clock.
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

    # The clock and the counters of `Used` when the present job began.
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
    # The longest step of the present job, by the clock.
    _longest_us: cython.longlong
    _longest_calls: cython.longlong

    # The evidence for `judge`.
    _slowest_us: cython.longlong  # The highest CPU time of a slow step since the last judgement; else 0.
    _slowest_calls: cython.longlong  # The calls of that step.
    _waited_us: cython.longlong  # How long the last job waited, if that was slow; else 0.
    _waiting_jobs: cython.longlong  # How many such jobs came in a row.

    _back_us: cython.longlong  # For how long the machine must be fast before it returns to the loop.
    _back_at: cython.longlong  # When it returns, or has returned.
    _retry_at: cython.longlong  # No thread is tried before then.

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
        """Start to measure a job in this thread.  `asked_at` is when another thread handed it over, if one did."""
        # The counters come first: reading them may wait for the interpreter lock, which is no part of the job.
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
        """Record a step: what was done since `begin` or the last step.  Return the time, µs.

        Args:
            weight: the step is slow if it computes for longer than so many times `SLOW_US`.
            calls: how many calls of the machine it had.
        """
        now = self._clock()
        step_began = self._seen
        took = self._end_step(now, calls)
        # The counters cost system calls, so they are read only if the clock says that they can matter.
        if took > max(self._slowest_us, SLOW_US * weight):
            cpu, _, _, overhead_us = self._used(True)
            # They also cover the earlier steps since the last reading, which may have computed all the time.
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
        """Note the present step if it is the job's longest, and return its elapsed time."""
        took = now - self._seen
        self._seen = now
        if took > self._longest_us:
            self._longest_us = took
            self._longest_calls = calls
        return took

    @cython.ccall
    def end(self) -> None:
        """Finish measuring the job, in the thread in which it began, and find out whether it has waited."""
        now: cython.longlong = self._clock()
        self._end_step(now, 1)  # Some jobs, such as the loading of a snapshot, are one call and record no step.
        took = now - self._began
        self.elapsed_us = took
        self._waited_us = 0
        if took > SLOW_US:
            cpu, waits, held_up_us, overhead_us = self._used(True)
            without_cpu = took - (cpu - self._cpu_began)
            idle = without_cpu - (held_up_us - self._held_up_us) - (overhead_us - self._overhead_began_us)
            idle = min(idle, self._longest_us)  # The short waits of several steps are not one long wait.
            if waits > self._waits and idle > SLOW_US:
                self._waited_us = idle
            # A job that never gave up the CPU has lost that time to a busy host.  In a thread of its own, it also waits
            # while the loop's thread holds the interpreter lock and lacks a processor.
            if waits == self._waits or self.on_thread:
                self._add_slack(without_cpu)
        self._waiting_jobs = self._waiting_jobs + 1 if self._waited_us else 0

    @cython.cfunc
    def _add_slack(self, delay_us: cython.longlong) -> None:
        """Record that a job had no processor for so long."""
        if delay_us > SLOW_US:
            self.slack_us = max(self.slack_us, min(delay_us, self._patience_us))

    @cython.ccall
    def judge(self) -> cython.bint:
        """After a job, return whether the machine should change threads.  `on_thread` then says where it belongs."""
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
        """Send the machine to its own thread.  After a relapse it stays longer, so that it does not keep moving."""
        is_relapse = self._back_at and now - self._back_at < _RELAPSE_US
        self._back_us = min(2 * self._back_us, _MAX_BACK_US) if is_relapse else BACK_US
        self._back_at = now + self._back_us
        self.on_thread = True
        self.took_ms = slow_us // 1000
        self.calls = calls

    def describe(self) -> str:
        """Say what sent the machine to its own thread, for the operator."""
        if self.calls == 1:
            return f"a state machine call took {self.took_ms} ms"
        return f"{self.calls} state machine calls took {self.took_ms} ms together"

    def stay(self) -> None:
        """Keep the machine in the loop, because no thread could be started, and try again in a while."""
        self.on_thread = False
        self._back_at = 0
        self._retry_at = self._clock() + _RETRY_US
