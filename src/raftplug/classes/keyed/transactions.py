"""Executes calls to several keyed objects in one entry, all or nothing.

Each call runs as it would alone, so the cache may write or evict its object at any time.  Before the first call of an
object, its row is brought up to date and kept, and a failure puts the rows back.  Messages and wake-ups are held back
until the last call has succeeded.
"""

from __future__ import annotations

from copy import copy
from typing import TYPE_CHECKING, Any, Final

from raftplug import codec
from raftplug._base.constants import LARGEST_RESULT
from raftplug._machine.apply_context import ApplyContext, Tick
from raftplug._machine.failures import FIELDS
from raftplug._util.foreign import short
from raftplug.classes import calls
from raftplug.classes.store import Row
from raftplug.errors import _FAILED_CALL, InvalidArgument, TooLarge

if TYPE_CHECKING:
    from raftplug.classes.keyed.machine import KeyedMachine

MOST_BYTES: Final = 16 << 20


class Transaction:
    """The calls of one request.

    Raises:
        InvalidArgument, TooLarge: `requests` is no list of calls and deletions, or has too many.
    """

    def __init__(self, machine: KeyedMachine, requests: Any) -> None:
        if type(requests) is not list:
            raise InvalidArgument(f"expected a list of calls, not {short(requests)}")
        calls.check_count(len(requests))
        self._machine, self._calls = machine, [*map(_parsed, requests)]
        self._rows: dict[str, Row | None] = {}  # As they were before; None if the object did not exist.
        self._alarms: dict[str, int | None] = {}  # Likewise.

    def execute(self, at: ApplyContext) -> list[Any]:
        """Return the result of each call, or raise the exception of the first that fails, and change nothing."""
        machine, backlog = self._machine, self._machine.ledger.backlog
        before, own = (copy(machine._group), machine._changes), copy(at)
        own.take_touched()  # From here on, the copy has its own topics.
        serial = machine.ledger.serial
        machine._holds_messages = True
        try:
            with machine.ledger.failed_timers.forgetting_on_success():
                results = self._run(own)
            if backlog.emitted:
                backlog.publish(at)
        except BaseException:
            machine._group, machine._changes = before
            machine.ledger.serial = serial
            self._restore()
            raise
        finally:
            machine._holds_messages = False
            backlog.emitted.clear()
        at.touch(*own.take_touched())
        return results

    def _run(self, at: ApplyContext) -> list[Any]:
        machine, random, results = self._machine, at.random(), []
        had, kept_bytes, result_bytes = machine._group.size, 0, 0
        for position, (key, call) in enumerate(self._calls):
            # A seed for each call: otherwise all would get the same `logged.uuid4`.
            at.set_tick(Tick(at.time_us, at.wall_us, random.randbytes(8), at.version))
            try:
                kept_bytes += self._keep(key)
                if call is None:
                    results.append(machine._delete(key, at))
                else:
                    results.append(machine._changing(key, at, machine._apply, call))
                if kept_bytes + max(0, machine._group.size - had) > MOST_BYTES:
                    raise TooLarge(f"the objects of these calls exceed {MOST_BYTES:,} bytes: nothing was changed")
                if (result_bytes := result_bytes + len(codec.encode(results[-1:]))) >= LARGEST_RESULT - 2:
                    raise TooLarge("the results have more bytes than can be delivered: nothing was changed")
            except Exception as raised:
                vars(raised)[FIELDS] = {**vars(raised).get(FIELDS, {}), _FAILED_CALL: position}
                raise
        return results

    def _keep(self, key: str) -> int:
        """Keep an object's row, unless an earlier call has.  Return the bytes that this adds."""
        if key in self._rows:
            return 0
        self._machine._cache.save(key)
        self._alarms[key] = self._machine.ledger.alarms.get(key)
        row = self._rows[key] = self._machine._table.get(key)
        return 0 if row is None else row.size

    def _restore(self) -> None:
        for key, row in self._rows.items():
            self._machine._cache.remove(key)
            self._machine.ledger.alarms.remove(key)
            self._machine.ledger.alarms.set(key, self._alarms[key])
            if row is None:
                self._machine._table.delete(key)
            else:
                self._machine._table.put(key, *row)


def _parsed(request: Any) -> tuple[str, Any]:
    """The key and the call of a request; the call of a deletion is None."""
    match request:
        case {"key": key, "call": call} if call is not None:
            return calls.checked_key(key), call
        case {calls.DELETE: key}:
            return calls.checked_key(key), None
    raise InvalidArgument(f'expected {{"key": KEY, "call": [METHOD, ARGUMENT, ...]}}, not {short(request)}')
