"""`FailedTimers`: the index of the timers that raised an exception, and wait to be retried or discarded.

Such a timer stays in the timer table of its object.  So its arguments share objects with the state, count against the
quota and follow edits, exactly as while it was pending.  The index finds it without loading any object.

Each failure has an id of its own, and ids sort in the order of the failures.  A timer that fails again gets a new one.
Requests name failures rather than timers, so a repeated retry cannot run a timer twice.

A failure has two rows in the table of the idempotency records, without a deadline.  One is named after its id, and has
its description.  The other is named after the object and the timer, for when the application removes one of those.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from raftplug import codec
from raftplug._machine.apply_context import ApplyContext
from raftplug.classes.store import Store, Table
from raftplug.gauges import Gauge
from raftplug.problems import Problem

_BY_ID: Final = "!"
_BY_TIMER: Final = "#"
_RECORD_BYTES: Final = 400  # What a failure counts for beside its key.  Replicas may differ in the text of an error.
_PAGE_ROWS: Final = 1_000
_PAGE_BYTES: Final = 256 << 10


class Failure(NamedTuple):
    """One failed run of a timer.

    Attributes:
        id: that of the failure.
        key: that of the timer's object; empty for a single instance.
        timer: the id of the timer within that object.
        method: the name of the timer's method.
        error: the class and the text of the exception.
        wall_us: the time of the run, in µs since 1970.
    """

    id: str
    key: str
    timer: int
    method: str
    error: str
    wall_us: int


class FailedTimers:
    """The failures of one group.  They need no checksum, since each follows from a timer's change, which has one.

    Args:
        store: holds the rows.
        plain: the result of `plain`.

    Attributes:
        count: the number of failures that are kept.
        size: the bytes that these count for against the quota.
        total: the number of failures that were ever kept.
    """

    count: int
    size: int
    total: int
    _last_number: int
    _last_cause: str

    def __init__(self, store: Store, plain: list[Any] | None = None) -> None:
        self._table = Table(store, "receipts")
        self.count, self.size, self.total, self._last_number, self._last_cause = plain or (0, 0, 0, 0, "")
        self._deferred: list[str] | None = None  # The removals that `forgetting_on_success` holds back.

    def plain(self) -> list[Any] | None:
        """Return what a snapshot must hold beside the rows, or None if no timer has ever been kept."""
        return [self.count, self.size, self.total, self._last_number, self._last_cause] if self.total else None

    @property
    def last_id(self) -> str:
        """The id of the latest failure, which need not be kept any more."""
        return f"{self._last_number:014x}"

    def add(self, key: str, timer: int, method: str, error: str, at: ApplyContext) -> None:
        """Record that a timer has failed.  This is never refused, so it may take the state above its quota."""
        self._last_number = max(self._last_number + 1, at.serial)  # Serial numbers also increase across a restore.
        size = _RECORD_BYTES + 2 * len(key.encode())
        description = codec.encode([key, timer, method, error, at.wall_us])
        self._table.put(_BY_ID + self.last_id, due=None, tag=0, size=size, body=description)
        self._table.put(_timer_row(key, timer), due=None, tag=0, size=0, body=self.last_id.encode())
        self.count += 1
        self.total += 1
        self.size += size
        # Reports leave out keys and the texts of errors, which are the application's data.
        self._last_cause = f"{method} raised {error.partition(':')[0]}"

    def get(self, id: str) -> Failure | None:
        """Return the failure with this id, if it is kept."""
        row = self._table.get(_BY_ID + id) if self.count else None
        return None if row is None else Failure(id, *codec.decode(row.body))

    def page(self, after: str, limit: int = _PAGE_ROWS) -> list[Failure]:
        """Return the first failures whose ids follow `after`.  A page may be short, but only the last is empty."""
        if not self.count:
            return []
        failures: list[Failure] = []
        size = 0
        for name in self._table.keys(_BY_ID, _BY_ID + after, min(limit, _PAGE_ROWS)):
            failure = self._read(name)
            failures.append(failure)
            size += _RECORD_BYTES + len(failure.key)
            if size >= _PAGE_BYTES:
                break
        return failures

    def latest(self, limit: int) -> list[Failure]:
        """Return the last failures, the oldest first."""
        if not self.count:
            return []
        return [self._read(name) for name in self._table.last_keys(_BY_ID, limit)]

    def _read(self, name: str) -> Failure:
        failure = self.get(name.removeprefix(_BY_ID))
        assert failure is not None
        return failure

    def forget(self, key: str, timers: Iterable[int]) -> None:
        """Remove the failures of these timers of an object, if they have any."""
        if not self.count:
            return
        for timer in timers:
            self._remove(_timer_row(key, timer))

    def forget_object(self, key: str) -> None:
        """Remove all failures of an object."""
        prefix = _object_prefix(key)
        after = ""
        while self.count and (names := self._table.keys(prefix, after, _PAGE_ROWS)):
            for name in names:
                self._remove(name)
            after = names[-1]

    @contextmanager
    def forgetting_on_success(self) -> Iterator[None]:
        """Hold back removals until the block has succeeded: a transaction that fails brings its timers back."""
        names = self._deferred = []
        try:
            yield
        finally:
            self._deferred = None
        for name in names:
            self._remove(name)

    def _remove(self, timer_row: str) -> None:
        """Remove both rows of a timer's failure, if it has one."""
        if self._deferred is not None:
            self._deferred.append(timer_row)
        elif (pointer := self._table.get(timer_row)) is not None:
            name = _BY_ID + pointer.body.decode()
            row = self._table.get(name)
            assert row is not None
            self._table.delete(name)
            self._table.delete(timer_row)
            self.count -= 1
            self.size -= row.size

    def problems(self) -> Iterator[Problem]:
        """Report the kept failures.  This reads no row, so any thread may call it."""
        if self.count:
            text = f"failed timers that wait to be retried or discarded: {self.count:,}"
            yield Problem("timer_failed", f"{text}; in the latest failure, {self._last_cause}")

    def gauges(self) -> Iterator[Gauge]:
        """Yield the number of kept failures, once the group has had one."""
        if self.total:
            yield Gauge("failed_timers_kept", self.count, help="Failed timers that wait to be retried or discarded.")


def _object_prefix(key: str) -> str:
    return f"{_BY_TIMER}{len(key)} {key}"  # With the length, no key is a prefix of another.


def _timer_row(key: str, timer: int) -> str:
    return f"{_object_prefix(key)}{timer}"
