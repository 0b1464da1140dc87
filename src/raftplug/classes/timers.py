"""The timers of a `Replicated` object: calls of its methods at a later logged time."""

import heapq
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final
from zlib import crc32

from raftplug import core
from raftplug.classes.tracking.collector import TURN, give_turn
from raftplug.core import _cy as cython

_LAST: Final = 0  # The key of the last id that was given.
_WALL: Final = 4  # The position of an alarm's time.


@cython.cclass
class Timers:
    """The timers are a part of the state, so a failed call sets and cancels none.  The heaps are only an index.

    Args:
        table: by id, the logged time in µs, the method's name, and its arguments.  An *alarm* has a fifth element, its
            time on the wall clock, and its first one means nothing.
        held: the methods that only a later version has.  Their timers wait for it.
    """

    table: dict[Any, Any] = cython.declare(object, visibility="readonly")
    held: Collection[str] = cython.declare(object, visibility="public")
    _heap: list[tuple[int, int]] = cython.declare(list, visibility="readonly")
    _alarms: list[tuple[int, int]]

    def __init__(self, table: Any, held: Collection[str] = ()) -> None:
        self.table, self.held = table, held
        self._heap, self._alarms = [], []
        if table:
            self._index()

    @cython.cfunc
    def _index(self) -> None:
        self._heap[:] = self._alarms[:] = []
        for count, (id, timer) in enumerate(self.table.items(), 1):
            if cython.compiled and not count % TURN:
                give_turn()
            if id != _LAST and timer[1] not in self.held:
                self._push(id, timer)

    @cython.cfunc
    def _push(self, id: int, timer: Any) -> None:
        if len(timer) > _WALL:
            heapq.heappush(self._alarms, (timer[_WALL], id))
        else:
            heapq.heappush(self._heap, (timer[0], id))

    def add(self, due_us: int, name: str, args: tuple[Any, ...], kwargs: dict[str, Any], *wall_us: int) -> int:
        """Set a timer, or with `wall_us` an alarm, within a call; returns its id."""
        id: int = self.table.get(_LAST, 0) + 1
        self.table[_LAST] = id
        self.set(id, (due_us, name, args, tuple(kwargs.items()), *wall_us))
        return id

    def set(self, id: int, timer: Any) -> None:
        """Store a timer under its id, within a call."""
        self.table[id] = timer
        self._push(id, timer)

    def delay(self, time_us: int) -> None:
        """Count the timers of `__init__` from this time, outside a call."""
        if self.table:
            later = {id: (timer[0] + time_us, *timer[1:]) for id, timer in self.table.items() if id != _LAST}
            dict.update(self.table, later)
            self._index()

    def cancel(self, id: Any) -> bool:
        """Remove a timer, within a call; returns whether it was pending."""
        return id != _LAST and self.table.pop(id, None) is not None

    def pending(self) -> Iterator[tuple[Any, ...]]:
        """The timers, in no particular order."""
        return (timer for id, timer in self.table.items() if id != _LAST)

    @cython.ccall
    def first(self) -> tuple[int, int] | None:
        """The time and the id of the next timer on logged time; outside a call."""
        return self._first(self._heap, 0) if self._heap else None

    @cython.ccall
    def first_alarm(self) -> tuple[int, int] | None:
        """Likewise, on the wall clock."""
        return self._first(self._alarms, _WALL) if self._alarms else None

    @cython.ccall
    def ready(self, time_us: int, wall_us: int) -> int | None:
        """The id of the timer of either kind that has been due the longest; outside a call."""
        firsts = [(self.first(), time_us), (self.first_alarm(), wall_us)]
        due = [(first[0] - now_us, first[1]) for first, now_us in firsts if first and first[0] <= now_us]
        return min(due)[1] if due else None

    @cython.cfunc
    def _first(self, heap: list[tuple[int, int]], place: int) -> tuple[int, int] | None:
        if len(heap) > 2 * len(self.table) + 1_000:
            self._index()
        while heap:
            due_us, id = heap[0]
            timer = self.table.get(id)
            if timer is not None and (len(timer) > _WALL) == bool(place) and timer[place] == due_us:
                return due_us, id
            heapq.heappop(heap)  # Cancelled, done, or set by a call that failed.
        return None


class InitialTimers(Timers):
    """The timers that `__init__` sets.  The key of each is the name of its method, and its number among those of it.

    Args:
        late: the keys of those that a running group will get, each with a text that decides on its id.  These ids
            are negative, so no other timer has them.

    Attributes:
        ids: by key.
    """

    def __init__(self, late: Mapping[str, str]) -> None:
        super().__init__({})
        self.ids: dict[str, int] = {}
        self._late, self._counts = late, Counter[str]()

    def add(self, due_us: int, name: str, args: tuple[Any, ...], kwargs: dict[str, Any], *wall_us: int) -> int:
        self._counts[name] += 1
        key, id = f"{name} {self._counts[name]}", super().add(due_us, name, args, kwargs, *wall_us)
        self.ids[key] = -1 - crc32((self._late[key] or key).encode()) if key in self._late else id
        self.table[self.ids[key]] = self.table.pop(id)
        return self.ids[key]


if not cython.compiled:
    core.use_compiled(globals())
