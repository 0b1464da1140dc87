"""`Backlog`: the messages that calls have emitted, each until a worker acknowledges it.

A row is due from when it may be received, and its tag counts the deliveries.  While a worker has it, it is not due, and
a lease with its id exists.

The handler of a message may emit others, so a full outbox drains only if handlers have a reserve beyond its limit.
Messages far into that reserve are delivered first.  Chains then end before further ones begin, and take little room
however they branch.  The last part of the reserve is for the handler of the newest message, so one can always go on.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from raftplug import codec
from raftplug._machine.apply_context import ApplyContext
from raftplug.classes.ledger.history import FieldHistory
from raftplug.classes.store import Store, Table
from raftplug.errors import QuotaExceeded, TooLarge
from raftplug.leases import Leases

TOPIC: Final = "outbox"
LARGEST_MESSAGE: Final = 1 << 20
_DEFAULT_LIMIT: Final = 64 << 20  # Until a leader has logged `history_bytes`.
_ROW_BYTES: Final = 128
_ID: Final = re.compile("[0-9a-f]{14}-[0-9a-f]{1,13}")
_IN_ORDER, _OF_HANDLERS, _OF_NEWEST = 5, 6, 8  # Quarters of the limit.


class Backlog:
    """The messages of one group.

    Args:
        store: holds them.
        count: adds a change to the group's checksum.
        history: completes the messages that are older than an edit.
        plain: the result of `plain`.

    Attributes:
        emitted: the id and the bytes of each message of the present call.
        messages, size, limit: their number, the bytes that they count for, and the most of those.
        leases: of those that workers have.
    """

    def __init__(
        self, store: Store, count: Callable[[bytes], None], history: FieldHistory, plain: Sequence[Any]
    ) -> None:
        self._history = history
        self._table, self._count, self.leases = Table(store, "messages"), count, Leases()
        self.messages, self.size, self.limit, self._last, leases = plain
        self.leases.restore(leases)
        self.emitted: list[tuple[str, bytes]] = []
        self._emitted_size = 0
        self._handled: str | None = None  # The message whose handler makes the present call.

    def plain(self) -> list[Any]:
        """What the rows lack."""
        return [self.messages, self.size, self.limit, self._last, self.leases.snapshot()]

    @contextmanager
    def handling(self, text: str, at: ApplyContext) -> Iterator[None]:
        """If a text contains the id of a message, the calls in this block have the reserve, and as much more quota."""
        ids = _ID.findall(text) if self.messages and not self._handled else ()
        outer, quota = self._handled, at.max_state_bytes
        for self._handled in (id for id in ids if self._table.get(id)):
            at.max_state_bytes = quota and quota + (at.history_bytes or _DEFAULT_LIMIT) * _OF_NEWEST // 4
        try:
            yield
        finally:
            self._handled, at.max_state_bytes = outer, quota

    def _room(self, limit: int) -> int:
        if self._handled is None:
            return limit
        return limit * (_OF_HANDLERS if self._table.keys("", self._handled, 1) else _OF_NEWEST) // 4

    def next_number(self, at: ApplyContext) -> int:
        """Return the number of the next message, with which its id begins."""
        number: int = max(self._last, at.serial)
        return number

    def emit(self, owner: str, message: Any, at: ApplyContext) -> str:
        """Within a call of an object: add plain data to `emitted`, and return its id."""
        data, limit = codec.encode([owner, at.wall_us, codec.encode(message)]), at.history_bytes or _DEFAULT_LIMIT
        if len(data) > LARGEST_MESSAGE:
            raise TooLarge(f"the message has {len(data):,} bytes, and the limit is {LARGEST_MESSAGE:,}")
        size = len(data) + _ROW_BYTES + (self._emitted_size if self.emitted else 0)
        if self.size + size > limit and self.size + size > self._room(limit):
            self.limit = self.limit and limit
            raise QuotaExceeded(
                f"the outbox is full, with {self.messages:,} messages in {self.size:,} bytes: run a worker that "
                "acknowledges them, or raise history_bytes"
            )
        id = f"{self.next_number(at) + len(self.emitted):014x}-{at.wall_us:x}"
        self.emitted.append((id, data))
        self._emitted_size = size
        return id

    def publish(self, at: ApplyContext) -> None:
        """The call that emitted messages has succeeded."""
        limit = at.history_bytes or _DEFAULT_LIMIT
        is_first = self._handled and self.size + self._emitted_size > limit * _IN_ORDER // 4
        for id, data in self.emitted:
            self._table.put(
                id, -max(self._last, at.serial) if is_first else at.time_us, 0, len(data) + _ROW_BYTES, data
            )
            self._count(data)
        self.messages, self.size = self.messages + len(self.emitted), self.size + self._emitted_size
        self._last, self.limit = max(self._last, at.serial) + len(self.emitted), limit
        self.emitted.clear()
        at.touch(TOPIC)

    @property
    def has_ready(self) -> bool:
        return bool(self.messages > len(self.leases))

    def receive(self, lease: float, at: ApplyContext) -> list[Any] | None:
        """Lease the message that has been ready the longest, and return it as `peek` does."""
        for id in self._table.due(at.time_us, 1) if self.has_ready else ():
            self.leases.grant(id, lease, at)
            self._move(id, None, 1)
            return self._shown(id)
        return None

    def acknowledge(self, id: str) -> bool:
        """Remove a message, whoever has it; return whether it was there."""
        row = self._table.get(id) if self.messages else None
        if row is None:
            return False
        if id in self.leases:
            self.leases.revoke(id)
        self._table.delete(id)
        self.messages, self.size = self.messages - 1, self.size - row.size
        self._count(id.encode())
        return True

    def defer(self, id: str, attempt: int, seconds: float, at: ApplyContext) -> bool:
        """Let the lease of this delivery end after `seconds`; return False if it has ended."""
        row = self._table.get(id) if id in self.leases else None
        if row is None or row.tag != attempt:
            return False
        self.leases.renew(id, at, seconds)
        return True

    def expire(self, at: ApplyContext) -> None:
        """Put the messages whose leases have ended behind the others."""
        for id, _ in self.leases.expire(at):
            self._move(str(id), at.time_us, 0)
            at.touch(TOPIC)

    def bodies(self) -> Iterator[tuple[str, Any]]:
        """The id and the plain data of each message, the oldest first."""
        page: list[list[Any]] = [[""]]
        while page := self.peek(1, page[-1][0]):
            yield page[0][0], codec.decode(page[0][-1])

    def peek(self, limit: int, after: str = "") -> list[list[Any]]:
        """[id, deliveries, object's key, wall clock in µs, encoded message] of the oldest ones."""
        return [self._shown(id) for id in (self._table.keys("", after, limit) if self.messages else ())]

    def _shown(self, id: str) -> list[Any]:
        row = self._table.get(id)
        assert row is not None
        owner, wall_us, body = codec.decode(row.body)
        number = int(id.partition("-")[0], 16)
        return [id, row.tag, owner, wall_us, self._history.message(body, number)]

    def _move(self, id: str, due: int | None, deliveries: int) -> None:
        row = self._table.get(id)
        assert row is not None
        self._table.put(id, due, row.tag + deliveries, row.size, row.body)
        self._count(id.encode())
