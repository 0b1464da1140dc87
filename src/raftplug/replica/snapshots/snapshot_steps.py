"""Serializes a snapshot in short steps, so that a large state does not stall writes.

The state machine returns its captured state as an iterator of bytes, and each step consumes part of it.  Steps
compete with entries for the interpreter.  An idle group runs them back to back.  A busy group pauses between steps, but
the snapshot must also finish before the log has grown much.  So each applied entry adds to a *debt* of snapshot bytes,
which cuts the pause short and lengthens the next step.  Small but slow entries lengthen it by the time that they took.
A step pays off only so much debt, so a burst can still outrun it.  `backpressure` prevents that if disk space is short.

A step runs as a job on the event loop's executor, so a step that blocks does not delay heartbeats.  It is not a state
machine job, so entries are applied in the meantime.  A slow iterator is moved to a dedicated thread.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftplug.base.constants import SLOW_US
from raftplug.base.settings import short_budget_us
from raftplug.base.statuses import Status
from raftplug.errors import Unavailable
from raftplug.replica.apply.pace import Pace
from raftplug.replica.environment import Context
from raftplug.runtime.threads import Executor
from raftplug.storage.interface import Piece
from raftplug.storage.snapshot_format import SnapshotBuilder

_STEP_BYTES: Final = 1 << 20  # An ordinary step ends after this many bytes.
_CATCH_UP_BYTES: Final = 4 << 20  # The most debt that one step pays off.
_CATCH_UP_US: Final = 20_000  # The longest that a step may spend paying off debt.
# Snapshot bytes owed per byte of entries.  While a snapshot is written, the log grows by 1/4 of the snapshot's size.
_DEBT_FACTOR: Final = 4
# For an on-disk state, that log growth is stored three times: alongside each of two snapshots, and in SQLite's log.
_DEBT_FACTOR_ON_DISK: Final = 16
_PAUSE_ENDING_DEBT: Final = 64 << 10  # This many bytes of debt end a pause early.
_PAUSE_US: Final = 5_000  # The pause between steps while the group is busy.
_OBJECTS_PAUSE_US: Final = 1_000  # The pause for a state of Python objects, where a step covers only a few KB.
_BUSY_US: Final = 50_000  # How long a group counts as busy after an entry.


def debt_factor(is_on_disk: bool) -> int:
    """Return how many bytes of a snapshot should be serialized for each byte of entries that is logged meanwhile."""
    return _DEBT_FACTOR_ON_DISK if is_on_disk else _DEBT_FACTOR


class SnapshotSteps:
    """Paces one replica's snapshot steps: at full speed in an idle group, in proportion to log growth in a busy one.

    Args:
        context: the objects shared by the parts of a replica.
        is_on_disk: whether the state machine keeps its state in a file.
        has_objects: whether the state is one `Replicated` instance in memory.

    Attributes:
        is_running: whether a step has begun and not ended.
    """

    def __init__(self, context: Context, is_on_disk: bool = False, has_objects: bool = False) -> None:
        self._debt_factor = debt_factor(is_on_disk)
        self._pause_us = _OBJECTS_PAUSE_US if has_objects else _PAUSE_US
        self.is_running = False
        self._context = context
        self._raft = context.raft
        self._clock = context.environment.clock
        self._pace = Pace(self._clock, 2 * SLOW_US, context.environment.used)
        self._applied = 0  # The applied index at the beginning of the last step.
        self._entries_us = 0  # The total time that had been spent applying entries at that moment.
        self._busy_until = 0

    @property
    def elapsed_us(self) -> int:
        """The duration of the last step."""
        return self._pace.elapsed_us

    @property
    def is_urgent(self) -> bool:
        """Whether the replica is shutting down, so that the snapshot must finish as fast as possible.

        It then does not pause for entries to be applied, or wait for other processes' downloads.
        """
        return self._context.replica_status.has(Status.STOPPING)

    def is_due(self, making: SnapshotBuilder, applied: int) -> bool:
        """Return whether to run the next step of the snapshot `making` now.  `applied` is the last applied index.

        A busy group pauses between steps.  The pause ends early if the log has grown enough since the last step.
        """
        if self.is_running or making.is_complete:
            return False
        if making.ready:
            # The last step's output must be written first, or output would pile up in memory on a slow disk.
            return False
        if self.is_urgent:
            return True
        if applied == self._applied and self._raft.applicable() > applied and self._context.replica_status.may_apply:
            # Committed entries are waiting, and none was applied since the last step.  Let them go first.
            return False
        return not making.paused_until or self._debt(making, applied) >= _PAUSE_ENDING_DEBT

    def run(
        self, making: SnapshotBuilder, applied: int, then: Callable[[BaseException | None], None], entries_us: int = 0
    ) -> None:
        """Serialize a little more of the snapshot `making`.

        A step is normally short.  But the snapshot must keep up with the log, so the entries applied since the last
        step add a debt of bytes and of time, which makes this step longer.

        Args:
            making: the snapshot in progress.
            applied: the index of the last applied entry.
            then: called afterwards in the event loop thread, with the exception that the step raised, or with None.
            entries_us: the total time spent applying entries so far.
        """
        pace = self._pace
        # While disk space is short, keep each write small.  Large records leave much of the journal's files unused.
        most_bytes = _CATCH_UP_BYTES if self._context.environment.scarce_bytes() is None else _STEP_BYTES
        debt = min(self._debt(making, applied), most_bytes)
        debt_us = 0
        if debt:
            debt_us = entries_us - self._entries_us
            self._busy_until = self._raft.now + _BUSY_US
        is_busy = self._raft.now < self._busy_until and not (self.is_urgent or making.is_awaited)
        budget_us = short_budget_us(self._context.settings)
        if self.is_urgent:
            budget_us = max(budget_us, _CATCH_UP_US)
        elif is_busy:
            budget_us //= 2
        pieces: list[Piece] = []

        def step() -> None:
            began = self._clock()
            taken_before = making.taken

            def is_over() -> bool:
                took_us = pace.did() - began
                size = making.taken - taken_before
                if size < debt or (took_us < debt_us and size < most_bytes):
                    return bool(took_us >= _CATCH_UP_US)
                return bool(size >= _STEP_BYTES or took_us >= budget_us)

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

        self.is_running = True
        self._applied = applied
        self._entries_us = entries_us
        self._executor()(step, done)

    def _debt(self, making: SnapshotBuilder, applied: int) -> int:
        """Return how many snapshot bytes the next step must produce, so that the snapshot keeps up with the log.

        That is a fixed multiple of the size of the entries applied since the last step, up to index `applied`.
        """
        log = self._raft.log
        # Since the last step, the log may have been compacted or replaced, or the state rewound to an earlier index.
        first = max(self._applied, making.index, log.base_index) + 1
        return self._debt_factor * int(log.bytes_between(first, applied + 1)) if first <= applied else 0

    def _executor(self) -> Executor:
        """Return the executor for the next step: a dedicated thread if steps have been slow and one is available."""
        environment = self._context.environment
        if self._pace.on_thread and environment.snapshot_thread is not None:
            try:
                return environment.snapshot_thread(self._context.group)
            except Unavailable:
                self._pace.stay()
        return environment.executor
