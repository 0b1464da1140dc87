"""A key-value store with expiry inside the queue, for task results, chords, and large bodies uploaded in parts.

It holds four kinds of values, which are distinguished by the type of `Value.note`:

- The *result* of a task.  The note is a bool: whether the result is final.
- *Staged parts* of a result or message that is too large for one transition.  They are sent one by one, and a final
  request claims them.  The note is an int: the number of jobs that use the parts as their body.
- Chords, whose note is a tuple, and their members, whose note is a str; see chords.py.
- The new ids of messages that have moved, whose note is a tuple too; see moves.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple
from zlib import crc32

from sortedcontainers import SortedList

from raftplug import ApplyContext
from raftplug_queue.machine.requests import MAX_VALUE, SECOND

# Clients of every release compare errors with this text.
PARTS_EXPIRED: Final = "the parts that were sent before have expired"
_VALUE_BYTES: Final = 400  # The overhead that the quota charges for a value, in addition to its key and data.
_STAGED_US: Final = 3600 * SECOND  # Unclaimed staged parts expire after this time, since their sender may have died.


class Value(NamedTuple):
    """One stored value.

    Attributes:
        parts: the value's data, in the parts in which it was sent.
        checksum: the CRC of all parts.
        note: metadata whose type depends on the kind of value; see the module's docstring.
        until: the logged time at which the value expires; 0 means never.
        serial: a number that changes with each update.  It lets a reader wait for a change, or detect a change between
            reading two parts.
    """

    parts: tuple[bytes, ...] = ()
    checksum: int = 0
    note: Any = 0
    until: int = 0
    serial: int = 0

    def extended(self, data: bytes) -> Value:
        """Return a copy with one more part."""
        return self._replace(parts=(*self.parts, data), checksum=crc32(data, self.checksum))


def cost(key: str, *parts: bytes) -> int:
    """Return how many bytes a value is charged against the quota."""
    return _VALUE_BYTES + len(key) + sum(map(len, parts))


def topic(key: str) -> str:
    """Return the name of the event ("topic") that wakes the queries waiting for the result with this key."""
    return f"={key}"


class Values:
    """All values.  They are stored as plain tuples, which the garbage collector ignores and a snapshot can share."""

    def __init__(self) -> None:
        self.size = 0  # How many bytes the values are charged against the quota.
        self.checksum = 0  # Updated incrementally, so that the state digest need not read every value.
        self.serial = 0  # The serial number of the latest change.
        self._items: dict[str, tuple[Any, ...]] = {}
        self._timers = SortedList()  # Pairs of the time of expiry and the key.

    def __len__(self) -> int:
        return len(self._items)

    def get(self, key: str) -> Value | None:
        """Return a value, or None if there is none."""
        return Value._make(self._items[key]) if key in self._items else None

    def put(self, key: str, value: Value) -> None:
        """Add or replace a value."""
        self.pop(key)
        self.serial += 1
        self.load(key, value.parts, value.checksum, value.note, value.until, self.serial)

    def pop(self, key: str) -> Value | None:
        """Remove and return a value, or return None if there is none."""
        if (value := self.get(key)) is not None:
            del self._items[key]
            self._count(key, value, -1)
            if value.until:
                self._timers.remove((value.until, key))
        return value

    def _count(self, key: str, value: Value, sign: int) -> None:
        """Add a value to the size and the checksum, or with a `sign` of -1 subtract it."""
        self.size += sign * cost(key, *value.parts)
        without_parts = value[1:]  # The parts are already covered by `Value.checksum`.
        self.checksum += sign * crc32(repr((key, without_parts)).encode())

    def stage(self, at: ApplyContext, key: str, number: int, data: bytes) -> None:
        """Append part `number`, counted from 0, to the large value being uploaded.  A duplicate part is ignored."""
        is_new = number == 0 and key not in self._items
        value = Value(until=at.time_us + _STAGED_US) if is_new else self.staged(key)
        if number > len(value.parts):
            raise ValueError("a part is missing")
        belongs_to_job = bool(value.note)
        if number < len(value.parts) or belongs_to_job:
            return
        if len(data) + sum(map(len, value.parts)) > MAX_VALUE:
            raise ValueError(f"a result or message may have at most {MAX_VALUE:,} bytes")
        self.put(key, value.extended(data))

    def staged(self, key: str) -> Value:
        """Return the parts of a large body that have been uploaded under `key` so far, as one value.

        The key "" gives a value without parts.  Raises ValueError if the key holds no such parts, as after they expire.
        """
        value = self.get(key) if key else Value()
        if value is None or type(value.note) is not int:
            raise ValueError(PARTS_EXPIRED)
        return value

    def assembled(self, staged: str, data: bytes) -> Value:
        """Remove the parts that were stored under the key `staged`, and return them as a value with `data` appended."""
        value = self.staged(staged)
        if value.note:
            raise ValueError("the parts that were sent before belong to a job")
        self.pop(staged)
        return value.extended(data)

    def refer(self, key: str, change: int) -> None:
        """Add `change` to the reference count of the large message body that is stored under `key`.

        The count is the number of jobs that share the body.  The body never expires while a job refers to it, and is
        deleted when the count reaches zero.
        """
        value = self.pop(key)
        if value is None:
            return
        references = value.note + change
        if references > 0:
            self.put(key, value._replace(note=references, until=0))

    def set(self, at: ApplyContext, key: str, data: bytes, staged: str, ttl: int, final: bool) -> None:
        """Store a task's result for `ttl` microseconds, or forever if that is 0.

        The result is `data`, preceded by any parts that were uploaded under the key `staged`.  A result that was stored
        as `final` is never replaced, so a task that is delivered twice cannot undo its success.
        """
        old = self.get(key)
        if old is not None and type(old.note) is not bool:
            raise ValueError("the key is that of staged parts")
        value = self.assembled(staged, data)
        if old is not None and old.note:
            return
        until = at.time_us + ttl if ttl else 0
        self.put(key, value._replace(note=final, until=until))
        at.touch(topic(key))

    def due(self) -> int | None:
        """Return when the next value expires, in microseconds on the group's replicated clock, or None."""
        if not self._timers:
            return None
        until: int
        until, _ = self._timers[0]
        return until

    def expire_one(self) -> None:
        """Remove the value that expires next."""
        _, key = self._timers[0]
        self.pop(key)

    def capture(self) -> Iterator[tuple[Any, ...]]:
        """Return the current values for a snapshot.  Later changes do not affect the result."""
        return ((key, *value) for key, value in self._items.copy().items())

    def load(self, key: str, parts: Any, checksum: int, note: Any, until: int, serial: int) -> None:
        """Add a value, given its fields, without assigning it a new change number (`serial`).

        The key must not exist yet.  This is used by `put`, and to load a snapshot.
        """
        if type(note) is list:
            note = tuple(note)  # A snapshot turns tuples into lists, whose `repr` would change the checksum.
        value = Value(tuple(parts), checksum, note, until, serial)
        self._items[key] = tuple(value)
        self._count(key, value, 1)
        if until:
            self._timers.add((until, key))
