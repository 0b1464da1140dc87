# cython: language_level=3, binding=False, nonecheck=True, auto_pickle=False, optimize.unpack_method_calls=False
"""The parts of `classes/` that work on each call or each value, compiled from the files that the Python core imports.

`core/manifest.py` lists the same files.  They share one namespace here, so their module-level names must not collide.

This is an extension of its own, so that a process without a `Replicated` class loads nothing of that package.
"""

from __future__ import annotations

cimport cython

cdef extern from *:
    const char *RAFTPLUG_SOURCE_HASH

SOURCE_HASH = RAFTPLUG_SOURCE_HASH.decode()

include "classes/tracking/sizes.py"
include "classes/tracking/commit.py"
include "classes/snapshots.py"
include "classes/capture.py"
include "classes/timers.py"
include "classes/atomic.py"
include "classes/execution.py"
include "classes/keyed/cache.py"
include "classes/keyed/execution.py"
