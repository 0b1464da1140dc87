"""The deadlines of many groups: a heap, so that idle groups cost nothing.

Each group has at most one valid entry, its earliest.  A deadline that moves later, as a follower's does with each
heartbeat, leaves the entry in the heap; when the entry is due, the group's present deadline is read.
"""

import heapq
from collections.abc import Callable

from raftplug._base.constants import NEVER
from raftplug._base.ids import Name
from raftplug.core import _cy as cython


@cython.final
@cython.cclass
@cython.infer_types(True)
class Agenda:
    """When to visit each group.  Only the thread that has the loop uses it.

    Attributes:
        at: the time of each group's valid entry, µs.
        due_at: when a group may be due next, µs; NEVER if none is.
    """

    due_at: int = cython.declare(cython.longlong, visibility="readonly")
    at: dict[Name, int] = cython.declare(dict, visibility="readonly")
    _heap: list[tuple[int, Name]]

    def __init__(self) -> None:
        self.due_at = NEVER
        self._heap = []
        self.at = {}

    @cython.ccall
    def arm(self, group: Name, at: cython.longlong) -> None:
        """Visit `group` at the time `at`, µs, at the latest."""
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
        due = []
        while self._heap and self._heap[0][0] <= now:
            at, group = heapq.heappop(self._heap)
            if self.at.get(group) != at:
                continue  # An earlier entry took its place.
            del self.at[group]
            later = deadline(group)
            if later > now:
                self.arm(group, later)
            else:
                due.append(group)
        while self._heap and self.at.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        self.due_at = self._heap[0][0] if self._heap else NEVER
        return due
