"""`Ledger`: the receipts, the messages, the alarms, the serial numbers and the failed timers of one group."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any, Final

from raftplug._machine.apply_context import ApplyContext
from raftplug._machine.state_machine import Wait
from raftplug._util.foreign import text_of, type_name
from raftplug.classes import calls
from raftplug.classes.ledger.alarms import Alarms
from raftplug.classes.ledger.backlog import TOPIC, Backlog
from raftplug.classes.ledger.receipts import Receipts
from raftplug.classes.store import Store
from raftplug.gauges import Gauge
from raftplug.problems import Problem

OTHER: Final[Any] = object()
"""The answer to a request that is not for the ledger."""
_MOST_FAILURES: Final = 100
_ERROR_CHARACTERS: Final = 300
_REPORTED_S: Final = 600
_EMPTY: Final[list[Any]] = [[0, None], [0, 0, 0, 0, []], 0, []]


class Ledger:
    """Executes the requests of workers, and reports.

    Args:
        store: holds the rows.
        count: adds a change to the group's checksum.
        plain: the result of `plain`.
    """

    def __init__(self, store: Store, count: Callable[[bytes], None], plain: list[Any] | None = None) -> None:
        receipts, backlog, self._failed, self._failures, *more = plain or _EMPTY
        self.alarms, self._count = Alarms(store, *more[:1]), count
        # The last serial number, and whether it exceeds that of its entry: only then do later entries depend on it.
        self.serial: tuple[int, bool] = (more[1], True) if more[1:] else (0, False)
        self.receipts, self.backlog = Receipts(store, count, *receipts), Backlog(store, count, backlog)

    def plain(self) -> list[Any] | None:
        """What the rows lack; None if there is nothing to store."""
        plain = [[self.receipts.size, self.receipts.due], self.backlog.plain(), self._failed, self._failures]
        if self.serial[1]:
            plain += [self.alarms.due, self.serial[0]]
        elif self.alarms.due is not None:  # Release 0.4.0 reads four elements.
            plain.append(self.alarms.due)
        return None if plain == _EMPTY else plain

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
            case {calls.FAILED_TIMERS: None}:
                return self._failures
        return OTHER

    def due(self, other: int | None) -> int | None:
        """The earlier of its next deadline and another one."""
        for each in (self.receipts.due, self.backlog.leases.due() if self.backlog.messages else None):
            if each is not None and (other is None or each < other):
                other = each
        return other

    def tick(self, at: ApplyContext) -> None:
        self.receipts.expire(at)
        self.backlog.expire(at)

    def timer_failed(self, key: str, method: str, raised: Exception, at: ApplyContext) -> None:
        """Note a timer that raised, and was dropped."""
        failure = [key, method, f"{type_name(raised)}: {text_of(raised, _ERROR_CHARACTERS)}", at.wall_us]
        self._failed, self._failures = self._failed + 1, [*self._failures, failure][-_MOST_FAILURES:]

    def problems(self) -> Iterator[Problem]:
        """Any thread may call it."""
        backlog = self.backlog
        if 2 * backlog.size > backlog.limit:
            text = (
                f"{backlog.messages:,} messages wait in the outbox, and use {backlog.size:,} of {backlog.limit:,} bytes"
            )
            yield Problem("outbox_filling", text)
        for _, method, error, wall_us in self._failures[-1:]:
            if time.time() - wall_us / 1e6 < _REPORTED_S:
                kind = error.partition(":")[0]  # Keys and texts are the application's data.
                yield Problem("timer_failed", f"the timer {method} raised {kind}; {self._failed:,} have failed so far")

    def gauges(self) -> Iterator[Gauge]:
        if self.backlog.limit:
            age = max([0, *(time.time() - each[3] / 1e6 for each in self.backlog.peek(1))])
            yield Gauge("outbox_messages", self.backlog.messages, help="Messages that no worker has acknowledged.")
            yield Gauge("outbox_oldest_seconds", age, help="Age of the oldest unacknowledged message.")
        if self._failed:
            yield Gauge("failed_timers", self._failed, help="Timers that raised an exception, and were dropped.")
