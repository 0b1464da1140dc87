"""Group commit: the writes of all groups on a node share one transaction, and so one sync (Ongaro 2014 §10.2.2).

There is one transaction at a time.  Replicas with something to write meanwhile are *postponed* to the next one::

    IDLE --- a turn has collected writes ---> COLLECTING ---> COMMITTING --- durable ---> IDLE
    COMMITTING --- the disk is full ---> WAITING_FOR_SPACE --- after a pause ---> COLLECTING

While the disk is fast, the loop's own thread commits, since a hand-over to another thread would cost more than the
commit.  After a slow commit the storage's thread does, so that heartbeats go on, until a commit is fast again.
"""

from collections.abc import Callable
from typing import Any, Final

from raftplug._base.constants import FAST_US, NEVER
from raftplug._base.ids import Name
from raftplug._util.threads import Done, Executor
from raftplug.core import _cy as cython

if not cython.compiled:
    from raftplug.core import Durations
    from raftplug.node.trust.incarnations import Incarnations
    from raftplug.replica.driver import Driver
    from raftplug.storage.interface import Storage, Write

_SPACE_RETRY_US: Final = 1_000_000  # From a commit that found the disk full to the next attempt.

IDLE = cython.declare(cython.longlong, 0)  # No write waits.  Only in this state may a replica give the next one.
COLLECTING = cython.declare(cython.longlong, 1)  # A visit gave writes; their commit begins at the end of the turn.
COMMITTING = cython.declare(cython.longlong, 2)  # The storage writes them.
WAITING_FOR_SPACE = cython.declare(cython.longlong, 3)  # The disk was full and nothing is durable; they are retried.


@cython.final
@cython.cclass
@cython.infer_types(True)
class GroupCommit:
    """Collects the writes of a node's replicas, and commits them.  Only the thread that has the loop uses it.

    Args:
        storage: where to commit.
        incarnations: the latest start of each peer that this node has heard of, by which it refuses outdated copies of
            their directories.  Whenever they have changed, they are written with the next commit.
        durations: gets the time of each commit, most of which is the disk's sync.
        clock: monotonic time, µs.
        executor: runs a commit in the storage's thread.
        executor_here: runs a commit in the loop's own thread; None if no commit may run there.
        committed: called with the error of each commit, or None, by `executor` in any thread.

    Attributes:
        state: IDLE, COLLECTING, COMMITTING or WAITING_FOR_SPACE.
        writes: those that are collected, under way, or waiting for space.
        postponed: replicas that were visited while they could not write; visit them after the commit.
        includes_incarnations: whether the commit writes the incarnations too.  It stays set if the commit fails.
        executor_here: the argument of this name while commits are fast, else None.
        slow_bytes: the bytes of entries and snapshots in all commits that were not fast, which may explain their time.
        was_full: whether the last attempt found the disk full.
        retry_at: when to call `collect` again if nothing else happens, µs; NEVER while no commit waits for space.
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
        self._batch = None  # The arguments for `Storage.commit`, on their way to the thread that commits.
        self.retry_at = NEVER

    @cython.ccall
    def add(self, driver: Driver, write: Write) -> None:
        """Add a write to the next commit; only while idle."""
        self.writes.append((driver, write))

    @cython.ccall
    def postpone(self, driver: Driver) -> None:
        """Have a driver that could not write visited after the commit."""
        self.postponed[driver.group] = driver

    @cython.ccall
    def collect(self, now: cython.longlong) -> None:
        """Close the batch after a turn's visits, if there is something to write.

        The commit begins at once if the storage's thread is to run it.  Otherwise the turn calls `commit_here` later.
        """
        if self.state != IDLE and now < self.retry_at:
            return  # A commit is under way, or waits for space.
        # The storage frees old data a little with each commit, so it needs commits even if no group writes.
        if self.writes or self.includes_incarnations or self._incarnations.has_unstored or self._storage.is_reclaiming:
            self.state = COLLECTING
            self.retry_at = NEVER
            if self.executor_here is None:
                self._commit(self._executor, self._committed)

    @cython.ccall
    def commit_here(self, committed: Done) -> None:
        """Commit in this thread what is collected.  The turn may end here: see `LoopThread`."""
        if self.executor_here is not None:
            self._commit(self.executor_here, committed)

    @cython.ccall
    def finish(self) -> tuple[list[tuple[Driver, Write]], dict[Name, Driver]]:
        """End a commit that has succeeded.  Return its writes, which are durable now, and the postponed replicas."""
        writes = self.writes
        postponed = self.postponed
        self.state = IDLE
        self.writes = []
        self.postponed = {}
        self.includes_incarnations = False
        self.was_full = False
        return writes, postponed

    def drop_snapshots(self, reason: str) -> list[Driver]:
        """After the disk was full, take the data of snapshots out of the writes, and try again at once.

        A snapshot can be made later, but without its log a replica cannot work.

        Returns: the replicas whose snapshots were dropped; none if there were none, and nothing is tried again.
        """
        drivers = [driver for driver, write in self.writes if write.room]
        if drivers:
            self.writes = [(driver, driver.compaction.refuse(write, reason)) for driver, write in self.writes]
            self.state = WAITING_FOR_SPACE
            self.retry_at = 0
        return drivers

    def wait_for_space(self) -> list[Driver]:
        """After the disk was full, plan another attempt in a second.  Return the replicas that are held up by it."""
        self.state = WAITING_FOR_SPACE
        self.retry_at = self._clock() + _SPACE_RETRY_US
        self.was_full = True
        writers = [driver for driver, _ in self.writes]
        # The commit may have held nothing but incarnations, and then only postponed replicas wait for its end.
        return list(dict.fromkeys([*writers, *self.postponed.values()]))

    @cython.cfunc
    def _commit(self, executor: Executor, committed: Done) -> None:
        """Begin the commit.  Its job gets copies of all it needs, since it may run in another thread."""
        self.state = COMMITTING
        writes = [write for _, write in self.writes]
        heard = None  # The incarnations, if they are to be written.
        if self.includes_incarnations or self._incarnations.has_unstored:
            self.includes_incarnations = True
            heard = self._incarnations.take_unstored()
        self._batch = writes, heard
        executor(self._job, committed)

    def _write(self) -> None:
        """Write the batch, in any thread, and choose the thread of the next commit by the time that this one took."""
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
        """Add the size of a slow commit to `slow_bytes`, so that `DiskSpeed` does not blame the disk for it."""
        for write in writes:
            self.slow_bytes += len(write.block)
            for piece in write.pieces:
                self.slow_bytes += len(piece.data)
