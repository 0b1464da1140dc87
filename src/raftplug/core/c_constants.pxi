"""Declares the constants that the hot path compares with as C variables.  Part of `_core.pyx`.

The values are in `base/constants.py`.  When an included file imports a name that is declared here, the import assigns
the C variable.  A comparison then needs neither a module lookup nor a Python object.

A name that is declared here but that no included file imports has the value 0.
"""

# Kinds of entries.
cdef int NOOP, TRANSITION, SESSION_TRANSITION, SESSION_OPEN, CONFIGURATION
# Kinds of messages between replicas.
cdef int PRE_VOTE, PRE_VOTE_RESPONSE, VOTE, VOTE_RESPONSE, APPEND, APPEND_RESPONSE, SNAPSHOT, TIMEOUT_NOW
cdef int LAST_MESSAGE_KIND
# Other kinds of items in a frame, and codes of replies.
cdef int NODE_HEARTBEAT, DISPLACED, RENEW, REQUEST, REPLY
cdef int OK, FAILED
# Roles of a replica, and replication states of a follower.
cdef int FOLLOWER, PRE_CANDIDATE, CANDIDATE, LEADER
cdef int PROBE, REPLICATE, INSTALL
# Sizes, limits and durations.
cdef int ENTRY_HEADER_BYTES
cdef long long HIGHEST, NEVER, FAST_US, SLOW_US, JOB_ENTRIES, PUT_OFF_ENTRIES, PUT_OFF_US

from raftplug.base.constants import LAST_MESSAGE_KIND, PROBE

cdef long long LARGEST = 0x7FFFFFFFFFFFFFFF  # The largest index, term or counter that fits into a `long long`.
cdef long long LARGEST_INDEX = refusals.LARGEST_INDEX

cdef enum:
    BLOCK_BYTES = 4096  # The unit that a disk writes or loses.  Repeated here as a compile-time constant.
