"""`QueryThreads`, which runs short queries one after another, and slow ones in parallel.

SQLite releases the GIL for each row, so short queries that run in parallel spend most of their time switching threads.
One thread, the *runner*, therefore works through the queue.  Another one, the *standby*, becomes the runner as soon as
no short query has finished for a few milliseconds.  The replaced runner finishes its query, and returns to the pool.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent import futures  # Importing `ThreadPoolExecutor` itself fails once the main thread has ended.
from contextlib import suppress
from typing import Final

Job = Callable[[], None]

_MAX_THREADS: Final = 8
_SHORT_CPU_S = 0.001  # CPU time, so that a job stays short if it waits for the GIL, a processor or a connection.
_MAX_DELAY_S = 0.002  # How long the queue waits for the runner after a short job has finished.
_GRACE_S = 0.001  # How long the standby then watches the runner, before it takes over.


class QueryThreads:
    """A thread pool that starts jobs in order, and uses several threads only while jobs are slow.  Thread-safe."""

    def __init__(self) -> None:
        self._threads = futures.ThreadPoolExecutor(_MAX_THREADS, "raftplug-sqlite")
        self._changed = threading.Condition(threading.Lock())  # Protects the attributes below.
        self._jobs: deque[Job] = deque()
        self._runner: int | None = None  # The runner's thread id.
        self._has_standby = False
        self._overdue_at: float | None = None  # When the next short job is overdue.  None if the last job was slow.

    def submit(self, job: Job) -> None:
        """Queue a job, which must not raise.  Raises RuntimeError after `stop`, and during interpreter shutdown."""
        with self._changed:
            self._start_standby()
            self._jobs.append(job)
            if self._runner is None:
                self._changed.notify()

    def stop(self) -> None:
        """Drop the queued jobs, and wait for the running ones."""
        with self._changed:
            self._jobs.clear()
            self._has_standby = False
            self._threads.shutdown(wait=False, cancel_futures=True)
            self._changed.notify()
        self._threads.shutdown()

    def _start_standby(self) -> None:
        if not self._has_standby:
            self._threads.submit(self._work)
            self._has_standby = True

    def _work(self) -> None:
        """Stand by, and then run jobs until the queue is empty or another thread takes over."""
        with self._changed:
            self._stand_by()
            self._has_standby = False
            job = self._take() if self._jobs else None
        while job is not None:
            cpu_before = time.thread_time()
            job()
            is_short = time.thread_time() - cpu_before < _SHORT_CPU_S
            with self._changed:
                self._overdue_at = time.monotonic() + _MAX_DELAY_S if is_short else None
                if not is_short:
                    self._changed.notify()
                job = self._take() if self._runner == threading.get_ident() else None

    def _stand_by(self) -> None:
        """Wait for as long as the runner keeps finishing short jobs."""
        while self._jobs and self._runner is not None and (overdue_at := self._overdue_at) is not None:
            pause = overdue_at - time.monotonic()
            # The runner may only be overdue because it lacked the GIL or a processor, as this thread did until now.  A
            # further thread would make that worse, so give the runner one more chance.
            self._changed.wait(pause if pause > 0 else _GRACE_S)
            if pause <= 0 and self._overdue_at == overdue_at:
                return

    def _take(self) -> Job | None:
        """Make this thread the runner, and return the next job.  If there is none, leave the queue without a runner."""
        if not self._jobs:
            self._runner = None
            return None
        self._runner = threading.get_ident()
        job = self._jobs.popleft()
        if self._jobs:
            # During interpreter shutdown, no standby can start.  This thread then runs the remaining jobs itself.
            with suppress(RuntimeError):
                self._start_standby()
        return job
