"""Prevents a fork from overlapping with a TLS handshake in another thread.

OpenSSL takes process-wide locks while it loads certificates or performs a handshake.  If another thread forks at that
moment, the locks stay held in the child, whose first TLS connection then hangs forever.  A client reconnects whenever
it loses its server, so a program cannot know when it is safe to fork.  Therefore a fork waits for the handshakes in
progress, and new handshakes wait for the fork.

Each side first registers itself and then checks for the other.  Both poll instead of using a lock, which the child
could itself inherit in the locked state.  Threads are identified by their native ids, since two greenlets of one thread
are never inside OpenSSL at the same time.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from threading import get_native_id
from typing import Final

from raftplug.runtime import forks

_MAX_WAIT_S: Final = 3.0  # A handshake that takes longer is waiting for the network, and holds no lock meanwhile.
_MAX_EXIT_WAIT_S: Final = 1.0  # Shorter, since an unresponsive server delays every command's exit by this long.
_POLL_S: Final = 0.001

# The handshakes and the forks in progress.  Each maps a native thread id to when the other side stops waiting for it.
_blocks: dict[int, float] = {}
_forks: dict[int, float] = {}


@contextmanager
def postponed() -> Iterator[None]:
    """Make a fork in another thread wait until the `with` block ends, for up to three seconds.

    Use this around a TLS handshake in a background thread, so that a child cannot inherit a held OpenSSL lock.  Do not
    nest it.
    """
    own = get_native_id()
    try:
        while True:
            _blocks[own] = time.monotonic() + _MAX_WAIT_S
            if not _has_other_thread(_forks):
                break
            _blocks.pop(own, None)
            time.sleep(_POLL_S)
        yield
    finally:
        _blocks.pop(own, None)


def _has_other_thread(side: dict[int, float]) -> bool:
    return any(thread != get_native_id() and time.monotonic() < until for thread, until in side.copy().items())


def _before_fork() -> None:
    _forks[get_native_id()] = time.monotonic() + 2 * _MAX_WAIT_S  # Covers the wait below, and then the fork.
    while _has_other_thread(_blocks):
        time.sleep(_POLL_S)


def before_exit() -> None:
    """At process exit, wait briefly for the TLS handshakes in progress, and hold back new ones.

    OpenSSL frees its global state at exit, which would crash a handshake that is still running.
    """
    began = time.monotonic()
    _forks[get_native_id()] = began + 2 * _MAX_WAIT_S
    while _has_other_thread(_blocks) and time.monotonic() < began + _MAX_EXIT_WAIT_S:
        time.sleep(_POLL_S)


def _after_fork() -> None:
    _forks.pop(get_native_id(), None)


forks.on_fork(_blocks.clear)
forks.on_fork(_forks.clear)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork)
