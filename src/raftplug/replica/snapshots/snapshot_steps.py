"""Runs the iterator of a snapshot in short steps, between commits or beside them.

A step is a job of the loop's executor, so one that blocks does not hold up heartbeats.  It is not the state machine's
job: entries are applied meanwhile.  A slow iterator moves to a thread of its own.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftplug._base.constants import SLOW_US
from raftplug._base.statuses import Status
from raftplug._util.threads import Executor
from raftplug.errors import Unavailable
from raftplug.replica.apply.pace import Pace
from raftplug.replica.environment import Context
from raftplug.storage.interface import Piece
from raftplug.storage.snapshot_format import SnapshotBuilder

_STEP_BYTES: Final = 1 << 20
_MOST_BYTES: Final = 4 << 20  # Of a step that has to keep up with the log.
_LONGEST_US: Final = 20_000  # Of such a step.
_AHEAD: Final = 4  # Bytes of snapshot per byte of applied entries: the log grows by a quarter of it meanwhile.
_AHEAD_ON_DISK: Final = 16  # The disk holds that growth three times: beside each of two snapshots, and in SQLite's log.
_OWED_BYTES: Final = 64 << 10  # A pause ends when the snapshot is behind by so much.
_PAUSE_US: Final = 5_000  # Between two steps while the group is busy.
_OBJECTS_PAUSE_US: Final = 1_000  # The same for Python objects, of which a step takes only a few KB.
_BUSY_US: Final = 50_000  # How long a group counts as busy after an entry.


class SnapshotSteps:
    """Paces the snapshots of one replica: at full speed in an idle group, in proportion to the log in a busy one.

    Args:
        context: see `Context`.
        is_on_disk: whether the state is.
        has_objects: whether it is one `Replicated` instance.

    Attributes:
        is_running: whether a step has begun and not ended.
    """

    def __init__(self, context: Context, is_on_disk: bool = False, has_objects: bool = False) -> None:
        self._ahead = _AHEAD_ON_DISK if is_on_disk else _AHEAD
        self._pause_us = _OBJECTS_PAUSE_US if has_objects else _PAUSE_US
        self.is_running = False
        self._context = context
        self._raft = context.raft
        self._clock = context.environment.clock
        self._pace = Pace(self._clock, 2 * SLOW_US, context.environment.used)
        self._applied = 0  # When the last step began.
        self._busy_until = 0

    @property
    def is_urgent(self) -> bool:
        """Whether no entries are applied any more, so that no step waits for them, nor for other processes."""
        return self._context.standing.has(Status.STOPPING)

    def is_due(self, making: SnapshotBuilder, applied: int) -> bool:
        """Whether to run a step now.  Entries that wait get a job between any two steps."""
        if self.is_running or making.ready or making.is_complete:
            return False
        if self.is_urgent:
            return True
        if applied == self._applied and self._raft.applicable() > applied and self._context.standing.may_apply:
            return False
        return not making.paused_until or self._owed(making, applied) >= _OWED_BYTES

    def run(self, making: SnapshotBuilder, applied: int, then: Callable[[BaseException | None], None]) -> None:
        """Run a step, then call `then` in the loop's thread with what the iterator raised, or None."""
        owed, pace = min(self._owed(making, applied), _MOST_BYTES), self._pace
        budget_us = self._context.settings.apply_budget_us
        if owed:
            self._busy_until = self._raft.now + _BUSY_US
        is_busy = self._raft.now < self._busy_until and not self.is_urgent
        if self.is_urgent:
            budget_us = max(budget_us, _LONGEST_US)
        pieces: list[Piece] = []

        def step() -> None:
            began, before = self._clock(), making.taken

            def is_over() -> bool:
                took, size = pace.did() - began, making.taken - before
                if size < owed:
                    return bool(took >= _LONGEST_US)
                return bool(size >= _STEP_BYTES or took >= (budget_us // 2 if is_busy else budget_us))

            pace.begin()
            pieces.extend(making.step(is_over))
            pace.end()

        def done(error: BaseException | None) -> None:
            self.is_running = False
            pace.judge()
            if error is None:
                making.hand_over(pieces)
                making.paused_until = self._clock() + self._pause_us if is_busy else 0
            then(error)

        self.is_running, self._applied = True, applied
        self._executor()(step, done)

    def _owed(self, making: SnapshotBuilder, applied: int) -> int:
        """The bytes of snapshot that the entries since the last step call for."""
        return self._ahead * int(self._raft.log.bytes_between(max(self._applied, making.index) + 1, applied + 1))

    def _executor(self) -> Executor:
        environment = self._context.environment
        if self._pace.on_thread and environment.snapshot_thread is not None:
            try:
                return environment.snapshot_thread(self._context.group)
            except Unavailable:
                self._pace.stay()
        return environment.executor
