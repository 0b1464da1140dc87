"""`Ready`, the output of the rules: a part of `_core.pyx`.  `log.py` is the counterpart.

The rules do no I/O.  Once in each turn, `Raft.ready` returns what the driver must send, write and answer.
"""


@cython.final
@cython.no_gc  # Nothing that it holds refers back to it.
@cython.freelist(8)
cdef class Ready:
    """The work of one turn: each `Ready` is handled once."""

    cdef readonly object messages  # To send at once.

    # If `write` is set, these are written in one transaction.  `block` replaces the log from the index `first` on.
    cdef readonly object write, vote, snapshot
    cdef readonly long long term, first
    cdef readonly bytes block

    cdef readonly object reads  # Each with the index that must be applied before it is answered.
    cdef readonly object failed_reads  # This replica can no longer answer them.
    cdef readonly object truncated  # The entries that those of another leader have replaced.

    def __cinit__(self):
        """Make one without work.  Empty fields are tuples, so that no list is allocated for them."""
        self.messages = ()
        self.write = False
        self.block = b""
        self.reads = ()
        self.failed_reads = ()
        self.truncated = ()

    def __init__(self):
        pass  # Without this method, Cython would accept and ignore any arguments.

    def __reduce__(self):
        raise refusals.copied(self)


cdef inline Ready new_ready():
    """Return `Ready()` for compiled callers, without the call of `__init__` through Python."""
    return Ready.__new__(Ready)
