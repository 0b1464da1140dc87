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
_FAILED: Final = -1  # In place of the logged time: the timer has raised, and runs only if it is retried.


@cython.cclass
class Timers:
    """The timers are a part of the state, so a failed call sets and cancels none.  The heaps are only an index.

    Args:
        table: by id, the logged time in µs, the method's name, and its arguments.  An *alarm* has a fifth element, its
            time on the wall clock, and its first one only tells whether it has failed.
        held: the methods that only a later version has.  Their timers wait for it.

    Attributes:
        suspects: the ids of failed timers that may be gone, until `take_removed` is called.
    """

    table: dict[Any, Any] = cython.declare(object, visibility="readonly")
    held: Collection[str] = cython.declare(object, visibility="public")
    suspects: list[int] = cython.declare(list, visibility="public")
    _heap: list[tuple[int, int]] = cython.declare(list, visibility="readonly")
    _alarms: list[tuple[int, int]]

    def __init__(self, table: Any, held: Collection[str] = ()) -> None:
        self.table, self.held = table, held
        self._heap, self._alarms = [], []
        self.suspects = []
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
        if timer[0] == _FAILED:
            return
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
        timer = None if id == _LAST else self.table.pop(id, None)
        if timer is not None and timer[0] == _FAILED:
            self.suspects.append(int(id))  # The call may still fail, which brings the timer back.
            return False
        return timer is not None

    def keep_failed(self, id: int, timer: Any) -> None:
        """Put back a timer that has raised, within a call.  It has its former size, so the quota cannot refuse it."""
        self.table[id] = (_FAILED, *timer[1:])

    def retry(self, id: int, time_us: int) -> None:
        """Make a failed timer due at this logged time, within a call.  The time of an alarm has passed anyway."""
        self.set(id, (time_us, *self.table[id][1:]))

    def has_failed(self, id: int) -> bool:
        """Return whether this is the id of a failed timer."""
        return id != _LAST and id in self.table and self.table[id][0] == _FAILED

    def failed(self) -> list[int]:
        """Return the ids of the failed timers."""
        return [id for id, timer in self.table.items() if id != _LAST and timer[0] == _FAILED]

    def take_removed(self) -> list[int]:
        """Return those of the `suspects` that are really gone, and clear the list; outside a call."""
        removed = [id for id in self.suspects if not self.has_failed(id)]
        self.suspects = []
        return removed

    def pending(self) -> Iterator[tuple[Any, ...]]:
        """The timers that may still run, including the failed ones, in no particular order."""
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
            timer: Any = self.table.get(id)
            is_pending = timer is not None and timer[0] != _FAILED
            if is_pending and (len(timer) > _WALL) == bool(place) and timer[place] == due_us:
                return due_us, id
            heapq.heappop(heap)  # Cancelled, done, failed, or set by a call that failed.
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
