"""`CatchUp`: runs the overdue timers of a call's objects, so that the call cannot overtake them.

A tick runs only a limited number of timers.  So when many fall due together, as at the end of a month or after an
outage, a call may be logged before the tick that would reach its object.  The call's entry then runs those timers.

That work is limited too.  If timers remain, the call is refused, and its proxy sends it again.  The timers that did run
keep their effects, as they do if the call fails.  For a second after that, the object's calls are refused at once,
while the ticks go on with its timers.

A call does not wait for timers that make no progress, such as one that keeps setting itself for the same past time.
The call may be the only thing that can end such a loop.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Final, NamedTuple

from raftplug.classes.calls import TimersOverdue
from raftplug.classes.ledger.late_objects import LateObjects
from raftplug.classes.state import State
from raftplug.classes.tracking.current import here
from raftplug.machine.apply_context import ApplyContext

_TIMERS_AT_ONCE: Final = 1_000
_TIMERS_PER_BATCH: Final = 100  # Progress is checked after each batch.
_STOP_ADVICE: Final = "; if they never end, stop them with `raftplug objects timers --stop`"


class _Backlog(NamedTuple):
    """When an object's next alarm was due, and how many timers the object has."""

    due_us: int
    size: int


class CatchUp:
    """Runs the due timers that must precede the call in the log entry `at`, for one object after another.

    `has_ticks` is False in a unit test, where only calls can run the overdue timers.
    """

    def __init__(self, state: State, late: LateObjects, at: ApplyContext, has_ticks: bool) -> None:
        self._state = state
        self._late = late
        self._has_ticks = has_ticks
        self._at = at
        self._timers_left = _TIMERS_AT_ONCE
        self._random: Random | None = None
        self._is_behind = False

    def run(self, run_timers: Callable[[ApplyContext, int, Random], int]) -> None:
        """If the loaded object has due timers, call `run_timers(at, limit, random)`, which returns how many it ran."""
        at = self._at
        timers = self._state.timers
        if timers.ready(at.time_us, at.wall_us) is None and timers.first_postponed() is None:
            return
        if self._has_ticks and self._late.refuses(here.key or "", at):
            self._is_behind = True
            return
        # The call uses the entry's own generator.  With that one, a timer would draw the same ids as the call.
        self._random = self._random or Random(at.random().getrandbits(128))
        last_id = timers.last_id()
        before = None
        while limit := min(self._timers_left, _TIMERS_PER_BATCH):
            count = run_timers(at, limit, self._random)
            self._timers_left -= count
            next_id = timers.ready(at.time_us, at.wall_us)
            if next_id is None and count == limit:
                next_id = timers.first_postponed()  # It may not have been tried yet.
            if next_id is None or self._state.is_deleted:
                return
            alarm = timers.first_alarm()
            is_new_alarm = next_id > last_id and alarm is not None and alarm[1] == next_id
            after = _Backlog(alarm[0], len(timers.table)) if alarm and is_new_alarm else None
            if before and after and after.due_us <= before.due_us and after.size >= before.size:
                return  # The timers only replace themselves, and get no closer to the present.
            before = after
            if count < limit:
                break
        self._is_behind = True
        self._late.note_refusal(here.key or "", at)

    def require_complete(self) -> None:
        """Raise TimersOverdue if an object still has timers that must run before the call."""
        if self._is_behind:
            raise TimersOverdue(
                f"more than {_TIMERS_AT_ONCE:,} timers are overdue, and must run before this call: it was not "
                f"executed, so send it again{_STOP_ADVICE if self._state.rules.holds_timers else ''}"
            )
