"""What a leader knows of each follower's log, and how far a majority has got: a part of `_core.pyx`.

`Raft._on_append_response` in `raft.py` updates a `Progress`, and `Raft._advance_commit` commits by `quorum_match`.
`log.py` is the counterpart, and documents each attribute.
"""

cdef enum:
    MAX_VOTERS_ON_STACK = 16  # `quorum_match` allocates memory only for more.


@cython.final
@cython.trashcan(True)  # `peer` may be any object, so these can form a chain.  Free it without recursion.
cdef class Progress:
    """A leader's state of the replication to one peer.  All numbers are ints in [0, 2^63); times are microseconds."""

    cdef public object peer
    cdef public long long match, next  # The last index that is durable at the peer, and the next one to send.
    cdef public long long state, pending_snapshot, commit
    cdef public long long asked, round, since  # Read rounds.
    cdef public long long contact, sent  # The times of its last answer, and of the last offer of a snapshot.
    cdef public long long doubted, lost  # For a peer that seems to have lost entries which it had acknowledged.
    cdef public bint paused

    # A queue of the appends in flight, by the index after the last entry of each, ascending.  It has `_count`
    # elements from `_ends[_first]` on, in an array of `_capacity`.
    cdef long long *_ends
    cdef Py_ssize_t _first, _count, _capacity

    def __cinit__(self):
        """Begin with an empty queue.  Cython has set all other fields to 0 or None."""
        self._ends = NULL

    def __dealloc__(self):
        PyMem_RawFree(self._ends)

    def __init__(self, peer, next, now):
        cdef long long next_index = whole("next", next)
        cdef long long time = whole("now", now)
        self.peer = peer
        self.match = 0
        self.next = next_index
        self.state = PROBE
        self.pending_snapshot = 0
        self.commit = 0
        self.asked = 0
        self.round = 0
        self.since = 0
        self.doubted = 0
        self.lost = 0
        self.contact = time
        self.sent = time
        self.paused = False
        self._first = 0
        self._count = 0

    cpdef advance(self, end):
        """Record an append with the entries up to `end`, exclusive, as sent."""
        self._advance(whole("end", end))

    cdef int _advance(self, long long end) except -1:
        self.in_flight()  # This drops the appends that are over.
        if self._first + self._count == self._capacity:
            self.make_room()
        self._ends[self._first + self._count] = end
        self._count += 1
        self.next = end
        return 0

    cdef int make_room(self) except -1:
        """Free the place after the queue's last element: move the queue to the front, or else enlarge the array."""
        cdef Py_ssize_t capacity = 2 * self._capacity + 2
        cdef long long *resized
        if self._first:
            memmove(self._ends, self._ends + self._first, self._count * sizeof(long long))
            self._first = 0
            return 0
        resized = <long long *>PyMem_RawRealloc(self._ends, capacity * sizeof(long long))
        if resized == NULL:
            raise MemoryError()
        self._ends = resized
        self._capacity = capacity
        return 0

    cpdef long long in_flight(self) except -1:
        """The number of appends whose entries are not known to be durable at the peer."""
        while self._count and self._ends[self._first + self._count - 1] > self.next:
            self._count -= 1  # The newest was lost: the entries from `next` on are sent again.
        while self._count and self._ends[self._first] - 1 <= self.match:
            self._first += 1  # The oldest is acknowledged.
            self._count -= 1
        if not self._count:
            self._first = 0
        return self._count

    def __setattr__(self, name, value):
        if name in refusals.PROGRESS_FIELDS and name not in ("peer", "paused"):
            value = attribute_number(name, value)
        PyObject_GenericSetAttr(self, name, value)

    def __delattr__(self, name):
        raise refusals.deleted(name)

    def __repr__(self):
        return refusals.describe(self, refusals.PROGRESS_FIELDS)

    def __reduce__(self):
        raise refusals.copied(self)


@cython.boundscheck(False)  # The only index into a Python object is the loop's, which is within the tuple.
@cython.wraparound(False)
cdef long long quorum_match(tuple voters, dict peers, object own_id, long long stable) except -1:
    """Return the last index that a majority of `voters` is known to have on disk: the lower median of their indexes.

    `peers` has the `Progress` of each other member.  The leader itself, `own_id`, has entries up to `stable` on disk.
    """
    cdef Py_ssize_t count = len(voters)
    cdef Py_ssize_t i, gap
    cdef Progress progress
    cdef object voter, known
    cdef long long match
    cdef long long[MAX_VOTERS_ON_STACK] on_stack
    cdef long long *matches = on_stack
    if count > MAX_VOTERS_ON_STACK:
        matches = <long long *>PyMem_RawRealloc(NULL, <size_t>count * sizeof(long long))
        if matches == NULL:
            raise MemoryError()
    try:
        for i in range(count):
            voter = voters[i]
            # `peers` never has the leader.  So ids need a costly comparison only if the look-up finds nothing.
            known = None if voter is own_id else peers.get(voter)
            if known is not None:
                progress = known
                match = progress.match
            elif voter is own_id or voter == own_id:
                match = stable
            else:
                raise KeyError(voter)
            # Insertion sort, ascending: a group has few voters.
            gap = i
            while gap > 0 and matches[gap - 1] > match:
                matches[gap] = matches[gap - 1]
                gap -= 1
            matches[gap] = match
        return matches[(count - 1) // 2]
    finally:
        if matches != on_stack:
            PyMem_RawFree(matches)
