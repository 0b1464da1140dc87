"""A heap with the timers of all groups, so that the event loop finds the due groups without scanning the idle ones.

A follower's deadline moves later with every heartbeat, and updating the heap each time would be costly.  So the heap is
updated lazily.  A new heap entry is added only if the deadline is earlier than the group's existing entry, which then
becomes invalid.  When an entry is due, the group's current deadline is checked.  If that deadline is still in the
future, the group gets a new entry instead of a visit.
"""

import heapq
from collections.abc import Callable

from raftplug.base.constants import NEVER
from raftplug.base.ids import Name
from raftplug.core import _cy as cython


@cython.final
@cython.cclass
@cython.infer_types(True)
class TimerQueue:
    """Tracks when each group's next timer expires, so that the event loop runs that group.  Event loop thread only.

    Attributes:
        at: the time of each group's valid heap entry, µs.
        due_at: the earliest time at which a group may be due, µs; NEVER if no timer is set.
    """

    due_at: int = cython.declare(cython.longlong, visibility="readonly")
    at: dict[Name, int] = cython.declare(dict, visibility="readonly")
    _heap: list[tuple[int, Name]]  # Time and group.  An entry is valid if its time is the one in `at`.

    def __init__(self) -> None:
        self.due_at = NEVER
        self._heap = []
        self.at = {}

    @cython.ccall
    def arm(self, group: Name, at: cython.longlong) -> None:
        """Make sure that `group` is due no later than `at`, µs."""
        entry = self.at.get(group)
        armed: cython.longlong = NEVER if entry is None else entry
        if at < armed:
            self.at[group] = at
            heapq.heappush(self._heap, (at, group))
            self.due_at = min(self.due_at, at)

    def take(self, now: int, deadline: Callable[[str], int]) -> list[Name]:
        """Remove the groups that are due at `now`, µs, and return them in the order of their deadlines.

        Args:
            now: the current time, µs.
            deadline: returns a group's current deadline, which may be later than its heap entry.
        """
        due: list[Name] = []
        while self._heap:
            at, group = self._heap[0]
            is_valid = self.at.get(group) == at
            if is_valid and at > now:
                self.due_at = at
                return due
            heapq.heappop(self._heap)
            if not is_valid:
                # `arm` has superseded this entry by one with an earlier time.  Drop the stale entry even if it is
                # not due yet, to avoid a needless wakeup.
                continue
            del self.at[group]
            later = deadline(group)
            if later > now:
                self.arm(group, later)
            else:
                due.append(group)
        self.due_at = NEVER
        return due
