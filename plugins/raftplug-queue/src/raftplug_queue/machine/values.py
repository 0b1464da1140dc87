"""Values that expire: the results of tasks, the members of chords, and the parts of large messages."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple
from zlib import crc32

from sortedcontainers import SortedList

from raftplug import ApplyContext
from raftplug_queue.machine.requests import MAX_VALUE, SECOND

_VALUE_BYTES: Final = 400  # What the quota charges beside key and data.
_STAGED_US: Final = 3600 * SECOND


class Value(NamedTuple):
    """Attributes:
    note: of a result, whether it is final; of staged parts, the number of their jobs; else see `Chords`.
    until: the logged time at which it expires; 0 is never.
    serial: differs after each change.
    """

    parts: tuple[bytes, ...] = ()
    checksum: int = 0
    note: Any = 0
    until: int = 0
    serial: int = 0

    def extended(self, data: bytes) -> Value:
        """With one more part."""
        return self._replace(parts=(*self.parts, data), checksum=crc32(data, self.checksum))


def cost(key: str, *parts: bytes) -> int:
    """The bytes of the quota that a value takes."""
    return _VALUE_BYTES + len(key) + sum(map(len, parts))


def topic(key: str) -> str:
    """What the readers of a value wait for."""
    return f"={key}"


class Values:
    """All values.  They are stored as plain tuples, which the garbage collector ignores and a snapshot can share."""

    def __init__(self) -> None:
        self.size = self.checksum = self.serial = 0
        self._items: dict[str, tuple[Any, ...]] = {}
        self._timers = SortedList()

    def __len__(self) -> int:
        return len(self._items)

    def get(self, key: str) -> Value | None:
        """A value, if it exists."""
        return Value._make(self._items[key]) if key in self._items else None

    def put(self, key: str, value: Value) -> None:
        """Add or replace a value."""
        self.pop(key)
        self.serial += 1
        self.load(key, *value[:-1], self.serial)

    def pop(self, key: str) -> Value | None:
        """Remove a value, if it exists."""
        if (value := self.get(key)) is not None:
            del self._items[key]
            self._count(key, value, -1)
            if value.until:
                self._timers.remove((value.until, key))
        return value

    def _count(self, key: str, value: Value, sign: int) -> None:
        self.size += sign * cost(key, *value.parts)
        self.checksum += sign * crc32(repr((key, value[1:])).encode())

    def stage(self, at: ApplyContext, key: str, number: int, data: bytes) -> None:
        """Add a part of a value or message that is too large for one transition."""
        value = self.staged(key) if number or key in self._items else Value(until=at.time_us + _STAGED_US)
        if number > len(value.parts):
            raise ValueError("a part is missing")
        if number == len(value.parts) and not value.note:
            if len(data) + sum(map(len, value.parts)) > MAX_VALUE:
                raise ValueError(f"a result or message may have at most {MAX_VALUE:,} bytes")
            self.put(key, value.extended(data))

    def staged(self, key: str) -> Value:
        """The parts that were staged under a key; none for an empty key."""
        value = self.get(key) if key else Value()
        if value is None or type(value.note) is not int:
            raise ValueError("the parts that were sent before have expired")
        return value

    def assembled(self, staged: str, data: bytes) -> Value:
        """Take the staged parts, and add the last one."""
        value = self.staged(staged)
        if value.note:
            raise ValueError("the parts that were sent before belong to a job")
        self.pop(staged)
        return value.extended(data)

    def refer(self, key: str, change: int) -> None:
        """Count the jobs that a staged message belongs to.  It ends with the last one."""
        if (value := self.pop(key)) is not None and value.note + change > 0:
            self.put(key, value._replace(note=value.note + change, until=0))

    def set(self, at: ApplyContext, key: str, data: bytes, staged: str, ttl: int, final: bool) -> None:
        """Store a result, unless there is a final one."""
        if (old := self.get(key)) is not None and type(old.note) is not bool:
            raise ValueError("the key is that of staged parts")
        value = self.assembled(staged, data)
        if old is None or old.note is not True:
            self.put(key, value._replace(note=final, until=ttl and at.time_us + ttl))
            at.touch(topic(key))

    def due(self) -> int | None:
        """When the next value expires."""
        return self._timers[0][0] if self._timers else None

    def expire_one(self) -> None:
        """Remove the value that expires next."""
        self.pop(self._timers[0][1])

    def capture(self) -> Iterator[tuple[Any, ...]]:
        """The present values, unaffected by later changes."""
        return ((key, *value) for key, value in self._items.copy().items())

    def load(self, key: str, parts: Any, checksum: int, note: Any, until: int, serial: int) -> None:
        """Add a value of `capture`."""
        value = Value(tuple(parts), checksum, tuple(note) if type(note) is list else note, until, serial)
        self._items[key] = tuple(value)
        self._count(key, value, 1)
        if until:
            self._timers.add((until, key))
