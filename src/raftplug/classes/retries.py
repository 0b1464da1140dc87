"""Executes the requests that retry or discard failed timers.  ledger/failed_timers.py says how those are kept."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftplug._machine.adapters import MigrationFailed
from raftplug._machine.apply_context import ApplyContext
from raftplug._util.foreign import short
from raftplug.classes import calls
from raftplug.classes.ledger.failed_timers import Failure
from raftplug.errors import InvalidArgument

if TYPE_CHECKING:
    from raftplug.classes.machine import ReplicatedMachine

_TIMERS_AT_ONCE: Final = 250
_BYTES_AT_ONCE: Final = 256 << 10


class Resolution:
    """One request to retry or to discard failed timers.

    A retry only makes a timer due.  The next tick runs it, within the bounds and by the rules of any other timer.
    """

    def __init__(self, machine: ReplicatedMachine, request: dict[str, Any]) -> None:
        self._machine = machine
        self._failed_timers = machine.ledger.failed_timers
        ((self._action, self._selection),) = request.items()
        self._count = 0  # Of the timers that were retried or discarded.

    def execute(self, at: ApplyContext) -> Any:
        """Return the result that calls.py describes."""
        match self._selection:
            case str(id):
                if (failure := self._failed_timers.get(id)) is not None:
                    self._machine.change_object(failure.key, at, self._resolve, failure)
                return bool(self._count)
            case [str(after), str(last)]:
                if self._action == calls.DISCARD_TIMERS and not after:
                    self._machine.ledger.dropped_timers.clear()
                position = self._resolve_some(after, last, at)
                return [self._count, position]
        raise InvalidArgument(f"expected the id of a failed timer, or [AFTER, LAST], not {short(self._selection)}")

    def _resolve_some(self, after: str, last: str, at: ApplyContext) -> str | None:
        """Handle as much of a range as one entry may.  Return the id after which to go on, or None at its end."""
        position = None
        sizes: dict[str, int] = {}  # Of the objects that this has loaded.
        for failure in self._failed_timers.page(after, _TIMERS_AT_ONCE):
            if failure.id > last:
                return None
            position = failure.id
            try:
                sizes[failure.key] = self._machine.change_object(failure.key, at, self._resolve, failure)
            except MigrationFailed:
                sizes[failure.key] = _BYTES_AT_ONCE  # The timer stays kept, and must not hold up those behind it.
            if sum(sizes.values()) >= _BYTES_AT_ONCE:
                break
        return None if position == last else position

    def _resolve(self, failure: Failure, at: ApplyContext) -> None:
        """Retry or discard a timer of the present object."""
        state = self._machine.state
        if state.timers.has_failed(failure.timer):  # Otherwise a migration has just cancelled it.
            state.at = at
            if state.version < state.definition.version:
                state.keep_early()
            state.enter(at.index)
            if self._action == calls.RETRY_TIMERS:
                state.atomically(state.timers.retry, failure.timer, at.time_us)
            else:
                state.atomically(state.timers.cancel, failure.timer)
            self._count += 1
        self._failed_timers.forget(failure.key, [failure.timer])
