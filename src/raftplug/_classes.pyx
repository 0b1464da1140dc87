# cython: language_level=3, binding=False, nonecheck=True, auto_pickle=False, optimize.unpack_method_calls=False
"""The second extension: the parts of `classes/` that run for each call of a `Replicated` class, or for each value.

To follow a call, begin at `Executor` in classes/execution.py.  The Python core imports the same files.  Each of them
ends with `core.use_compiled`, which replaces its classes by those of this module.  So this module must import nothing
that imports one of these files: that importer would get the classes before they are replaced.

The included files share one namespace, so a module-level name must mean the same in each.

It is separate from `_core.pyx`, so that a process without a `Replicated` class loads nothing of `classes/`.
"""

from __future__ import annotations

cimport cython

cdef extern from *:
    const char *RAFTPLUG_SOURCE_HASH  # setup.py defines it: see `source_hash` in core/manifest.py.

SOURCE_HASH = RAFTPLUG_SOURCE_HASH.decode()

# After a call: the size of the state, and the checksum of its changes.
include "classes/tracking/sizes.py"
include "classes/tracking/commit.py"

# Reading and writing snapshots.
include "classes/snapshots.py"
include "classes/capture.py"

# Executing calls, reads and timers, each wholly or not at all.
include "classes/timers.py"
include "classes/atomic.py"
include "classes/execution.py"

# Classes with one object for each key.
include "classes/keyed/cache.py"
include "classes/keyed/execution.py"
