"""Executes an operator's requests to retry or discard failed timers, and to stop overdue ones.

A timer whose method raises stays in its object, marked as failed, and is listed in an index that spans all objects (see
ledger/failed_timers.py).  A request names one failure or a range of failures.  A range may cover many keyed objects, so
each log entry handles only part of it, and returns the position from which the caller should continue.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from raftplug.classes import calls
from raftplug.classes.ledger.failed_timers import Failure
from raftplug.classes.ledger.ledger import Ledger
from raftplug.classes.tracking.nested import timer_name
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import short
from raftplug.machine.adapters import MigrationFailed
from raftplug.machine.apply_context import ApplyContext

if TYPE_CHECKING:
    from raftplug.classes.evolving import EvolvingState

ChangeObject = Callable[[str, ApplyContext, Callable[..., Any], Any], int]
"""Called as `(key, at, work, argument)`: loads an object, calls `work(argument, at)`, and returns the bytes loaded."""

# Limits on the work per log entry, so that subsequent calls are not delayed for long.
_TIMERS_AT_ONCE: Final = 250
_BYTES_AT_ONCE: Final = 256 << 10


class Resolution:
    """Executes one request to retry or to discard failed timers.

    A retry only makes a timer due.  The next tick runs it, under the same limits and rules as any other timer.
    """

    def __init__(
        self, request: dict[str, Any], state: EvolvingState, ledger: Ledger, change_object: ChangeObject
    ) -> None:
        """Parse `request`, whose only key is the action (retry or discard), mapped to a failure id or a range."""
        self._state = state
        self._ledger = ledger
        self._failed_timers = ledger.failed_timers
        self._change_object = change_object
        ((self._action, self._selection),) = request.items()
        self._count = 0  # The number of timers retried or discarded so far.

    def execute(self, at: ApplyContext) -> Any:
        """Execute the request as part of the log entry `at`.

        For a single failure id, return whether its timer was found.  For a range [after, last] of ids, handle only one
        batch, and return [number of timers handled, the `after` for the next request or None if done].
        """
        match self._selection:
            case str(id):
                if (failure := self._failed_timers.get(id)) is not None:
                    self._change_object(failure.key, at, self._resolve, failure)
                return bool(self._count)
            case [str(after), str(last)]:
                if self._action == calls.DISCARD_TIMERS and not after:
                    # The range starts at the beginning.  So also clear the reports about timers that failed under
                    # earlier releases, which did not keep the timers themselves.
                    self._ledger.dropped_timers.clear()
                position = self._resolve_range(after, last, at)
                return [self._count, position]
        raise InvalidArgument(f"expected the id of a failed timer, or [AFTER, LAST], not {short(self._selection)}")

    def _resolve_range(self, after: str, last: str, at: ApplyContext) -> str | None:
        """Handle the first batch of failures with ids in (after, last].  Return the next `after`, or None if done."""
        position = None
        sizes: dict[str, int] = {}  # The size of each object loaded so far, by key.
        for failure in self._failed_timers.page(after, _TIMERS_AT_ONCE):
            if failure.id > last:
                # This failure is newer than the request.  Stop, or a timer that keeps failing would be retried forever.
                return None
            position = failure.id
            try:
                sizes[failure.key] = self._change_object(failure.key, at, self._resolve, failure)
            except MigrationFailed:
                # The timer's object cannot be migrated, so the timer stays.  End this batch here; the next one starts
                # after this timer, which therefore does not block the later ones.
                sizes[failure.key] = _BYTES_AT_ONCE
            if sum(sizes.values()) >= _BYTES_AT_ONCE:
                break
        if position == last:
            return None
        return position  # It is still None if no failure was left.

    def _resolve(self, failure: Failure, at: ApplyContext) -> None:
        """Retry or discard one failed timer, whose object is already loaded, and remove it from the failure index."""
        state = self._state
        if state.timers.has_failed(failure.timer):  # A migration during that load may have cancelled the timer.
            if self._action == calls.RETRY_TIMERS:
                change_timers(state, at, state.timers.retry, failure.timer, at.time_us)
            else:
                change_timers(state, at, state.timers.cancel, failure.timer)
            self._count += 1
        self._failed_timers.forget(failure.key, [failure.timer])


class TimerStopped(Exception):
    """The error that is recorded for a timer that an operator has stopped."""


def stop_due_timers(key: str, state: EvolvingState, ledger: Ledger, at: ApplyContext) -> int:
    """Keep a batch of the loaded object's due timers as failed ones, without running them.  Return their number."""
    timers = state.timers
    for count in range(calls.MOST_KEYS):
        id = timers.first_postponed() or timers.ready(at.time_us, at.wall_us)
        if id is None:
            ledger.late.set(key, None)
            return count
        timer = timers.table[id]
        change_timers(state, at, timers.keep_failed, id, timer)
        ledger.timer_failed(key, id, timer_name(timer), TimerStopped("an operator has stopped it"), at)
    return calls.MOST_KEYS


def change_timers(state: EvolvingState, at: ApplyContext, change: Callable[..., Any], *arguments: Any) -> None:
    """Run `change(*arguments)`, which modifies an object's timers, as an atomic call in the log entry `at`.

    The change is then reflected in the state's checksums and size, like that of any replicated method.
    """
    state.at = at
    if state.version < state.definition.version:
        state.keep_early()
    state.enter(at.index)
    state.atomically(change, *arguments)
