"""Group commit: the writes of all groups on a node share one transaction, and so one sync (Ongaro 2014 §10.2.2).

One transaction runs at a time.  Replicas that have something to write meanwhile are *postponed* until the next one::

    IDLE --- a loop iteration has collected writes ---> COLLECTING ---> COMMITTING --- durable ---> IDLE
    COMMITTING --- the disk is full ---> WAITING_FOR_SPACE --- after a pause ---> COLLECTING

While the disk is fast, the event loop thread commits, since passing the job to another thread would cost more than the
commit.  After a slow commit, the storage thread takes over so that heartbeats continue, until a commit is fast again.
"""

from collections.abc import Callable
from typing import Any, Final

from raftplug.base.constants import FAST_US, NEVER
from raftplug.base.ids import Name
from raftplug.core import _cy as cython
from raftplug.runtime.threads import Done, Executor

if not cython.compiled:
    from raftplug.core import Durations
    from raftplug.node.trust.incarnations import Incarnations
    from raftplug.replica.driver import Driver
    from raftplug.storage.interface import Storage, Write

_SPACE_RETRY_US: Final = 1_000_000  # The delay before retrying a commit that found the disk full.

IDLE = cython.declare(cython.longlong, 0)  # No write is pending.  Replicas may add writes only in this state.
COLLECTING = cython.declare(cython.longlong, 1)  # Writes were added; the commit starts at the end of the iteration.
COMMITTING = cython.declare(cython.longlong, 2)  # The storage is writing the batch.
WAITING_FOR_SPACE = cython.declare(cython.longlong, 3)  # The disk was full, so nothing is durable; a retry follows.


@cython.final
@cython.cclass
@cython.infer_types(True)
class GroupCommit:
    """Collects the writes of a node's replicas, and commits them in one transaction.  Event loop thread only.

    Args:
        storage: the storage to write to.
        incarnations: each peer's latest known startup, which this node uses to refuse stale copies of the peer's data
            directory.  Any change to them is written with the next commit.
        durations: records the duration of each commit, most of which is the disk sync.
        clock: monotonic time, µs.
        executor: runs a commit in the storage thread.
        executor_here: runs a commit in the event loop thread; None if commits must not run there.
        committed: called by `executor`, in any thread, after each commit, with the error or None.

    Attributes:
        state: IDLE, COLLECTING, COMMITTING or WAITING_FOR_SPACE.
        writes: the writes that are collected, being committed, or waiting for disk space.
        postponed: the replicas that were visited while they could not write.  Visit them again after the commit.
        includes_incarnations: whether the commit also writes the incarnations.  It stays set if the commit fails.
        executor_here: the `executor_here` argument while commits are fast, otherwise None.
        slow_bytes: the total size of the entries and snapshots in all slow commits, which may explain their duration.
        was_full: whether the last attempt found the disk full.
        retry_at: when to call `collect` again at the latest, µs; NEVER unless a commit is waiting for disk space.
    """

    state: int = cython.declare(cython.longlong, visibility="readonly")
    writes: list[tuple[Driver, Write]] = cython.declare(list, visibility="readonly")
    postponed: dict[Name, Driver] = cython.declare(dict, visibility="readonly")
    includes_incarnations: bool = cython.declare(cython.bint, visibility="readonly")
    durations: Durations = cython.declare(Durations, visibility="readonly")
    executor_here: Executor | None = cython.declare(object, visibility="readonly")
    slow_bytes: int = cython.declare(cython.longlong, visibility="readonly")
    was_full: bool = cython.declare(cython.bint, visibility="readonly")
    retry_at: int = cython.declare(cython.longlong, visibility="readonly")
    _storage: Storage
    _incarnations: Incarnations
    _clock: Callable[[], int]
    _executor: Executor
    _executor_here: Executor | None
    _committed: Done
    _batch: Any
    _job: Any

    def __init__(
        self,
        storage: Storage,
        incarnations: Incarnations,
        durations: Durations,
        *,
        clock: Callable[[], int],
        executor: Executor,
        executor_here: Executor | None,
        committed: Done,
    ) -> None:
        self.state = IDLE
        self.writes = []
        self.postponed = {}
        self.includes_incarnations = False
        self.was_full = False
        self.durations = durations
        self.slow_bytes = 0
        self._storage = storage
        self._incarnations = incarnations
        self._clock = clock
        self._executor = executor
        self.executor_here = self._executor_here = executor_here
        self._committed = committed
        self._job = self._write  # Bound once, to save an allocation for each commit.
        self._batch = None  # Passes the arguments for `Storage.commit` to the committing thread.
        self.retry_at = NEVER

    @cython.ccall
    def add(self, driver: Driver, write: Write) -> None:
        """Add a write to the next commit.  The state must be IDLE."""
        self.writes.append((driver, write))

    @cython.ccall
    def postpone(self, driver: Driver) -> None:
        """Remember a replica that cannot write during the current commit, so that it is visited after that commit."""
        self.postponed[driver.group] = driver

    @cython.ccall
    def collect(self, now: cython.longlong) -> None:
        """Close the batch of writes, if there is anything to write.  Call it after the replicas have added theirs.

        While commits are slow, they run in the storage thread, and this method starts the commit immediately.  While
        they are fast, the event loop calls `commit_here` later in the iteration.
        """
        if self.state != IDLE and now < self.retry_at:
            return  # A commit is in progress, or is waiting for disk space.
        # The storage frees a little old data with each commit, so it needs commits even if no group writes.
        if self.writes or self.includes_incarnations or self._incarnations.has_unstored or self._storage.is_reclaiming:
            self.state = COLLECTING
            self.retry_at = NEVER
            if self.executor_here is None:
                self._commit(self._executor, self._committed)

    @cython.ccall
    def commit_here(self, committed: Done) -> None:
        """Commit the collected writes in the calling thread, which runs the event loop.

        If the commit blocks, another thread takes over the event loop, and an exception aborts the caller's iteration:
        see `LoopThread`.
        """
        if self.executor_here is not None:
            self._commit(self.executor_here, committed)

    @cython.ccall
    def finish(self) -> tuple[list[tuple[Driver, Write]], dict[Name, Driver]]:
        """Reset the state after a successful commit.

        Returns: the writes that are now durable, and the replicas that could not write during the commit.
        """
        writes = self.writes
        postponed = self.postponed
        self.state = IDLE
        self.writes = []
        self.postponed = {}
        self.includes_incarnations = False
        self.was_full = False
        return writes, postponed

    def drop_snapshots(self, reason: str) -> list[Driver]:
        """Handle a full disk by removing the snapshot data from the pending writes, and retrying immediately.

        A snapshot can be taken later, but a replica cannot work without writing its log.

        Returns: the replicas whose snapshots were dropped.  If the list is empty, no retry was scheduled.
        """
        drivers = [driver for driver, write in self.writes if write.room]
        if drivers:
            self.writes = [(driver, driver.compaction.refuse(write, reason)) for driver, write in self.writes]
            self.state = WAITING_FOR_SPACE
            self.retry_at = 0
        return drivers

    def wait_for_space(self) -> list[Driver]:
        """Handle a full disk by scheduling a retry in one second.  Return the replicas that have to wait for it."""
        self.state = WAITING_FOR_SPACE
        self.retry_at = self._clock() + _SPACE_RETRY_US
        self.was_full = True
        writers = [driver for driver, _ in self.writes]
        # Include the replicas that are waiting to add a write.  They may be the only ones, since a commit may contain
        # nothing but the node's record of its peers' startups.
        return list(dict.fromkeys([*writers, *self.postponed.values()]))

    @cython.cfunc
    def _commit(self, executor: Executor, committed: Done) -> None:
        """Start the commit.  The job gets copies of everything it needs, since it may run in another thread."""
        self.state = COMMITTING
        writes = [write for _, write in self.writes]
        # The latest known incarnation of each peer; None if this commit need not store them.
        heard = None
        if self.includes_incarnations or self._incarnations.has_unstored:
            self.includes_incarnations = True
            heard = self._incarnations.take_unstored()
        self._batch = writes, heard
        executor(self._job, committed)

    def _write(self) -> None:
        """Write the batch to the storage.  May run in any thread.

        If this commit is fast, the next one may run in the event loop thread.  Otherwise it runs in the storage thread.
        """
        writes, heard = self._batch
        self._batch = None
        began: cython.longlong = self._clock()
        self._storage.commit(writes, heard)
        ended: cython.longlong = self._clock()
        if ended - began <= FAST_US:
            self.executor_here = self._executor_here
        else:
            self.executor_here = None
            self._count_bytes(writes)
        self.durations.add(ended - began)

    def _count_bytes(self, writes: list[Write]) -> None:
        """Add a slow commit's size to `slow_bytes`, so that `DiskSpeed` does not blame the disk for a large write."""
        for write in writes:
            self.slow_bytes += len(write.block)
            for piece in write.pieces:
                self.slow_bytes += len(piece.data)
