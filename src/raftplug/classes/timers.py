"""The timers of a `Replicated` object: calls of its methods at a later time.

The timers are a tracked dict in the state, the *table*.  So a call that fails sets and cancels none, and snapshots and
checksums cover them like attributes.  By id, the table has tuples:

    (logged time in µs, method's name, args, kwargs as pairs)                     a timer on logged time
    (logged time in µs, method's name, args, kwargs as pairs, wall clock in µs)   an *alarm*, set by `logged.call_at`

An alarm is due by its wall clock.  A timer of either kind that has raised stays in the table with `_FAILED` as its
logged time, until it is retried, discarded, or dropped for the budget (timer_budget.py).

Two heaps find the next timer of each kind.  They are only an index, and are not rolled back: an item is checked against
the table when it reaches the top, and dropped if its timer is gone.
"""

import heapq
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final
from zlib import crc32

from raftplug import core
from raftplug.classes.tracking.collector import TURN, give_turn
from raftplug.core import _cy as cython

_LAST: Final = 0  # Under this key the table has the last id that was given, in place of a timer.
_FAILED: Final = -1

# Positions in a timer.
_LOGGED: Final = 0
_METHOD: Final = 1
_WALL: Final = 4


@cython.cclass
class Timers:
    """The timers of one object.  Methods that change the table may be called only within a call, except `delay`.

    Args:
        table: the timers by id.
        held: methods whose timers must wait, such as those that only a later version has.  These are never due.

    Attributes:
        maybe_removed: the ids of failed timers that may have been removed.  The ledger indexes failed timers and has no
            undo log, so it is told only when the change is final, through `take_removed`.
    """

    table: dict[Any, Any] = cython.declare(object, visibility="readonly")
    held: Collection[str] = cython.declare(object, visibility="public")
    maybe_removed: list[int] = cython.declare(list, visibility="public")
    # The heaps, of times and ids.
    _heap: list[tuple[int, int]] = cython.declare(list, visibility="readonly")
    _alarms: list[tuple[int, int]]

    def __init__(self, table: Any, held: Collection[str] = ()) -> None:
        self.table = table
        self.held = held
        self.maybe_removed = []
        self._heap = []
        self._alarms = []
        if table:
            self._index()

    @cython.cfunc
    def _index(self) -> None:
        """Rebuild the heaps from the table.  They stay the same lists, since `_first` may hold one."""
        del self._heap[:]
        del self._alarms[:]
        for count, (id, timer) in enumerate(self.table.items(), 1):
            if cython.compiled and not count % TURN:
                give_turn()
            if id != _LAST and timer[_METHOD] not in self.held:
                self._push(id, timer)

    @cython.cfunc
    def _push(self, id: int, timer: Any) -> None:
        if timer[_LOGGED] == _FAILED:
            return
        if len(timer) > _WALL:
            heapq.heappush(self._alarms, (timer[_WALL], id))
        else:
            heapq.heappush(self._heap, (timer[_LOGGED], id))

    def add(self, due_us: int, name: str, args: tuple[Any, ...], kwargs: dict[str, Any], *wall_us: int) -> int:
        """Set a new timer, or with `wall_us` an alarm, and return its id."""
        id: int = self.table.get(_LAST, 0) + 1
        self.table[_LAST] = id
        self.set(id, (due_us, name, args, tuple(kwargs.items()), *wall_us))
        return id

    def set(self, id: int, timer: Any) -> None:
        """Store a timer under its id."""
        self.table[id] = timer
        self._push(id, timer)

    def delay(self, time_us: int) -> None:
        """Let the timers of `__init__`, which knows no time, count from this one.  It bypasses the undo log."""
        if self.table:
            later = {id: _at(timer, timer[_LOGGED] + time_us) for id, timer in self.table.items() if id != _LAST}
            dict.update(self.table, later)
            self._index()

    def cancel(self, id: Any) -> bool:
        """Remove a timer, and return whether it was pending.  A failed timer is removed too, but was not pending."""
        timer = None if id == _LAST else self.table.pop(id, None)
        if timer is None:
            return False
        if timer[_LOGGED] == _FAILED:
            self.maybe_removed.append(int(id))  # The call may still fail, which brings the timer back.
            return False
        return True

    # Failed timers

    def keep_failed(self, id: int, timer: Any) -> None:
        """Put back a timer that has raised."""
        self.table[id] = _at(timer, _FAILED)

    def retry(self, id: int, time_us: int) -> None:
        """Make a failed timer due at this logged time.  The wall clock of an alarm has passed anyway."""
        self.set(id, _at(self.table[id], time_us))

    def has_failed(self, id: int) -> bool:
        """Return whether this is the id of a failed timer."""
        return id != _LAST and id in self.table and self.table[id][_LOGGED] == _FAILED

    def failed(self) -> list[int]:
        """Return the ids of the failed timers."""
        return [id for id, timer in self.table.items() if id != _LAST and timer[_LOGGED] == _FAILED]

    def take_removed(self) -> list[int]:
        """Return those in `maybe_removed` that are really gone, and clear the list.  Use it only outside a call."""
        removed = [id for id in self.maybe_removed if not self.has_failed(id)]
        self.maybe_removed = []
        return removed

    # Finding timers.  `first`, `first_alarm` and `ready` drop items from the heaps for good.  So they may be called
    # only outside a call, when no rollback can bring a timer back.

    def pending(self) -> Iterator[tuple[Any, ...]]:
        """Return the timers that may still run, including the failed ones, in no particular order."""
        return (timer for id, timer in self.table.items() if id != _LAST)

    def runnable(self) -> list[tuple[Any, ...]]:
        """Return the `pending` timers that are not held."""
        return [timer for timer in self.pending() if timer[_METHOD] not in self.held]

    @cython.ccall
    def first(self) -> tuple[int, int] | None:
        """Return the logged time and the id of the next timer that is no alarm, or None."""
        return self._first(self._heap, _LOGGED) if self._heap else None

    @cython.ccall
    def first_alarm(self) -> tuple[int, int] | None:
        """Return the wall clock and the id of the next alarm, or None."""
        return self._first(self._alarms, _WALL) if self._alarms else None

    @cython.ccall
    def ready(self, time_us: int, wall_us: int) -> int | None:
        """Return the id of the timer of either kind that has been due the longest, or None."""
        overdue = []
        for first, now_us in ((self.first(), time_us), (self.first_alarm(), wall_us)):
            if first is not None:
                due_us, id = first
                if due_us <= now_us:
                    overdue.append((due_us - now_us, id))
        if not overdue:
            return None
        _, id = min(overdue)
        return id

    @cython.cfunc
    def _first(self, heap: list[tuple[int, int]], place: int) -> tuple[int, int] | None:
        """Return the first valid item of a heap.  `place` is the position of that heap's time in a timer."""
        if len(heap) > 2 * len(self.table) + 1_000:
            self._index()  # Cancelled timers far in the future would otherwise pile up.
        while heap:
            due_us, id = heap[0]
            timer: Any = self.table.get(id)
            if timer is not None and timer[_LOGGED] != _FAILED:
                # A call that failed gives its ids back, so this one may now belong to another timer.
                is_same_kind = (len(timer) > _WALL) == (place == _WALL)
                if is_same_kind and timer[place] == due_us:
                    return due_us, id
            heapq.heappop(heap)
        return None


def is_failed_timer(value: Any) -> bool:
    """Return whether a value is a failed timer.  The table also holds a number."""
    return type(value) is tuple and value[_LOGGED] == _FAILED


def _at(timer: Any, time_us: int) -> tuple[Any, ...]:
    """Return a timer with another logged time."""
    return time_us, *timer[_METHOD:]


class InitialTimers(Timers):
    """Collects the timers that `__init__` sets, and names them so that they can be matched across edits.

    The *key* of such a timer is the name of its method and its number among the timers of that method, as in "purge 1".

    Args:
        late: the keys of the timers that an edit adds to a running group, each with a text from which its id is
            derived.  These ids are negative, so they cannot collide with those that calls have been given meanwhile.

    Attributes:
        ids: the id of each timer, by key.
    """

    def __init__(self, late: Mapping[str, str]) -> None:
        super().__init__({})
        self.ids: dict[str, int] = {}
        self._late = late
        self._counts = Counter[str]()

    def add(self, due_us: int, name: str, args: tuple[Any, ...], kwargs: dict[str, Any], *wall_us: int) -> int:
        self._counts[name] += 1
        key = f"{name} {self._counts[name]}"
        id = super().add(due_us, name, args, kwargs, *wall_us)
        timer = self.table.pop(id)
        if key in self._late:
            text = self._late[key] or key
            id = -1 - crc32(text.encode())
        self.table[id] = timer
        self.ids[key] = id
        return id


if not cython.compiled:
    core.use_compiled(globals())
