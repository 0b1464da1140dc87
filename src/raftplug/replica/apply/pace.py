"""Measures a state machine, to decide whether it belongs in the event loop or in a thread of its own.

A slow machine in the loop delays heartbeats, and a thread costs a hand-over for each job.  The clock alone cannot tell
whether a machine is slow, because a busy host, or another thread that holds the interpreter lock, also delays a job.
A thread would not help then.  So a machine counts as slow in two cases only:

* It *computes* for long.  That is judged by the CPU time of its thread.
* It *waits* for long, for a disk, a lock or `sleep`.  That is the elapsed time without CPU time, if the thread gave
  up the CPU by itself.  One wait suffices if it is as long as the loop may be delayed; shorter ones count when many
  jobs in a row have them.  A thread that waits for the interpreter lock gives up the CPU too, so the delay that a
  regularly waking thread of this process saw meanwhile is subtracted.

On a busy host a job spends most of its time without a processor.  That time, the *slack*, is added to the budget of the
next jobs: otherwise each would end after a few entries, and batches would shrink just when their fixed costs hurt most.
"""

import time
from collections.abc import Callable
from typing import Final

from raftplug._base.constants import SLOW_US
from raftplug.core import _cy as cython

BACK_US: Final = 5_000_000
"""A machine returns to the loop after so long without anything slow, unless it has gone back and forth."""
_MAX_BACK_US: Final = 320_000_000
_RELAPSE_US: Final = 60_000_000  # A machine that is slow so soon after its return stays away for twice as long.
_WAITS_IN_A_ROW: Final = 8
_FADING = cython.declare(cython.longlong, 16)  # Each job takes one part in so many off the slack.
_RETRY_US: Final = 1_000_000  # Where no thread could be started, the next attempt is made after so long.

Used = Callable[[bool], tuple[int, int, int]]
"""Returns three counters: the CPU time of the calling thread, µs; how often it has given up the CPU by itself; and for
how long all threads of the process were held up together, µs.

The argument says whether the CPU time must be exact.  If not, it may be that of the kernel's last tick, or of the last
wait if that was later, which saves a system call."""


def used_by_thread(held_up_us: Callable[[], int] = lambda: 0) -> Used:
    """Return the `Used` function for this operating system.

    Args:
        held_up_us: returns for how long all threads of the process were held up together.
    """
    try:
        from resource import RUSAGE_THREAD, getrusage
    except ImportError:
        # Only Linux counts a thread's voluntary waits.  Elsewhere a counter that always grows makes each job seem to
        # have waited, so time without the CPU counts as waiting.
        return lambda _: (time.thread_time_ns() // 1000, time.monotonic_ns(), held_up_us())

    def used(is_exact: bool) -> tuple[int, int, int]:
        usage = getrusage(RUSAGE_THREAD)
        cpu = time.thread_time_ns() // 1000 if is_exact else int(1e6 * (usage.ru_utime + usage.ru_stime))
        return cpu, usage.ru_nvcsw, held_up_us()

    return used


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
        took_ms: the time of the entry, read or capture that sent it there.
        is_pinned: whether it belongs there however fast it is.
        slack_us: how long recent jobs had to wait for a processor; `patience_us` at most.
    """

    on_thread: bool = cython.declare(cython.bint, visibility="readonly")
    took_ms: int = cython.declare(cython.longlong, visibility="readonly")
    is_pinned: bool = cython.declare(cython.bint, visibility="public")
    slack_us: int = cython.declare(cython.longlong, visibility="readonly")
    _clock: Callable[[], int]
    _patience_us: cython.longlong
    _used: Used

    # The clock and the counters of `Used` when the present job began.
    _began: cython.longlong
    _cpu_began: cython.longlong
    _waits: cython.longlong
    _held_up_us: cython.longlong
    # The last readings of the clock and of the CPU time.
    _seen: cython.longlong
    _cpu: cython.longlong

    # The evidence for `judge`.
    _slowest_us: cython.longlong  # The highest CPU time of one operation, since the last judgement.
    _waited_us: cython.longlong  # How long the last job waited, if that was slow; else 0.
    _waiting_jobs: cython.longlong  # How many such jobs came in a row.

    _back_us: cython.longlong  # For how long the machine must be fast before it returns to the loop.
    _back_at: cython.longlong  # When it returns, or has returned.
    _retry_at: cython.longlong  # No thread is tried before then.

    def __init__(self, clock: Callable[[], int], patience_us: int, used: Used | None = None) -> None:
        self.on_thread = False
        self.is_pinned = False
        self.took_ms = 0
        self.slack_us = 0
        self._clock = clock
        self._patience_us = patience_us
        self._used = used or (lambda _: (clock(), 0, 0))
        self._began = self._cpu_began = self._waits = self._held_up_us = 0
        self._seen = self._cpu = 0
        self._slowest_us = self._waited_us = self._waiting_jobs = 0
        self._back_us = BACK_US
        self._back_at = 0
        self._retry_at = 0

    @cython.ccall
    def begin(self, asked_at: cython.longlong = 0) -> None:
        """Start to measure a job in this thread.  `asked_at` is when another thread handed it over, if one did."""
        self._began = self._seen = self._clock()
        self.slack_us -= (self.slack_us + _FADING - 1) // _FADING
        if asked_at:
            self._add_slack(self._began - asked_at)
        self._cpu, self._waits, self._held_up_us = self._used(False)
        self._cpu_began = self._cpu

    @cython.ccall
    def did(self, count: cython.longlong = 1) -> cython.longlong:
        """Record that `count` operations were done since `begin` or the last call.  Return the time, µs."""
        now = self._clock()
        took = now - self._seen
        self._seen = now
        # Of several operations only the mean is known.  CPU time costs a system call, so it is read only if the clock
        # says that it can matter.  It may then include earlier operations of this job, so `took` bounds it.
        if took > max(self._slowest_us, SLOW_US) * count:
            cpu, _, _ = self._used(True)
            spent = min(took, cpu - self._cpu)
            self._cpu = cpu
            self._slowest_us = max(self._slowest_us, spent // count)
        return now

    @cython.ccall
    def end(self) -> None:
        """Finish measuring the job, in the thread in which it began, and find out whether it has waited."""
        took = self._clock() - self._began
        self._waited_us = 0
        if took > SLOW_US:
            cpu, waits, held_up_us = self._used(True)
            without_cpu = took - (cpu - self._cpu_began)
            idle = without_cpu - (held_up_us - self._held_up_us)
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
        slowest = self._slowest_us
        self._slowest_us = 0
        if slowest <= SLOW_US and not self._waited_us and not self.on_thread:
            return False  # The usual case.
        now = self._clock()
        slow_us = slowest if slowest > SLOW_US else 0
        if self._waited_us >= self._patience_us or self._waiting_jobs >= _WAITS_IN_A_ROW:
            slow_us = max(slow_us, self._waited_us)
        if not self.on_thread:
            if not slow_us or now < self._retry_at:
                return False
            self._leave_loop(now, slow_us)
            return True
        if slow_us:
            self._back_at = now + self._back_us
        elif now >= self._back_at:
            self.on_thread = False
            self._back_at = now
            return True
        return False

    def _leave_loop(self, now: int, slow_us: int) -> None:
        """Send the machine to its own thread.  After a relapse it stays longer, so that it does not keep moving."""
        is_relapse = self._back_at and now - self._back_at < _RELAPSE_US
        self._back_us = min(2 * self._back_us, _MAX_BACK_US) if is_relapse else BACK_US
        self._back_at = now + self._back_us
        self.on_thread = True
        self.took_ms = slow_us // 1000

    def stay(self) -> None:
        """Keep the machine in the loop, because no thread could be started, and try again in a while."""
        self.on_thread = False
        self._back_at = 0
        self._retry_at = self._clock() + _RETRY_US
