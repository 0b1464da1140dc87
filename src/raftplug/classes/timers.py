"""A `Replicated` object's timers: calls scheduled in logged time, or by the wall clock.

Timers are stored in a tracked dict in the state, the *table*.  So a failed call neither sets nor cancels any, and
snapshots and checksums cover timers just like attributes.  The table maps timer ids to tuples:

    (logged time in µs, method's name, args, kwargs as pairs)                     a timer on logged time
    (logged time in µs, method's name, args, kwargs as pairs, wall clock in µs)   an *alarm*, set by `logged.call_at`

An alarm is due when the wall clock reaches its time.  A timer of either kind that has raised stays in the table, with
`_FAILED` as its logged time, until it is retried or discarded.

A due timer that exceeds the quota is *postponed*: it stays in the table, but steps aside for the object's later timers,
which may be the ones that free space.  Its logged time is then `POSTPONED` minus the wall-clock time when it was due.

Three heaps find the next timer of each kind.  They are only an index, and are not rolled back.  Instead, a heap item is
checked against the table when it reaches the top, and dropped if its timer is gone.
"""

import heapq
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final
from zlib import crc32

from raftplug import core
from raftplug.base.constants import POSTPONED
from raftplug.classes.tracking.collector import TURN, give_turn
from raftplug.core import _cy as cython

_LAST: Final = 0  # This table key holds the last id assigned, instead of a timer.
_FAILED: Final = -1

# Positions in a timer tuple.
_LOGGED: Final = 0
_METHOD: Final = 1
_WALL: Final = 4


@cython.cclass
class Timers:
    """One object's timers, stored by id in `table`, with heaps to find the next one.

    Except for `delay`, methods that change the table must run within an atomic call.

    Args:
        table: the timers by id.
        held: methods whose timers never become due, such as methods that only a later version has.

    Attributes:
        maybe_removed: the ids of failed timers that may have been removed.  The ledger's index of failed timers has no
            undo log, so it is updated only once the change is final, through `take_removed`.
    """

    table: dict[Any, Any] = cython.declare(object, visibility="readonly")
    held: Collection[str] = cython.declare(object, visibility="public")
    maybe_removed: list[int] = cython.declare(list, visibility="public")
    # Heaps of (due time, id), for logged-time timers, wall-clock alarms, and postponed timers of either kind.
    _heap: list[tuple[int, int]] = cython.declare(list, visibility="readonly")
    _alarms: list[tuple[int, int]]
    _postponed: list[tuple[int, int]]

    def __init__(self, table: Any, held: Collection[str] = ()) -> None:
        self.table = table
        self.held = held
        self.maybe_removed = []
        self._heap = []
        self._alarms = []
        self._postponed = []
        if table:
            self._index()

    @cython.cfunc
    def _index(self) -> None:
        """Rebuild the heaps from the table.  This happens in place, since `_first` may hold a reference to one."""
        del self._heap[:]
        del self._alarms[:]
        del self._postponed[:]
        for count, (id, timer) in enumerate(self.table.items(), 1):
            if cython.compiled and not count % TURN:
                give_turn()
            if id != _LAST and timer[_METHOD] not in self.held:
                self._push(id, timer)

    @cython.cfunc
    def _push(self, id: int, timer: Any) -> None:
        if timer[_LOGGED] == _FAILED:
            return
        if timer[_LOGGED] <= POSTPONED:
            heapq.heappush(self._postponed, (POSTPONED - timer[_LOGGED], id))
        elif len(timer) > _WALL:
            heapq.heappush(self._alarms, (timer[_WALL], id))
        else:
            heapq.heappush(self._heap, (timer[_LOGGED], id))

    def add(self, due_us: int, name: str, args: tuple[Any, ...], kwargs: dict[str, Any], *wall_us: int) -> int:
        """Set a new timer and return its id.  With `wall_us`, it is an alarm, which is due at that wall-clock time."""
        id: int = self.table.get(_LAST, 0) + 1
        self.table[_LAST] = id
        self.set(id, (due_us, name, args, tuple(kwargs.items()), *wall_us))
        return id

    def set(self, id: int, timer: Any) -> None:
        """Store a timer under its id."""
        self.table[id] = timer
        self._push(id, timer)

    def delay(self, time_us: int) -> None:
        """Postpone all timers by `time_us`.  This change is not recorded for rollback.

        `__init__` has no clock, so its timers hold only their delays.  This makes those delays count from `time_us`.
        """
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
            # Only a candidate for removal: the current call may still raise, and its rollback would restore the timer.
            self.maybe_removed.append(int(id))
            return False
        return True

    def postpone(self, id: int, timer: Any, at: Any) -> None:
        """Put a timer that has exceeded the quota in the log entry `at` back into the table, marked as postponed."""
        self.set(id, _at(timer, POSTPONED - max(0, at.wall_us - lateness_of(timer, at))))

    # Failed timers

    def keep_failed(self, id: int, timer: Any) -> None:
        """Put a timer that has raised back into the table, marked as failed."""
        self.table[id] = _at(timer, _FAILED)

    def retry(self, id: int, time_us: int) -> None:
        """Make a failed timer due at this logged time.  A wall-clock timer is due anyway, since its time has passed."""
        self.set(id, _at(self.table[id], time_us))

    def has_failed(self, id: int) -> bool:
        """Return whether this is the id of a failed timer."""
        return id != _LAST and id in self.table and self.table[id][_LOGGED] == _FAILED

    def failed(self) -> list[int]:
        """Return the ids of the failed timers."""
        return [id for id, timer in self.table.items() if id != _LAST and timer[_LOGGED] == _FAILED]

    def take_removed(self) -> list[int]:
        """Return the ids of the failed timers that have been removed since the last call of this method.

        Use this only between replicated calls, when no removal can be rolled back any more.
        """
        removed = [id for id in self.maybe_removed if not self.has_failed(id)]
        self.maybe_removed = []
        return removed

    # Finding timers.  `ready` and the methods `first…` permanently drop stale items from the heaps.  So use them
    # only between calls, when no rollback can restore a timer.

    def pending(self) -> Iterator[tuple[Any, ...]]:
        """Return the timers that may still run, including the failed ones, in no particular order."""
        return (timer for id, timer in self.table.items() if id != _LAST)

    def runnable(self) -> list[tuple[Any, ...]]:
        """Return the timers that may still run, except those whose method is suspended (listed in `held`)."""
        return [timer for timer in self.pending() if timer[_METHOD] not in self.held]

    @cython.ccall
    def first(self) -> tuple[int, int] | None:
        """Return the due time and id of the next logged-time timer, or None."""
        return self._first(self._heap, _LOGGED) if self._heap else None

    @cython.ccall
    def first_alarm(self) -> tuple[int, int] | None:
        """Return the wall-clock time and id of the next alarm, or None."""
        return self._first(self._alarms, _WALL) if self._alarms else None

    @cython.ccall
    def first_postponed(self) -> int | None:
        """Return the id of the postponed timer that was due first, or None."""
        heap = self._postponed
        while heap:
            due_us, id = heap[0]
            timer: Any = self.table.get(id)
            if timer is not None and timer[_LOGGED] == POSTPONED - due_us:
                return id
            heapq.heappop(heap)
        return None

    @cython.ccall
    def may_be_due(self, at: Any) -> cython.bint:
        """A quick test for whether a timer is due at the log entry `at`.  A cancelled timer may still count."""
        if self._postponed or (self._heap and self._heap[0][0] <= at.time_us):
            return True
        return bool(self._alarms and self._alarms[0][0] <= at.wall_us)

    @cython.ccall
    def last_id(self) -> Any:
        """Return the id of the latest timer that was set; 0 if there is none."""
        return self.table.get(_LAST, 0)

    @cython.ccall
    def ready(self, time_us: int, wall_us: int) -> int | None:
        """Return the id of the most overdue timer, or None if no timer is due.

        `time_us` is the current logged time, and `wall_us` the current wall-clock time.
        """
        timer = self.first()
        alarm = self.first_alarm()
        if timer is None or timer[0] > time_us:
            return None if alarm is None or alarm[0] > wall_us else alarm[1]
        if alarm is None or alarm[0] > wall_us:
            return timer[1]
        _, id = min((timer[0] - time_us, timer[1]), (alarm[0] - wall_us, alarm[1]))
        return id

    @cython.cfunc
    def _first(self, heap: list[tuple[int, int]], place: int) -> tuple[int, int] | None:
        """Return the (due time, id) of the earliest timer in `heap`, dropping entries whose timers are gone.

        `place` is the index of the relevant time in a timer tuple: `_LOGGED` for logged time, or `_WALL`.
        """
        if len(heap) > 2 * len(self.table) + 1_000:
            self._index()  # Cancelled timers far in the future would otherwise pile up.
        while heap:
            due_us, id = heap[0]
            timer: Any = self.table.get(id)
            if timer is not None and timer[_LOGGED] > _FAILED:
                # A rolled-back call leaves its entries in the heap, and its timer ids are reused.  So this id may now
                # belong to a different timer.
                is_same_kind = (len(timer) > _WALL) == (place == _WALL)
                if is_same_kind and timer[place] == due_us:
                    return due_us, id
            heapq.heappop(heap)
        return None


def is_failed_timer(value: Any) -> bool:
    """Return whether a value in the timer table is a timer whose method has raised.

    The table also holds the last id assigned, which is an int and not a timer.
    """
    return type(value) is tuple and value[_LOGGED] == _FAILED


@cython.ccall
def lateness_of(timer: Any, at: Any) -> Any:
    """Return for how many µs a timer has been due at the log entry `at`."""
    if timer[_LOGGED] <= POSTPONED:
        return at.wall_us - (POSTPONED - timer[_LOGGED])
    return at.wall_us - timer[_WALL] if len(timer) > _WALL else at.time_us - timer[_LOGGED]


def _at(timer: Any, time_us: int) -> tuple[Any, ...]:
    """Return a copy of a timer with a different logged time."""
    return time_us, *timer[_METHOD:]


class InitialTimers(Timers):
    """Collects the timers that `__init__` sets, and names them so that they can be matched across code changes.

    `evolution/timer_edits.py` defines the keys.

    Args:
        late: the keys of the timers that a code change adds to a running group, each with a string from which its id
            is derived.  These ids are negative, so they cannot collide with ids that calls have already received.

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
