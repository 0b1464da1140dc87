"""The timers of all groups on a node, in a heap, so that a turn finds the due ones without examining the idle ones.

A follower's deadline moves later with every heartbeat, and updating the heap each time would be costly.  So the heap is
updated lazily.  Only a deadline that is earlier than the group's entry adds a new entry, which makes the old one
invalid.  When an entry falls due, the group is asked for its present deadline, and gets a new entry if that is later.
"""

import heapq
from collections.abc import Callable

from raftplug._base.constants import NEVER
from raftplug._base.ids import Name
from raftplug.core import _cy as cython


@cython.final
@cython.cclass
@cython.infer_types(True)
class TimerQueue:
    """Knows when to visit each group.  Only the thread that has the loop uses it.

    Attributes:
        at: the time of each group's valid entry, µs.
        due_at: when a group may be due next, µs; NEVER if none is.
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
        """Make sure that `group` is due at the time `at`, µs, or earlier."""
        entry = self.at.get(group)
        armed: cython.longlong = NEVER if entry is None else entry
        if at < armed:
            self.at[group] = at
            heapq.heappush(self._heap, (at, group))
            self.due_at = min(self.due_at, at)

    def take(self, now: int, deadline: Callable[[str], int]) -> list[Name]:
        """Remove the groups that are due at `now`, µs, and return them in the order of their deadlines.

        Args:
            now: the time, µs.
            deadline: returns the present deadline of a group, which may be later than its entry.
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
                continue  # An earlier entry took its place.  Even if it is not due, it must not wake the loop in vain.
            del self.at[group]
            later = deadline(group)
            if later > now:
                self.arm(group, later)
            else:
                due.append(group)
        self.due_at = NEVER
        return due
