"""Makes C variables of the constants that the hot path compares with: a part of `_core.pyx`.

The values are in `_base/constants.py`.  When an included file imports a name that is declared here, the import assigns
the C variable.  A comparison then needs neither a look-up in the module nor a Python object.

A name that is declared here, and that no included file imports, is 0.
"""

# Kinds of entries.
cdef int NOOP, TRANSITION, SESSION_TRANSITION, SESSION_OPEN, CONFIGURATION
# Kinds of messages between replicas.
cdef int PRE_VOTE, PRE_VOTE_RESPONSE, VOTE, VOTE_RESPONSE, APPEND, APPEND_RESPONSE, SNAPSHOT, TIMEOUT_NOW
cdef int LAST_MESSAGE_KIND
# Other kinds of items in a frame, and codes of replies.
cdef int NODE_HEARTBEAT, DISPLACED, RENEW, REQUEST, REPLY
cdef int OK, FAILED
# Roles of a replica, and states of the replication to a follower.
cdef int FOLLOWER, PRE_CANDIDATE, CANDIDATE, LEADER
cdef int PROBE, REPLICATE, INSTALL
# Sizes, limits and durations.
cdef int ENTRY_HEADER_BYTES
cdef long long HIGHEST, NEVER, FAST_US, SLOW_US, JOB_ENTRIES, PUT_OFF_ENTRIES, PUT_OFF_US

from raftplug._base.constants import LAST_MESSAGE_KIND, PROBE

cdef long long LARGEST = 0x7FFFFFFFFFFFFFFF  # Of any index, term or counter: each must fit into a `long long`.
cdef long long LARGEST_INDEX = refusals.LARGEST_INDEX

cdef enum:
    BLOCK_BYTES = 4096  # What a disk writes or loses as a whole.  It is repeated here, so that the compiler knows it.
