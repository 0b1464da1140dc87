"""Tunes the allocator and the garbage collector for a process that runs nothing but a node, and measures its heap."""

from __future__ import annotations

import atexit
import contextlib
import gc
import os
import sys
from typing import Final, NamedTuple

from raftplug.runtime import overhead

_M_ARENA_MAX: Final = -8  # From glibc's malloc.h.
_NEVER: Final = 2**31 - 1


class Heap(NamedTuple):
    """The size of this process's heap, in two measures.  Either is 0 if it is unknown.

    Attributes:
        blocks: the number of Python's allocations.  It predicts the time of a full collection, but ignores sizes.
        resident: the resident bytes, without mapped files.  They hardly fall when small objects are freed.
    """

    blocks: int
    resident: int

    @classmethod
    def measure(cls) -> Heap:
        """Return the current size."""
        return cls(sys.getallocatedblocks(), resident_bytes())


def tune() -> None:
    """Make garbage collections rare, and limit glibc to one heap.  Call this before starting any thread."""
    # A full collection pauses all threads (0.2 s with a million keys), so only `collector.Collector` starts one.
    gc.set_threshold(50_000, 2, _NEVER)
    overhead.collects_itself = True
    atexit.unregister(gc.freeze)  # Let a state machine's objects be finalized at exit.
    # By default glibc gives each thread its own heap.  If one thread loads the state and another overwrites it, the
    # state would take up memory in both heaps.
    if "MALLOC_ARENA_MAX" not in os.environ:
        _call_glibc("mallopt", _M_ARENA_MAX, 1)


def resident_bytes() -> int:
    """Return this process's resident bytes without mapped files, or 0 if that is unknown, as outside Linux."""
    with contextlib.suppress(OSError, ValueError), open("/proc/self/statm", "rb") as file:
        _, pages, pages_of_files, *_ = map(int, file.read().split())
        return (pages - pages_of_files) * os.sysconf("SC_PAGE_SIZE")
    return 0


def release_free_pages() -> None:
    """Return freed memory to the operating system, so that it no longer counts as resident."""
    _call_glibc("malloc_trim", 0)


def _call_glibc(name: str, *arguments: int) -> None:
    """Call a function of the C library, if that is glibc."""
    with contextlib.suppress(ImportError, OSError, ValueError, AttributeError):
        if os.confstr("CS_GNU_LIBC_VERSION"):
            import ctypes

            getattr(ctypes.CDLL(None), name)(*arguments)
