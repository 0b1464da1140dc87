"""`TimerBudget`: keeps the failed timers of a group within a budget of their own, by dropping the oldest.

Failed timers take neither their object's room nor the quota, since a program may let timers raise and never look at
them.  The *weight* of one is the bytes that only it keeps in the state; arguments that the application still has are
counted there.  Those of one keyed object may weigh `OBJECT_BYTES`, and all together, with their records in the index,
`history_bytes`.

Weighing and dropping need the timer's object, so each tick does a bounded part, and the group stays due until all is
done.  The timers that an earlier release has kept are simply not weighed yet.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Final

from raftplug._machine.adapters import MigrationFailed
from raftplug._machine.apply_context import ApplyContext
from raftplug.classes.ledger.failed_timers import Failure
from raftplug.classes.retries import change_timers

if TYPE_CHECKING:
    from raftplug.classes.machine import ReplicatedMachine

OBJECT_BYTES: Final = 1 << 20
_DEFAULT_GROUP_BYTES: Final = 64 << 20  # Until a leader has logged `history_bytes`.
# The bounds of each pass in one entry.  They exceed those of the timers in a tick, so that the passes keep up.
_TIMERS_AT_ONCE: Final = 2_000
_BYTES_AT_ONCE: Final = 512 << 10
_UNLOADABLE_BYTES: Final = 8 << 10  # What the attempt to load an object counts for if it fails.
_REVIEWS_PER_FAILURE: Final = 2  # More than one, so that the review overtakes the new failures, and starts over.


class TimerBudget:
    """Weighs and drops failed timers within one tick.  Its progress is replicated state, in `FailedTimers`."""

    def __init__(self, machine: ReplicatedMachine, at: ApplyContext) -> None:
        self._machine = machine
        self._index = machine.ledger.failed_timers
        self._at = at

    def enforce(self) -> None:
        """Do this entry's part of the work."""
        new_failures = self._weigh_new()
        self._review(_REVIEWS_PER_FAILURE * new_failures)
        self._trim_group()

    def _weigh_new(self) -> int:
        """Weigh the first timers that have no weight yet, and return their number."""
        index = self._index
        count = 0
        for failure in self._visit(index.weighed_through, self._weigh_first_time):
            index.weighed_through = failure.id
            count += 1
        if not count:
            index.weighed_through = index.last_id  # The remaining ones were removed before their turn.
        return count

    def _review(self, count: int) -> None:
        """Weigh some timers again, in rotation: one gets heavier when the application lets go of its arguments."""
        index = self._index
        for failure in islice(self._visit(index.reviewed_through, self._weigh), count):
            index.reviewed_through = failure.id
        if not index.page(index.reviewed_through, limit=1):
            index.reviewed_through = ""

    def _trim_group(self) -> None:
        """Drop the oldest timers of the group while it exceeds its budget."""
        index = self._index
        count_before = index.count
        if self._is_group_over_budget():
            for _ in self._visit("", self._drop):
                if not self._is_group_over_budget():
                    break
        # If only objects that cannot be loaded were met, further ticks would achieve nothing.
        index.is_trimming = self._is_group_over_budget() and index.count < count_before

    def _is_group_over_budget(self) -> bool:
        budget = self._at.history_bytes or _DEFAULT_GROUP_BYTES
        return self._index.size > budget and self._index.count > 1  # The last one stays, to show what goes wrong.

    def _visit(self, after: str, work: Callable[[Failure, ApplyContext], None]) -> Iterator[Failure]:
        """Call `work` for the failures behind an id, each with its object loaded, and yield each one afterwards."""
        visited: set[str] = set()
        unloadable: set[str] = set()
        loaded_bytes = 0
        for failure in islice(self._index.following(after), _TIMERS_AT_ONCE):
            is_new_object = failure.key not in visited
            if is_new_object and loaded_bytes >= _BYTES_AT_ONCE:
                return
            visited.add(failure.key)
            if failure.key not in unloadable:
                try:
                    size = self._machine.change_object(failure.key, self._at, work, failure)
                except MigrationFailed:  # Its timers stay, and must not hold up those behind them.
                    unloadable.add(failure.key)
                    size = _UNLOADABLE_BYTES
                if is_new_object:
                    loaded_bytes += size
            yield failure

    # These work on the loaded object.

    def _weigh_first_time(self, failure: Failure, at: ApplyContext) -> None:
        self._weigh(failure, at)
        self._machine.mark_changed()  # The size that an earlier release has stored includes the failed timers.

    def _weigh(self, failure: Failure, at: ApplyContext) -> None:
        """Record a timer's weight, and drop the oldest timers of its keyed object while that exceeds its budget."""
        state = self._machine.state
        index = self._index
        if not state.timers.has_failed(failure.timer):
            return  # A migration has cancelled it.
        timer = state.timers.table[failure.timer]
        index.set_weight(failure.id, state.measured().weight_of([failure.timer, timer]))
        while index.weight_of_object(failure.key) > OBJECT_BYTES and index.count > 1:
            self._drop(index.oldest_of_object(failure.key), at)

    def _drop(self, failure: Failure, at: ApplyContext) -> None:
        state = self._machine.state
        if state.timers.has_failed(failure.timer):
            change_timers(state, at, state.timers.cancel, failure.timer)
            self._index.note_dropped()
        self._index.forget(failure.key, [failure.timer])
