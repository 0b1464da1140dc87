"""`VirtualClock`: runs threads one at a time, and jumps the time forward when all of them are waiting.

A thread belongs to the clock if the clock started it, or if it is inside the clock's `with` block.  Such a thread runs
until it waits, and then resumes the first waiting thread that is ready.  If no thread is ready, it advances the time
to the next deadline.  So the clock never has to guess whether a thread is idle, and the load on the host does not
affect the order of events.

Idle nodes still exchange heartbeats.  To skip them, the clock *leaps* to shortly before the next deadline of a group,
a request or a sleep.  To the nodes, a leap looks like a pause of the whole cluster, which they tolerate: a leader with
a pending deadline logs one tick with the current time, in place of all the ticks that it has missed.
"""

from __future__ import annotations

import contextlib
import heapq
import logging
import math
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from raftplug.base.constants import NEVER
from raftplug.runtime.threads import Clock, here

_logger = logging.getLogger("raftplug")
# The virtual cost of a thread switch.  It makes time pass even for threads that are always ready.
_SWITCH_US: Final = 10
# A leap stops this long before the deadline, so that the nodes can announce themselves and log the time first.
_LEAD_US: Final = 10_000
_POLL_US: Final = 5_000
_SIGNAL_S: Final = 0.25  # The longest delay of a signal that arrives just before the main thread blocks.
_STALL_S: Final = 5.0  # Warn about a thread that holds up the clock for this long, in real time.
_STALLED: Final = (
    "the virtual clock stands still: thread %s has been busy or blocked for %g s. If it waits for the cluster, "
    "it hangs: use cluster.run for asyncio.run, cluster.spawn for threads and cluster.wait_until for events, and hold "
    "no lock across a call that another thread needs.\n%s"
)
# Thread name prefixes.  Every client and node that runs in real time has such a thread.
_REAL_THREADS: Final = ("raftplug-client-", "raftplug-store-")


@dataclass(eq=False, slots=True)
class _Waiter:
    is_ready: Callable[[], object]
    until_us: float
    is_routine: bool  # True if an event loop waits for its next heartbeat or check.  A leap may skip such a wait.
    thread: threading.Thread | None  # None if the thread does not belong to the clock.
    resumed: threading.Lock = field(default_factory=threading.Lock)


class VirtualClock(Clock):
    """A clock with virtual time, used as a context manager.  After the block, any remaining threads run in real time.

    Attributes:
        settle_us: how long the application's threads must have been waiting before the clock may leap (skip ahead over
            heartbeats), in µs.  The nodes need this time to notice what those threads did, such as killing a node.
    """

    def __init__(self) -> None:
        self.settle_us = 0
        self._now_us = self._stirred_us = 1_000_000_000
        self._epoch_us = time.time_ns() // 1000 - self._now_us
        self._mutex = threading.RLock()
        self._running: set[threading.Thread] = set()
        self._waiters: list[_Waiter] = []
        self._loops: list[Callable[[], int]] = []
        self._expected: list[int] = []  # A heap of the times at which clients' sleeps end.
        self._outer: list[Clock] = []  # For each open `with` block, the clock that its thread used before.
        self._stalled_us = -1  # The virtual time at the last check for a stall.
        # In real seconds: when the virtual time stopped advancing, and how long after that the next warning is due.
        self._stalled_at = self._report_after = 0.0
        self.now_us = lambda: self._now_us
        self.monotonic = self.boottime = lambda: self._now_us / 1e6
        self.wall_ms = lambda: (self._epoch_us + self._now_us) // 1000
        self.wall_us = lambda: self._epoch_us + self._now_us
        self.sleep = lambda seconds: self.wait(lambda: False, seconds)
        self.event = self.bell = lambda: _Event(self)
        self.queue = lambda: _Queue(self)

    def __enter__(self) -> VirtualClock:
        self._outer.append(here.clock)
        here.clock = self
        with self._mutex:
            self._running.add(threading.current_thread())
        return self

    def __exit__(self, *_: object) -> None:
        here.clock = self._outer.pop()
        if here.clock is not self:
            self._loops.clear()
            # Let a helper thread drive the remaining threads, so that the caller does not wait for their deadlines.
            if self._waiters:
                self.start("leftovers", lambda: None)
            self._leave()

    def start(self, name: str, target: Callable[..., object], *arguments: Any) -> threading.Thread:
        """Start a daemon thread that belongs to this clock.  It begins to run once the other threads are waiting."""
        thread = _Thread(self, f"virtual-{name}", lambda: target(*arguments))
        thread.start()
        return thread

    def follow(self, idle_until: Callable[[], int]) -> None:
        self._loops.append(idle_until)

    def expect(self, delay_s: float | None) -> None:
        if delay_s is not None:
            heapq.heappush(self._expected, self._now_us + int(1e6 * delay_s))

    def wait_for_future(self, is_done: Callable[[], bool], timeout_s: float | None) -> float | None:
        if timeout_s is not None and timeout_s <= 0:
            return timeout_s
        if self.wait(is_done, timeout_s):
            return 0.0
        # The future may belong to a node or client that runs in real time, and there is no way to tell.  If any exists,
        # let the caller block for the whole timeout again, in real seconds.
        return timeout_s if any(each.name.startswith(_REAL_THREADS) for each in threading.enumerate()) else 0.0

    def wait(self, is_ready: Callable[[], object], timeout_s: float | None, is_routine: bool = False) -> bool:
        """Let other threads run until `is_ready()` is true or the timeout expires.  Return `is_ready()`."""
        is_endless = timeout_s is None or timeout_s == math.inf
        until_us = math.inf if is_endless else self._now_us + math.ceil(1e6 * (timeout_s or 0))
        waiter = self._enqueue(
            is_ready, until_us, is_routine, threading.current_thread() if here.clock is self else None
        )
        if not is_routine:
            self._stirred_us = self._now_us
        try:
            self._leave()
            self._block(waiter)
        # A signal handler raised.  This thread now runs concurrently with another thread until one of them waits.
        except BaseException:
            with self._mutex:
                if waiter in self._waiters:
                    self._resume(waiter)
            raise
        return bool(is_ready())

    def _block(self, waiter: _Waiter) -> None:
        while not waiter.resumed.acquire(timeout=_SIGNAL_S):
            with contextlib.suppress(Exception):  # If this thread died here, the clock would stop forever.
                self._report_stall()

    def _report_stall(self) -> None:
        """Log a warning, at growing intervals, while a busy or blocked thread keeps virtual time from advancing.

        This is not an error, because a debugger has the same effect.
        """
        with self._mutex:
            if self._now_us != self._stalled_us:
                self._stalled_us, self._stalled_at, self._report_after = self._now_us, time.monotonic(), _STALL_S
            seconds = self._report_after
            if time.monotonic() < self._stalled_at + seconds:
                return
            self._report_after *= 4
            # Call this rarely: before Python 3.12 it can deadlock with a starting thread.
            frames = sys._current_frames()
            running = {each.name: frames[each.ident] for each in self._running if each.ident in frames}
        for name, frame in running.items():
            _logger.warning(_STALLED, name, seconds, "".join(traceback.format_stack(frame, 8)))

    def _enqueue(
        self, is_ready: Callable[[], object], until_us: float, is_routine: bool, thread: threading.Thread | None
    ) -> _Waiter:
        waiter = _Waiter(is_ready, until_us, is_routine, thread)
        waiter.resumed.acquire()
        with self._mutex:
            self._waiters.append(waiter)
        return waiter

    def _leave(self) -> None:
        """Mark the current thread as no longer running, and let the next thread run."""
        with self._mutex:
            self._running.discard(threading.current_thread())
        self._dispatch()

    def _dispatch(self) -> None:
        """Resume waiters and advance the time until one of this clock's threads is running, or no waiter is left."""
        while True:
            with self._mutex:
                if self._running or not self._waiters:
                    return
                ready = next((each for each in self._waiters if each.until_us <= self._now_us or each.is_ready()), None)
                if ready is not None:
                    self._now_us += _SWITCH_US
                    self._resume(ready)
                    continue
                due_us = min(each.until_us for each in self._waiters)
                if self._outer and due_us < math.inf:
                    self._now_us = max(int(due_us), self._leap_us())
                    continue
                self._now_us += _POLL_US
            # Poll in real time: the test is over, or only a thread outside this clock can end a wait.
            time.sleep(_POLL_US / 1e6)

    def _resume(self, waiter: _Waiter) -> None:
        self._waiters.remove(waiter)
        if waiter.thread is not None:
            self._running.add(waiter.thread)
        waiter.resumed.release()

    def _leap_us(self) -> int:
        """Return the time to which the clock may skip ahead over heartbeats, in µs, or 0 if it must not skip."""
        while self._expected and self._expected[0] < self._now_us:
            heapq.heappop(self._expected)
        if self._now_us < self._stirred_us + self.settle_us:
            return 0
        own = (each.until_us for each in self._waiters if not each.is_routine)
        work_us = min((*own, *self._expected[:1], *(idle_until() for idle_until in self._loops)), default=math.inf)
        return 0 if work_us >= NEVER else int(work_us) - _LEAD_US


class _Thread(threading.Thread):
    def __init__(self, clock: VirtualClock, name: str, job: Callable[[], object]) -> None:
        super().__init__(name=name, daemon=True)
        self._clock, self._job, self._has_ended = clock, job, False

    def start(self) -> None:
        self._first = self._clock._enqueue(lambda: True, math.inf, False, self)
        try:
            super().start()
        except BaseException:
            self._clock._waiters.remove(self._first)
            raise

    def run(self) -> None:
        here.clock = self._clock
        self._clock._dispatch()
        self._clock._block(self._first)
        try:
            self._job()
        finally:
            del self._job
            self._has_ended = True
            self._clock._leave()

    def is_alive(self) -> bool:
        return not self._has_ended

    def join(self, timeout: float | None = None) -> None:
        self._clock.wait(lambda: self._has_ended, timeout)


class _Event(threading.Event):
    def __init__(self, clock: VirtualClock) -> None:
        super().__init__()
        self._clock = clock

    def set(self) -> None:
        self._flag = True  # The clock polls it, so this needs no lock.

    def wait(self, timeout: float | None = None) -> bool:
        return self._clock.wait(self.is_set, timeout, is_routine=not here.may_wait)


class _Queue:
    """The subset of `queue.SimpleQueue` that a `Worker` uses, waiting on the virtual clock."""

    def __init__(self, clock: VirtualClock) -> None:
        self._clock = clock
        self._items: deque[Any] = deque()
        self.put = self._items.append

    def empty(self) -> bool:
        return not self._items

    def get(self) -> Any:
        while not self._items:
            self._clock.wait(self._items.__len__, None, is_routine=not here.may_wait)
        return self._items.popleft()
