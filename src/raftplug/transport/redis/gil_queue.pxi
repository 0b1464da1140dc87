"""Limits how many client threads in one process compete for the GIL when their polls return simultaneously.

A thread that is waiting for the GIL wakes up every 5 ms to request it.  When one change reaches hundreds of watchers,
those wakeups alone would keep all processors busy.  So a client thread first acquires one of a fixed number of locks,
called queues.  A thread that is waiting for such a lock just sleeps.

A single queue is not enough: if another thread is keeping the GIL busy, the clients would wait 5 ms each, in sequence.

A queue's lock is held only while waiting for the GIL, so no Python code runs under it.  Included in `_core.pyx`.
"""

from raftplug.runtime.forks import on_fork

cdef extern from "pythread.h":
    void *PyThread_allocate_lock()
    bint PyThread_acquire_lock_timed(void *lock, long long timeout_us, bint is_interruptible) nogil
    void PyThread_release_lock(void *lock)

cdef enum:
    GIL_QUEUES = 32
    NO_GIL_QUEUE = -1
    LONGEST_QUEUE_US = 1_000_000  # The wait is limited because interpreter shutdown may freeze the lock's holder.

cdef void *gil_queues[GIL_QUEUES]
cdef int last_gil_queue = 0


def reset_gil_queues():
    """Allocate new locks for all queues.  Also runs after a fork, since the child lacks the threads that held them."""
    for queue in range(GIL_QUEUES):
        gil_queues[queue] = PyThread_allocate_lock()


cdef int next_gil_queue() noexcept:
    """Assign a GIL queue to a new client, round-robin.  In a process with few clients, each gets a separate queue."""
    global last_gil_queue
    last_gil_queue = (last_gil_queue + 1) % GIL_QUEUES
    return last_gil_queue


cdef inline void *enter_gil_queue(int queue) noexcept nogil:
    """Wait until the threads ahead in the queue have acquired the GIL.  Returns the lock now held, or NULL if none."""
    cdef void *lock = NULL if queue == NO_GIL_QUEUE else gil_queues[queue]
    return lock if lock != NULL and PyThread_acquire_lock_timed(lock, LONGEST_QUEUE_US, False) else NULL


cdef inline void leave_gil_queue(void *lock) noexcept:
    """Release the queue's lock, so that the next thread can request the GIL.  Call this with the GIL held."""
    if lock != NULL:
        PyThread_release_lock(lock)


reset_gil_queues()
on_fork(reset_gil_queues)
