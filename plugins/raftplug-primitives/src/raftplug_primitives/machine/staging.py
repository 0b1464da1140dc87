"""`Staging`: large writes that arrive in parts, and are invisible until one entry commits them.

Each part is validated, hashed and measured in its own log entry, so other writes can run between the parts, and the
commit only has to insert the prepared items.  Staged writes are part of the state machine's state, but count towards
neither the quota nor the digest.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import count, repeat
from typing import Any, Final

from raftplug.kit.state import copied, size_of
from raftplug_primitives.machine.items import FIRST_STAGED, Item, Key, bytes_of, items_of, weigh, weight_in

ROWS: Final = {"store": "put", "put": "values"}
"""Maps each transition that can be staged to the name of the field that holds its items."""
IDLE_S: Final = 30
"""A staged write is dropped after this many seconds without a new part."""
# While the staged writes total at least this much, no new write may begin and no write may exceed its reservation.
_MAX_BYTES: Final = 256 << 20
_MAX_ROOM: Final = 2 << 30
_ITEM_BYTES: Final = 250  # The memory charged per item, in addition to its encoded size.


def room_for(name: str, items: int, size: int) -> int:
    """Return the bytes of memory to reserve for a multi-part write to the map or queue `name`.

    `items` is the number of items, and `size` is their total encoded size.  The result is an upper bound for what
    `Write.memory` reports once all parts have arrived.
    """
    return size + items * (_ITEM_BYTES + size_of(name) + 32)


class Write:
    """The parts of one staged write that have arrived so far.

    Attributes:
        head: the fields of the write's transition, without the items.
        items: the staged items, if the write is to a map.
        values: the staged values, if the write is to a queue.
        weight: the items' combined hash and size (see `weigh`).  Queue items are hashed with a serial of 0.
        room: the memory reserved for this write, so that concurrent writes do not all get stuck halfway.
        ends_at: the logged time at which the write is dropped unless another part arrives, in microseconds.
    """

    __slots__ = ("ends_at", "head", "items", "room", "values", "weight")

    def __init__(self, head: dict[str, Any], room: int) -> None:
        self.head, self.room = head, room
        self.items: dict[Key, Item] = {}
        self.values: list[Any] = []
        self.weight = self.ends_at = 0

    def __len__(self) -> int:
        return len(self.items) + len(self.values)

    def extend(self, rows: Iterable[Any]) -> None:
        """Add one part's rows: values for a queue ("put"), or `[key, value]` pairs for a map.

        This also updates `weight`, the total hash and size of the items, so that the commit need not compute them.
        """
        if self.head["op"] == "put":
            values = [*map(copied, rows)]
            self.weight += sum(map(weigh, self.queued(0, values, len(self.values))))
            self.values += values
        else:
            items = items_of(self.head["name"], {key: copied(value) for key, value in rows}, self.head["owner"])
            self.weight += weight_in(items, items) - weight_in(self.items, items)
            self.items |= items

    def queued(self, serial: int, values: list[Any], start: int = 0) -> Iterator[tuple[int, int, int, Any]]:
        """Convert values to queue items: `(priority, serial, position, value)`, which is also their sort order.

        `serial` is the serial number of the log entry that commits the write, or 0 while that is unknown.  `start` is
        the number of this write's items that come before `values`.
        """
        return zip(repeat(self.head["priority"]), repeat(serial), count(FIRST_STAGED + start), values)

    def memory(self) -> int:
        """Estimate the memory that this write uses, in bytes."""
        return bytes_of(self.weight) + _ITEM_BYTES * len(self)


class Staging:
    """The multi-part writes that are not committed yet, keyed by the ids that their clients chose."""

    def __init__(self) -> None:
        self.writes: dict[int, Write] = {}  # Ordered by when their last part arrived, oldest first.
        self._memory = 0

    def add(self, id: int, start: int, room: int, fields: dict[str, Any], time_us: int) -> bool:
        """Append one part to the write `id`, or start that write.

        Args:
            id: identifies the write.
            start: the number of items that the client has sent in earlier parts.
            room: the bytes of memory to reserve for the whole write.
            fields: a `put` or `store` transition with this part's items.
            time_us: the logged time.  The write expires after `IDLE_S` seconds without a further part.

        Returns:
            Whether the part was added.  It is not if it is empty or does not continue the stored parts, or if there is
            not enough memory for uncommitted writes.
        """
        head = dict(fields)
        rows = head.pop(ROWS[head["op"]])
        write = self.writes.get(id) or Write(copied(head), min(room, _MAX_ROOM))
        has_room = self._memory < _MAX_BYTES or 0 < write.memory() < write.room
        if not rows or len(write) != start or write.head != head or not has_room:
            return False
        self.drop(id)
        write.extend(rows)
        self._keep(id, write, time_us + IDLE_S * 1_000_000)
        return True

    def _keep(self, id: int, write: Write, ends_at: int) -> None:
        self.writes[id], write.ends_at = write, ends_at
        self._memory += max(write.room, write.memory())

    def drop(self, id: int) -> None:
        """Discard a staged write, if it exists."""
        if (write := self.writes.pop(id, None)) is not None:
            self._memory -= max(write.room, write.memory())

    def due(self) -> int | None:
        """Return when the next uncommitted write expires, or None if there is no such write.

        The result is in microseconds of logged time.
        """
        return next(iter(self.writes.values())).ends_at if self.writes else None

    def expire(self, time_us: int) -> None:
        """Drop the write that has waited longest for its next part, if it has expired by the time `time_us`.

        An expired write is assumed to have been abandoned by its client.
        """
        if (due := self.due()) is not None and due <= time_us:
            self.drop(next(iter(self.writes)))

    def snapshot(self) -> list[Any]:
        """Capture the uncommitted writes as they are now, for a snapshot.

        Each write becomes a list: its id, its expiry time, its reserved memory, its transition without the items, and
        the items so far.
        """
        return [
            [id, write.ends_at, write.room, dict(write.head), _rows(dict(write.items), list(write.values))]
            for id, write in self.writes.items()
        ]

    def restore(self, snapshot: Iterable[Any]) -> None:
        """Add the writes that `snapshot` returned."""
        for id, ends_at, room, head, rows in snapshot:
            write = Write(copied(head), room)
            write.extend((value for (value,) in rows) if head["op"] == "put" else rows)
            self._keep(id, write, ends_at)


def _rows(items: dict[Key, Item], values: list[Any]) -> Iterator[list[Any]]:
    yield from ([key, value] for key, (value, _, _) in items.items())
    yield from ([value] for value in values)
