"""`LateObjects`: the objects that still had due timers after their last share of a tick, or after a write.

An object is late for one of two reasons:

* It *waits* for room in the outbox or the quota.  The waiting objects form a queue, ordered by the time of their next
  attempt.  While the outbox is crowded, only one attempt per second is made, so a stuck worker costs almost nothing.
* It has more due timers than it may run at once.  It is *overdue* once it has run a thousand without catching up, as
  when it repeats a timer from a start far in the past.  `status` names such an object.

Each late object has a row in the idempotency record table.  A single instance has the key "".
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from raftplug import codec
from raftplug.classes.ledger.alarms import END
from raftplug.classes.ledger.backlog import Backlog
from raftplug.classes.store.store import Store, Table
from raftplug.inspection.foreign import short
from raftplug.machine.apply_context import ApplyContext
from raftplug.problems import Problem

_PREFIX: Final = "~"
_OUTBOX_RETRY_US: Final = 1_000_000
_QUOTA_RETRY_US: Final = 10_000_000
_OVERDUE_RUNS: Final = 1_000
_REFUSAL_US: Final = 1_000_000
# How long an object may be overdue, and how long all waiting objects may be stuck, before `status` reports a problem.
_OVERDUE_US: Final = 5_000_000
_STUCK_US: Final = 60_000_000


class Late(NamedTuple):
    """The record of a late object.  Times are logged times, in µs.

    Attributes:
        retry_us: when to try its waiting timer again; None if it does not wait for room.
        lacks_outbox: whether that timer has met a full outbox.  The object's later timers then wait behind it.
        runs: how many timers it has run without catching up.
        since_us: when it began to run them.
        refuses_until_us: until when writes are refused without running any timer.
    """

    retry_us: int | None = None
    lacks_outbox: bool = False
    runs: int = 0
    since_us: int = 0
    refuses_until_us: int = 0


class LateObjects:
    """One group's late objects.  Each change follows from a change of timers, so the index needs no checksum.

    Attributes:
        count: the number of late objects.
        waiting: how many of them wait for room.
    """

    def __init__(self, store: Store, backlog: Backlog, plain: list[Any] | None) -> None:
        self._table = Table(store, "receipts")
        self._backlog = backlog
        self.count: int
        self.waiting: int
        self._first_retry_us: int | None
        self._poll_us: int  # When to make the next attempt although the outbox is crowded.
        self.count, self.waiting, self._first_retry_us, self._poll_us = plain or (0, 0, None, 0)
        # Only for reports, and not replicated.
        self._overdue_key: str | None = None
        self._progress_us: int | None = None  # When an object last ended its wait, or the first one began to wait.
        self._stuck_us = 0

    def plain(self) -> list[Any] | None:
        """Return the state that a snapshot must store in addition to the rows; None if no object is late."""
        return [self.count, self.waiting, self._first_retry_us, self._poll_us] if self.count else None

    def get(self, key: str) -> Late | None:
        row = self._table.get(_PREFIX + key) if self.count else None
        return None if row is None else Late(*codec.decode(row.body))

    def set(self, key: str, late: Late | None) -> None:
        """Replace an object's record.  None removes it."""
        before = self.get(key)
        if late == before:
            return
        old_retry_us = None if before is None else before.retry_us
        new_retry_us = None if late is None else late.retry_us
        if late is None:
            self._table.delete(_PREFIX + key)
        else:
            due = None if new_retry_us is None else END + new_retry_us
            self._table.put(_PREFIX + key, due, 0, 0, codec.encode(list(late)))
        self.count += (late is not None) - (before is not None)
        self.waiting += (new_retry_us is not None) - (old_retry_us is not None)

        if old_retry_us is not None and old_retry_us == self._first_retry_us:
            first = self._table.first_due(END)
            self._first_retry_us = None if first is None else first - END
        elif new_retry_us is not None:
            self._first_retry_us = min(new_retry_us, self._first_retry_us or new_retry_us)
        if not self.waiting:
            self._poll_us = 0
        if old_retry_us is not None and new_retry_us is None:
            self._progress_us = None
            self._stuck_us = 0
        if key == self._overdue_key and not (late and late.runs):
            self._overdue_key = None

    def note(
        self, key: str, at: ApplyContext, *, ran: int, has_due: bool, lacks_outbox: bool, lacks_quota: bool
    ) -> None:
        """Record how an attempt to run an object's due timers has ended.

        Args:
            key, at: the object, and the log entry.
            ran: how many timers have run.
            has_due: whether others are left that have not been tried, or that wait for the outbox.
            lacks_outbox, lacks_quota: whether a timer waits for that kind of room.
        """
        now = at.time_us
        late = self.get(key) or Late()
        retry_us = None
        if lacks_outbox:
            # A crowded outbox holds up the whole queue anyway, and the queue may continue as soon as that ends.
            retry_us = now if self._backlog.is_crowded() else now + _OUTBOX_RETRY_US
            self._poll_us = now + _OUTBOX_RETRY_US
        elif lacks_quota:
            retry_us = now if has_due else now + _QUOTA_RETRY_US
        if has_due:
            since_us = late.since_us if late.runs else now
            late = Late(retry_us, lacks_outbox, late.runs + ran, since_us, late.refuses_until_us)
        else:
            late = Late(retry_us)
        self.set(key, late if has_due or retry_us is not None else None)

        if late.runs >= _OVERDUE_RUNS and now - late.since_us >= _OVERDUE_US:
            self._overdue_key = key
        if retry_us is not None:
            self._progress_us = self._progress_us or now
            self._stuck_us = now - self._progress_us

    # Writes

    def refuses(self, key: str, at: ApplyContext) -> bool:
        """Return whether a write to the object is refused without running any of its timers."""
        late = self.get(key)
        return late is not None and at.time_us < late.refuses_until_us

    def note_refusal(self, key: str, at: ApplyContext) -> None:
        """After a write has run timers in vain, leave those of an overdue object to the ticks for a while.

        Otherwise each of its callers would run a thousand timers with every attempt, ahead of all other calls.
        """
        late = self.get(key)
        if late is not None and late.runs >= _OVERDUE_RUNS:
            self.set(key, late._replace(refuses_until_us=at.time_us + _REFUSAL_US))

    # The queue of waiting objects

    def due(self) -> int | None:
        """Return the logged time of the next attempt; None if no object waits."""
        if self._first_retry_us is not None and self._backlog.is_crowded():
            return max(self._first_retry_us, self._poll_us)
        return self._first_retry_us

    def ready(self, at: ApplyContext, limit: int) -> list[str]:
        """Return the keys of up to `limit` waiting objects whose next attempt is due.  Call `admits` before each."""
        due = self.due()
        if due is None or due > at.time_us:
            return []
        return [name.removeprefix(_PREFIX) for name in self._table.due(END + at.time_us, limit, END)]

    def admits(self, at: ApplyContext) -> bool:
        """Return whether to make an attempt now.  If the outbox is crowded, that uses up this second's attempt."""
        if not self._backlog.is_crowded():
            return True
        if at.time_us < self._poll_us or not self.waiting:
            return False
        self._poll_us = at.time_us + _OUTBOX_RETRY_US
        return True

    def problems(self) -> Iterator[Problem]:
        """Report an overdue object, and waiting objects that are stuck.  Thread-safe, since it reads no rows."""
        if (key := self._overdue_key) is not None:
            subject = f"the object {short(key)}" if key else "the instance"
            yield Problem("timers_overdue", f"{subject} keeps running timers, and still has overdue ones")
        if self.waiting and self._stuck_us >= _STUCK_US:
            seconds = self._stuck_us // 1_000_000
            text = f"objects whose timers wait for room: {self.waiting:,}; none has got any for {seconds:,} s"
            yield Problem("timers_blocked", text)
