"""Allocator and garbage collector of a process that runs nothing but a node."""

import atexit
import contextlib
import gc
import os
from typing import Final

_M_ARENA_MAX: Final = -8  # From glibc's malloc.h.


def tune() -> None:
    """Call it before threads are started."""
    # Few objects are in cycles, and a full collection stops all threads: for 0.2 s with a million keys.
    gc.set_threshold(50_000, 20, 100)
    atexit.unregister(gc.freeze)  # A state machine's objects are finalized at the exit.
    # glibc gives each thread a heap.  A state that one thread loads and another overwrites would occupy both.
    with contextlib.suppress(ImportError, OSError, ValueError, AttributeError):
        if "MALLOC_ARENA_MAX" not in os.environ and os.confstr("CS_GNU_LIBC_VERSION"):
            import ctypes

            ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def collect_young() -> None:
    """Call it regularly.  Objects that replace others reach no threshold, and would pile up for one long pause."""
    gc.collect(0)
