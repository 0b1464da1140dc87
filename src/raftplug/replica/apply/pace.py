"""How fast a state machine is: whether it belongs in the event loop, or in a thread of its own.

Computation is judged by the CPU time of the thread, so that a busy host, or another thread that holds the interpreter
lock, makes no machine slow.  Waiting (for a disk, a lock, `sleep`) costs no CPU time, and delays the loop all the same.
The clock shows it, if the thread gave up the CPU by itself: at once, if one job waited as long as a loop may be
delayed, else after many jobs in a row of which each waited long enough to be slow.  A thread that waits for the
interpreter lock gives up the CPU, too: so the delay that another thread of the process saw meanwhile, which only wakes
at regular times, is subtracted.

On a busy host a job spends most of its time without a processor.  That time is added to the budget of the next jobs:
otherwise each would end after a few entries, and batches would shrink just when their fixed costs hurt most.
"""

import time
from collections.abc import Callable
from typing import Final

from raftplug._base.constants import SLOW_US
from raftplug.core import _cy as cython

BACK_US: Final = 5_000_000
"""After so long without anything slow a machine comes back to the loop; at first."""
_MOST_BACK_US: Final = 320_000_000
_AGAIN_US: Final = 60_000_000  # A machine that is slow so soon after it came back stays away for twice as long.
_IN_A_ROW: Final = 8
_FADING = cython.declare(cython.longlong, 16)  # Each job takes one part in so many off the slack.
_RETRY_US: Final = 1_000_000  # Where no thread could be started, the next attempt is made after so long.

Used = Callable[[bool], tuple[int, int, int]]
"""The CPU time of the caller's thread, µs; how often it has given up the CPU by itself; and what other threads of the
process were delayed, µs, by a cause that delays all of them.  With False, the CPU time may be that of the kernel's last
tick, or of the last wait if that was later: it costs one system call less."""


def used_by_thread(held_up_us: Callable[[], int] = lambda: 0) -> Used:
    """The measure of this system.

    Args:
        held_up_us: the third of its numbers.
    """
    try:
        from resource import RUSAGE_THREAD, getrusage
    except ImportError:
        # Not Linux: it cannot be told from a wait that another thread, or process, had the CPU.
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
    """Measures the jobs of one state machine, in whatever thread they are done, one at a time.

    Args:
        clock: monotonic time, µs.
        patience_us: how long a job may wait for something in the event loop.
        used: see `Used`; None takes all time for CPU time.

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
    row: int = cython.declare(cython.longlong, visibility="readonly")
    _clock: Callable[[], int]
    _patience_us: cython.longlong
    _used: Used
    _began: cython.longlong
    _seen: cython.longlong
    _cpu_began: cython.longlong
    _cpu: cython.longlong
    _waits: cython.longlong
    _held_up_us: cython.longlong
    _slowest_us: cython.longlong
    _waited_us: cython.longlong
    _back_us: cython.longlong
    _back_at: cython.longlong
    _retry_at: cython.longlong

    def __init__(self, clock: Callable[[], int], patience_us: int, used: Used | None = None) -> None:
        self.on_thread = self.is_pinned = False
        self.took_ms = self.slack_us = 0
        self._clock = clock
        self._patience_us = patience_us
        self._used = used or (lambda _: (clock(), 0, 0))
        self._began = self._seen = self._cpu_began = self._cpu = self._waits = self._held_up_us = 0
        self._slowest_us = 0  # CPU time of one thing, since the last judgement.
        self._waited_us = 0  # How long the last job waited, if that was slow.
        self.row = 0  # How many such jobs came one after the other.
        self._back_us = BACK_US
        self._back_at = 0  # When the machine comes back, or came back.
        self._retry_at = 0

    @cython.ccall
    def begin(self, asked_at: cython.longlong = 0) -> None:
        """A job begins, in this thread; `asked_at` is when another thread handed it over, if one did."""
        self._began = self._seen = self._clock()
        self.slack_us -= (self.slack_us + _FADING - 1) // _FADING
        if asked_at:
            self._note_delay(self._began - asked_at)
        self._cpu, self._waits, self._held_up_us = self._used(False)
        self._cpu_began = self._cpu

    @cython.ccall
    def did(self, count: cython.longlong = 1) -> cython.longlong:
        """So many things were done since `begin`, or since this was called last.  Returns the time, µs."""
        now = self._clock()
        took, self._seen = now - self._seen, now
        # A mean, since of several things nothing else is known.  CPU time costs a system call, so it is asked for only
        # where it can matter; it may include what the same job did before.
        if took > max(self._slowest_us, SLOW_US) * count:
            cpu, _, _ = self._used(True)
            spent, self._cpu = min(took, cpu - self._cpu), cpu
            self._slowest_us = max(self._slowest_us, spent // count)
        return now

    @cython.ccall
    def end(self) -> None:
        """The job is done, in the thread in which it began."""
        took, self._waited_us = self._clock() - self._began, 0
        if took > SLOW_US:
            cpu, waits, held_up_us = self._used(True)
            idle = took - (cpu - self._cpu_began) - (held_up_us - self._held_up_us)
            if waits > self._waits and idle > SLOW_US:
                self._waited_us = idle
            if waits == self._waits or self.on_thread:  # There, it also waits for the loop's thread to get one.
                self._note_delay(took - (cpu - self._cpu_began))
        self.row = self.row + 1 if self._waited_us else 0

    @cython.cfunc
    def _note_delay(self, delay_us: cython.longlong) -> None:
        if delay_us > SLOW_US:
            self.slack_us = max(self.slack_us, min(delay_us, self._patience_us))

    @cython.ccall
    def judge(self) -> cython.bint:
        """After a job: whether the machine belongs somewhere else from now on; `on_thread` says where."""
        if self.is_pinned:
            if self.on_thread or self._clock() < self._retry_at:
                return False
            self.on_thread = True
            return True
        slowest, self._slowest_us = self._slowest_us, 0
        if slowest <= SLOW_US and not self._waited_us and not self.on_thread:
            return False  # The usual case.
        now = self._clock()
        took = slowest if slowest > SLOW_US else 0
        if self._waited_us >= self._patience_us or self.row >= _IN_A_ROW:
            took = max(took, self._waited_us)
        if not self.on_thread:
            if not took or now < self._retry_at:
                return False
            again = self._back_at and now - self._back_at < _AGAIN_US
            self._back_us = min(2 * self._back_us, _MOST_BACK_US) if again else BACK_US
            self.on_thread, self.took_ms = True, took // 1000
            self._back_at = now + self._back_us
            return True
        if took:
            self._back_at = now + self._back_us
        elif now >= self._back_at:
            self.on_thread, self._back_at = False, now
            return True
        return False

    def stay(self) -> None:
        """There is no thread for it now: it stays in the loop, and is judged again in a while."""
        self.on_thread, self._back_at = False, 0
        self._retry_at = self._clock() + _RETRY_US
