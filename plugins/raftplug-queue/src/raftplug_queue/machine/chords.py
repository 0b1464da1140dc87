"""Chords: a callback is published once, when all members of a group have a result.

A chord is a value whose note is a `Chord`.  Each member is a value too, and its note names the member before it.
Whoever finds a chord complete publishes the callback's messages, numbered from 0, and then finishes the chord.  So a
member that runs again completes what a dead worker has begun, and repeats nothing.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from raftplug import ApplyContext
from raftplug_queue.machine.requests import PAGE_BYTES, SECOND
from raftplug_queue.machine.values import Value, Values

_LEAST_US: Final = 7 * 86_400 * SECOND  # A chord that waits for members outlasts short-lived results.
_FINISHED_US: Final = 86_400 * SECOND
_PAGE: Final = 500


class Chord(NamedTuple):
    """`size` is 0 until it is known; `last` is the newest member; `sent` counts the messages of the callback."""

    size: int = 0
    added: int = 0
    members: int = 0
    last: str = ""
    sent: int = 0
    is_finished: bool = False


def member_key(chord: str, member: str) -> str:
    """No client can use such a key for a result."""
    return f"{chord}\n{member}"


class Chords:
    """The chords among the values."""

    def __init__(self, values: Values) -> None:
        self._values = values

    def _get(self, key: str) -> tuple[Chord, int]:
        value = self._values.get(member_key(key, ""))
        return (Chord(), 0) if value is None else (Chord._make(value.note), value.until)

    def _put(self, key: str, chord: Chord, until: int) -> None:
        value = self._values.get(member_key(key, "")) or Value()
        self._values.put(member_key(key, ""), value._replace(note=tuple(chord), until=until))

    def open(self, at: ApplyContext, key: str, sending: bytes, ttl: int) -> bool:
        """Give an unused key to a sending.  Returns whether the key belongs to this one."""
        if (value := self._values.get(member_key(key, ""))) is None:
            value = Value(note=tuple(Chord()), until=_until(at, ttl)).extended(sending)
            self._values.put(member_key(key, ""), value)
        return value.parts == (sending,)

    def resize(self, at: ApplyContext, key: str, size: int, add: int, ttl: int) -> None:
        """Set the number of members, or add some to it."""
        chord, _ = self._get(key)
        if not chord.is_finished:
            self._put(key, chord._replace(size=size or chord.size, added=chord.added + add), _until(at, ttl))

    def join(self, at: ApplyContext, key: str, member: str, data: bytes, staged: str, ttl: int) -> bool:
        """Record a member's result, unless it has one.  Returns whether the callback is due."""
        (chord, _), value = self._get(key), self._values.assembled(staged, data)
        if chord.is_finished:
            return False
        if self._values.get(member_key(key, member)) is None:
            self._values.put(member_key(key, member), value._replace(note=chord.last, until=_until(at, ttl)))
            self._put(key, chord := chord._replace(members=chord.members + 1, last=member), _until(at, ttl))
        return bool(chord.size) and chord.members >= chord.size + chord.added

    def awaits(self, key: str, number: int) -> bool:
        """Whether this message of the callback is still to be published."""
        chord, _ = self._get(key)
        return bool(chord.members) and not chord.is_finished and number >= chord.sent

    def note_sent(self, key: str, number: int) -> None:
        """A message of the callback is stored."""
        chord, until = self._get(key)
        self._put(key, chord._replace(sent=number + 1), until)

    def finish(self, at: ApplyContext, key: str) -> bool:
        """Mark the callback as published, and delete some members.  Returns whether more are left."""
        chord, _ = self._get(key)
        last = chord.last
        for _ in range(_PAGE):
            if last:
                last = (self._values.pop(member_key(key, last)) or Value(note="")).note
        self._put(key, chord._replace(last=last, is_finished=True), at.time_us + _FINISHED_US)
        return bool(last)

    def page(self, key: str, first: str) -> list[Any] | None:
        """Members from `first` on, newest first, with their numbers of parts and first parts; and the next member.

        None if the chord is finished.
        """
        chord, _ = self._get(key)
        if chord.is_finished:
            return None
        member, rows, size = first or chord.last, list[Any](), 0
        while member and len(rows) < _PAGE and size < PAGE_BYTES:
            if (value := self._values.get(member_key(key, member))) is None:
                raise ValueError(f"the result of {member} has expired")
            rows.append([member_key(key, member), value.serial, len(value.parts), value.parts[0]])
            member, size = value.note, size + len(value.parts[0])
        return [rows, member]


def _until(at: ApplyContext, ttl: int) -> int:
    return ttl and at.time_us + max(ttl, _LEAST_US)
