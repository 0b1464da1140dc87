"""Sizes the slices in which a state machine works off a backlog, such as the timers of a month's end.

Replicas cannot stop their work by a clock, since all must do the same.  So the leader times each working tick, and
writes into the next one an *allowance*: the number of items that would have filled a slice of time.

* A call waits for at most one slice, so a slice is short.
* Only one working tick is in flight.  If commits are slow, short slices would leave the state machine idle most of the
  time, so the slice grows with the round trip.  Calls take longer then anyway.
* Raft does not say how far a follower has applied the log.  A slower one would fall ever further behind, and a
  failover would have to wait for it.  So the leader asks its followers, and pauses between slices while one lags.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from raftplug.base.constants import FIRST_ALLOWANCE, MAX_ALLOWANCE
from raftplug.base.ids import Id
from raftplug.replica.environment import Context

_MIN_SLICE_US: Final = 20_000
_MAX_SLICE_US: Final = 100_000
_KEPT_PERCENT: Final = 95  # How much of its estimate of an item's cost the leader keeps after a faster tick.
# A member lags if the ticks that it has not applied took the leader this long.  Even a fast member is a few slices
# behind, since it learns of a commit one round later.
_MIN_WINDOW_US: Final = 250_000
_WINDOW_SLICES: Final = 5
_WORK_PER_QUESTION_US: Final = 50_000
# One slow member must not hold up the work for ever: a pause leaves it at least a tenth of the time, and a member that
# makes no progress at all is not waited for.
_PAUSE_FACTOR: Final = 9
_MAX_PAUSE_US: Final = 400_000
_STALLED_US: Final = 2_000_000


class Pacer:
    """Decides how much work a leader's next tick may do, and when.  Event loop thread only.

    Args:
        context: the objects shared by the parts of a replica.
        ask: asks the other members how far they have applied the log.
        answers: returns the applied index that each other running member has reported since the given time.

    Attributes:
        allowance: the number of items for the next working tick.
        resume_at: when that tick may be logged, in µs.
    """

    def __init__(self, context: Context, ask: Callable[[], None], answers: Callable[[int], dict[Id, int]]) -> None:
        self.allowance = FIRST_ALLOWANCE
        self.resume_at = 0
        self._raft = context.raft
        self._ask = ask
        self._answers = answers
        self._item_ns = 0  # The estimated duration of one item.
        self._window: deque[tuple[int, int]] = deque()  # The index and the duration of the latest working ticks.
        self._window_us = 0
        self._unasked_us = 0
        self._progress: dict[Id, tuple[int, int]] = {}  # Each member's applied index, and since when it has had it.

    def note(self, index: int, allowance: int, took_us: int, round_us: int) -> None:
        """Plan the next slice, after the tick at `index` has used up its `allowance` and has left work undone.

        Its work took `took_us`, and the rest of the time since it was logged is `round_us`.
        """
        # Use only half of the round.  It may include a follower's slice, so the two would otherwise inflate each other.
        slice_us = min(max(_MIN_SLICE_US, round_us // 2), _MAX_SLICE_US)
        # On a busy host, the same work takes twice as long in one tick as in the next.  So plan for the recent worst.
        earlier_ns = self._item_ns * _KEPT_PERCENT // 100 if allowance > FIRST_ALLOWANCE else 0
        self._item_ns = max(1, earlier_ns, 1000 * took_us // allowance)
        # The next items may cost more than the last ones, so grow gradually.
        self.allowance = max(1, min(1000 * slice_us // self._item_ns, 2 * allowance, MAX_ALLOWANCE))

        oldest = self._slide_window(index, took_us, max(_MIN_WINDOW_US, _WINDOW_SLICES * slice_us))
        must_pause = self._has_laggard(oldest)
        self.resume_at = self._raft.now + min(_PAUSE_FACTOR * took_us, _MAX_PAUSE_US) if must_pause else 0
        self._unasked_us += took_us
        if must_pause or self._unasked_us >= _WORK_PER_QUESTION_US:
            self._unasked_us = 0
            self._ask()

    def _slide_window(self, index: int, took_us: int, limit_us: int) -> int:
        """Add a tick to the window.  Return the index that the members should have applied; 0 if it is not full yet."""
        window = self._window
        window.append((index, took_us))
        self._window_us += took_us
        while len(window) > MAX_ALLOWANCE or (len(window) > 2 and self._window_us - window[0][1] >= limit_us):
            self._window_us -= window.popleft()[1]
        return window[0][0] if self._window_us >= limit_us and len(window) > 1 else 0

    def _has_laggard(self, index: int) -> bool:
        """Return whether a member has yet to apply the entry at `index`, and is making progress towards it."""
        now = self._raft.now
        before = self._progress
        self._progress = {}
        for id, applied in self._answers(now - _STALLED_US).items():
            is_unchanged = id in before and before[id][0] == applied
            self._progress[id] = before[id] if is_unchanged else (applied, now)
        laggards = {id: since for id, (applied, since) in self._progress.items() if applied < index}
        self._raft.laggards = frozenset(laggards)
        return any(now - since < _STALLED_US for since in laggards.values())
