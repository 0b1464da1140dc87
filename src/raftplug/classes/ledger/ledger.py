"""`Ledger`: the receipts, the messages, the alarms, the serial numbers and the failed timers of one group."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any, Final

from raftplug._compat.dropped_timers import MOST_LISTED, DroppedTimers, dropped_timer_rows
from raftplug._machine.apply_context import ApplyContext
from raftplug._machine.state_machine import Wait
from raftplug._util.foreign import text_of, type_name
from raftplug.classes import calls
from raftplug.classes.ledger.alarms import Alarms
from raftplug.classes.ledger.backlog import TOPIC, Backlog
from raftplug.classes.ledger.failed_timers import FailedTimers
from raftplug.classes.ledger.history import FieldHistory, Position
from raftplug.classes.ledger.receipts import Receipts
from raftplug.classes.store import Store
from raftplug.gauges import Gauge
from raftplug.problems import Problem

OTHER: Final[Any] = object()
"""The answer to a request that is not for the ledger."""
_ERROR_CHARACTERS: Final = 300
_EMPTY: Final[list[Any]] = [[0, None], [0, 0, 0, 0, []], 0, []]


class Ledger:
    """Executes the requests of workers, and reports.

    Args:
        store: holds the rows.
        count: adds a change to the group's checksum.
        plain: the result of `plain`.
    """

    def __init__(self, store: Store, count: Callable[[bytes], None], plain: list[Any] | None = None) -> None:
        receipts, backlog, dropped_total, dropped_notes, *more = plain or _EMPTY
        alarm_due, serial, failed_timers, history = [*more, None, None, None, None][:4]
        self._count = count
        self.alarms = Alarms(store, alarm_due)
        self.failed_timers = FailedTimers(store, failed_timers)
        self.dropped_timers = DroppedTimers(dropped_total, dropped_notes)
        # The last serial number, and whether it exceeds that of its entry: only then do later entries depend on it.
        self.serial: tuple[int, bool] = (0, False) if serial is None else (serial, True)
        self.history = FieldHistory(history)
        self.receipts = Receipts(store, count, self.history, *receipts)
        self.backlog = Backlog(store, count, self.history, backlog)

    def plain(self) -> list[Any] | None:
        """What the rows lack; None if there is nothing to store."""
        dropped = self.dropped_timers
        plain = [[self.receipts.size, self.receipts.due], self.backlog.plain(), dropped.total, dropped.notes]
        plain += [self.alarms.due, self.serial[0] if self.serial[1] else None, self.failed_timers.plain()]
        plain.append(self.history.plain())
        while plain[-1] is None:  # Earlier releases read fewer elements.
            plain.pop()
        return None if plain == _EMPTY else plain

    def keeps_values(self) -> bool:
        """Return whether any outcome is kept, or any message waits."""
        return bool(self.receipts.size or self.backlog.messages)

    def note_edit(self, description: bytes, had: dict[str, list[str]], is_new_version: bool, at: ApplyContext) -> None:
        """Note that a shape was logged; the arguments are those of `FieldHistory.record`."""
        if description and self.keeps_values():
            self.history.record(description, had, is_new_version, Position(at.serial, self.backlog.next_number(at)))
            self._count(description)
        else:
            self.history.clear()

    def next_serial(self, at: ApplyContext) -> int:
        """The serial number of the present call."""
        return max(self.serial[0] + 1, at.serial)

    def spend_serial(self, at: ApplyContext) -> None:
        """A call that has seen its number has succeeded."""
        serial = self.next_serial(at)
        self.serial = serial, serial > at.serial
        if serial > at.serial:
            self._count(b"%d" % serial)

    def apply(self, transition: dict[Any, Any], at: ApplyContext) -> Any:
        """Execute a worker's request."""
        match transition:
            case {calls.RECEIVE: lease}:
                return self.backlog.receive(lease, at)
            case {calls.ACKNOWLEDGE: str(id)}:
                return self.backlog.acknowledge(id)
            case {calls.DEFER: [str(id), int(attempt), seconds]}:
                return self.backlog.defer(id, attempt, seconds, at)
        return OTHER

    def query(self, request: dict[Any, Any]) -> Any:
        """Answer a worker's query."""
        backlog = self.backlog
        match request:
            case {calls.READY: None}:
                return backlog.has_ready or Wait(TOPIC, answer=False)
            case {calls.BACKLOG: None}:
                return [backlog.messages, len(backlog.leases), backlog.size, backlog.peek(1)]
            case {calls.CLASSES: None}:
                return self.history.known()
            case {calls.FAILED_TIMERS: None}:
                latest = self.failed_timers.latest(MOST_LISTED)
                kept = [[failure.key, failure.method, failure.error, failure.wall_us] for failure in latest]
                return [*self.dropped_timers.notes, *kept][-MOST_LISTED:]
        return OTHER

    def timer_failures(self, after: str, limit: int) -> list[list[Any]]:
        """Return a page of the failed timers: first those that an earlier release has dropped, then the kept ones."""
        dropped = dropped_timer_rows(self.dropped_timers.notes, after)[:limit]
        return dropped + [[*failure] for failure in self.failed_timers.page(after, limit - len(dropped))]

    def due(self, other: int | None) -> int | None:
        """The earlier of its next deadline and another one."""
        for each in (self.receipts.due, self.backlog.leases.due() if self.backlog.messages else None):
            if each is not None and (other is None or each < other):
                other = each
        return other

    def tick(self, at: ApplyContext) -> None:
        self.receipts.expire(at)
        self.backlog.expire(at)

    def timer_failed(self, key: str, timer: int | None, method: str, raised: Exception, at: ApplyContext) -> None:
        """Record that a timer has raised.  `timer` is its id if it is kept, and None if it was dropped."""
        error = f"{type_name(raised)}: {text_of(raised, _ERROR_CHARACTERS)}"
        if timer is None:
            self.dropped_timers.add(key, method, error, at.wall_us)
        else:
            self.failed_timers.add(key, timer, method, error, at)

    def problems(self) -> Iterator[Problem]:
        """Any thread may call it."""
        backlog = self.backlog
        if 2 * backlog.size > backlog.limit:
            text = (
                f"{backlog.messages:,} messages wait in the outbox, and use {backlog.size:,} of {backlog.limit:,} bytes"
            )
            yield Problem("outbox_filling", text)
        yield from self.failed_timers.problems() if self.failed_timers.count else self.dropped_timers.problems()

    def gauges(self) -> Iterator[Gauge]:
        if self.backlog.limit:
            age = max([0, *(time.time() - each[3] / 1e6 for each in self.backlog.peek(1))])
            yield Gauge("outbox_messages", self.backlog.messages, help="Messages that no worker has acknowledged.")
            yield Gauge("outbox_oldest_seconds", age, help="Age of the oldest unacknowledged message.")
        if total := self.dropped_timers.total + self.failed_timers.total:
            yield Gauge("failed_timers", total, help="Runs of timers that have raised an exception so far.")
        yield from self.failed_timers.gauges()
