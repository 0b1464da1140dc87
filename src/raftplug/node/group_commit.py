"""Group commit: one transaction for the writes of all groups, one transaction at a time (Ongaro 2014 §10.2.2)."""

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
    """The writes of a node's replicas on their way to the disk.  Only the thread that has the loop uses it.

    Args:
        storage: where to commit.
        incarnations: written with the next commit whenever they changed.
        durations: of the commits, most of which is the disk's sync.
        clock: monotonic time, µs.
        executor: runs a commit.
        executor_here: runs a commit in the loop's own thread while commits are fast; None: no commit runs there.
        committed: called with the error of each commit or None; by the executor, in any thread.

    Attributes:
        state: one of the four above.
        writes: those that are collected, under way, or waiting for space.
        postponed: replicas that were visited while they could not write; visit them after the commit.
        includes_incarnations: whether the commit writes these, too.
        executor_here: as given while commits are fast, else None.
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
        self.includes_incarnations = self.was_full = False
        self.durations = durations
        self.slow_bytes = 0
        self._storage = storage
        self._incarnations = incarnations
        self._clock = clock
        self._executor = executor
        self.executor_here = self._executor_here = executor_here
        self._committed = committed
        self._job = self._write
        self._batch = None  # The arguments of the commit in flight.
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
        """End a visit at `now`, µs: if there is something to write, begin the commit, or leave it to `commit_here`."""
        if self.state != IDLE and now < self.retry_at:
            return
        if self.writes or self.includes_incarnations or self._incarnations.unkept or self._storage.is_reclaiming:
            self.state, self.retry_at = COLLECTING, NEVER
            if self.executor_here is None:
                self._commit(self._executor, self._committed)

    @cython.ccall
    def commit_here(self, committed: Done) -> None:
        """Commit in this thread what is collected.  The turn may end here: see `LoopThread`."""
        if self.executor_here is not None:
            self._commit(self.executor_here, committed)

    @cython.ccall
    def finish(self) -> tuple[list[tuple[Driver, Write]], dict[Name, Driver]]:
        """The commit succeeded: returns `writes`, which are durable, and `postponed`, and begins with none of them."""
        writes, postponed = self.writes, self.postponed
        self.state, self.writes, self.postponed, self.includes_incarnations = IDLE, [], {}, False
        self.was_full = False
        return writes, postponed

    def drop_snapshots(self, reason: str) -> list[Driver]:
        """The disk was full: if the writes hold pieces, try again at once without them.  Returns their replicas."""
        drivers = [driver for driver, write in self.writes if write.room]
        if drivers:
            self.writes = [(driver, driver.compaction.refuse(write, reason)) for driver, write in self.writes]
            self.state, self.retry_at = WAITING_FOR_SPACE, 0
        return drivers

    def wait_for_space(self) -> list[Driver]:
        """The disk was full: try again in a second.  Returns the replicas that have something to write."""
        self.state, self.retry_at = WAITING_FOR_SPACE, self._clock() + _SPACE_RETRY_US
        self.was_full = True
        # The commit may have held nothing but incarnations, and replicas wait for its end.
        return list(dict.fromkeys([*(driver for driver, _ in self.writes), *self.postponed.values()]))

    @cython.cfunc
    def _commit(self, executor: Executor, committed: Done) -> None:
        self.state = COMMITTING
        writes, heard = [write for _, write in self.writes], None
        if self.includes_incarnations or self._incarnations.unkept:
            self.includes_incarnations = True
            heard = self._incarnations.take_unkept()
        self._batch = writes, heard
        executor(self._job, committed)

    def _write(self) -> None:
        """The job of a commit, in any thread.  After a slow one the next runs in the storage's thread."""
        (writes, heard), self._batch = self._batch, None
        began: cython.longlong = self._clock()
        self._storage.commit(writes, heard)
        ended: cython.longlong = self._clock()
        self.executor_here = self._executor_here if ended - began <= FAST_US else None
        if ended - began > FAST_US:
            self._count_bytes(writes)
        self.durations.add(ended - began)

    def _count_bytes(self, writes: list[Write]) -> None:
        for write in writes:
            self.slow_bytes += len(write.block)
            for piece in write.pieces:
                self.slow_bytes += len(piece.data)
