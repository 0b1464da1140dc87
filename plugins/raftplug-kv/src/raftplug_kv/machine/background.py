"""Runs range queries that scan many keys in one background thread per process, so that they do not block writes."""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent import futures  # Importing `ThreadPoolExecutor` itself fails once the main thread has ended.
from concurrent.futures import Future
from functools import cache
from threading import Semaphore
from typing import Final

from raftplug_kv.requests import Request

# Each pending query keeps alive every block that writes have replaced since the query was submitted.
_MAX_PENDING: Final = 16


def answer(read: Callable[[], Request]) -> Request | Future[Request]:
    """Run `read` in the background thread, and return its future.

    If too many reads are pending, or the thread is unavailable, run `read` immediately and return its result.
    """
    pool, places = _worker(os.getpid())
    if not places.acquire(blocking=False):
        return read()
    try:
        future = pool.submit(read)
    except RuntimeError:  # The main thread has ended, or no thread can be started.
        places.release()
        return read()
    future.add_done_callback(lambda _: places.release())
    return future


@cache
def _worker(pid: int) -> tuple[futures.ThreadPoolExecutor, Semaphore]:
    """Return this process's single-thread executor, and the semaphore that limits its pending reads.

    `pid` is only the cache key: a forked child inherits no threads, so it needs a new executor.
    """
    return futures.ThreadPoolExecutor(1, "raftplug-kv-ranges"), Semaphore(_MAX_PENDING)
