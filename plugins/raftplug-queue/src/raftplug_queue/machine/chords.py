"""Celery's chords: a callback is published exactly once, when all tasks of a group (its *members*) have a result.

The difficulty is that the worker which completes a chord may die while it publishes the callback.  So the steps are
recorded here:

1. `join` stores a member's result, and tells its worker whether the chord is complete.
2. That worker reads the results with `page`, and publishes the callback's messages, numbered from 0.  `awaits` and
   `note_sent` let each number be stored only once.
3. `finish` marks the chord as done, and deletes the members.

So if a worker dies and its member's task runs again, that run completes the remaining steps without repeating any.

Chords are stored in `Values`.  A chord is a value whose `note`, a field for any plain data, is a `Chord`.  Each
member is a value too, and its note names the member that joined before it, or is "" for the first one.  So the members
form a linked list.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from raftplug import ApplyContext
from raftplug_queue.machine.requests import PAGE_BYTES, SECOND
from raftplug_queue.machine.values import Value, Values

MIN_LIFETIME_US: Final = 7 * 86_400 * SECOND  # A chord that waits for members outlasts short-lived results.
FINISHED_LIFETIME_US: Final = 86_400 * SECOND
_PAGE_MEMBERS: Final = 500


class Chord(NamedTuple):
    """The progress of one chord.

    Attributes:
        size: the number of members; 0 until it is known.
        added: the number of members that were added later, beyond `size`.
        members: how many members have stored their result.
        last: the member that joined last, which is the head of the linked list.
        sent: how many of the callback's messages are stored.
        is_finished: whether all of the callback's messages are stored.
    """

    size: int = 0
    added: int = 0
    members: int = 0
    last: str = ""
    sent: int = 0
    is_finished: bool = False


def member_key(chord: str, member: str) -> str:
    """Return the key under which a chord member's result is stored.  The member "" gives the chord's own key.

    Clients' keys cannot contain a newline, so no result can collide with it.
    """
    return f"{chord}\n{member}"


class Chords:
    """The operations on chords.  All chord state lives in `Values`, which handles expiry and snapshots."""

    def __init__(self, values: Values) -> None:
        self._values = values

    def _get(self, key: str) -> tuple[Chord, int]:
        """Return a chord and the time at which it expires.  An unknown chord is empty."""
        value = self._values.get(member_key(key, ""))
        if value is None:
            return Chord(), 0
        return Chord._make(value.note), value.until

    def _put(self, key: str, chord: Chord, until: int) -> None:
        value = self._values.get(member_key(key, "")) or Value()
        self._values.put(member_key(key, ""), value._replace(note=tuple(chord), until=until))

    def open(self, at: ApplyContext, key: str, sending: bytes, ttl: int) -> bool:
        """Claim a chord's key for the token `sending`, unless it is taken.  Return whether this token owns the key.

        An application may send the same chord twice, each time with a different token.  The second sender then chooses
        another key, so that the members of the two runs do not mix.
        """
        if (value := self._values.get(member_key(key, ""))) is None:
            value = Value(note=tuple(Chord()), until=_expiry(at, ttl)).extended(sending)
            self._values.put(member_key(key, ""), value)
        return value.parts == (sending,)

    def resize(self, at: ApplyContext, key: str, size: int, add: int, ttl: int) -> None:
        """Set how many members the chord waits for, unless `size` is 0, and raise that number by `add`.

        The chord's expiry restarts from `ttl`.  A chord whose callback was already published is left unchanged.
        """
        chord, _ = self._get(key)
        if not chord.is_finished:
            self._put(key, chord._replace(size=size or chord.size, added=chord.added + add), _expiry(at, ttl))

    def join(self, at: ApplyContext, key: str, member: str, data: bytes, staged: str, ttl: int) -> bool:
        """Record a member's result, unless one is recorded already.  Return whether the callback must be published.

        The result is `data`.  If it is large, its earlier parts were uploaded beforehand under the key `staged`.
        """
        chord, _ = self._get(key)
        result = self._values.assembled(staged, data)
        if chord.is_finished:
            return False
        if self._values.get(member_key(key, member)) is None:  # A member that runs twice counts once.
            until = _expiry(at, ttl)
            self._values.put(member_key(key, member), result._replace(note=chord.last, until=until))
            chord = chord._replace(members=chord.members + 1, last=member)
            self._put(key, chord, until)
        is_size_known = chord.size != 0
        return is_size_known and chord.members >= chord.size + chord.added

    def awaits(self, key: str, number: int) -> bool:
        """Return whether the queue should store message `number` of a chord's callback, or ignore it as a duplicate.

        A callback may consist of several messages, which are numbered from 0.
        """
        chord, _ = self._get(key)
        return bool(chord.members) and not chord.is_finished and number >= chord.sent

    def note_sent(self, key: str, number: int) -> None:
        """Record that a chord's callback messages up to and including `number` are stored, so repeats are ignored."""
        chord, until = self._get(key)
        self._put(key, chord._replace(sent=number + 1), until)

    def finish(self, at: ApplyContext, key: str) -> bool:
        """Mark the callback as published, and delete a limited number of member results.  Return whether more remain.

        The chord itself is kept for a day, so that a member that runs again does not publish the callback again.
        """
        chord, _ = self._get(key)
        member = chord.last
        for _ in range(_PAGE_MEMBERS):
            if not member:
                break
            value = self._values.pop(member_key(key, member))
            member = "" if value is None else value.note  # An expired member ends the list.
        self._put(key, chord._replace(last=member, is_finished=True), at.time_us + FINISHED_LIFETIME_US)
        return bool(member)

    def page(self, key: str, first: str) -> list[Any] | None:
        """Return a page of member results and the member that starts the next page, or None if the chord is finished.

        Members are listed from newest to oldest, starting at `first`, or at the newest if `first` is "".  Each row has
        the key of the member's value, its serial (change number), its number of parts, and its first part.
        """
        chord, _ = self._get(key)
        if chord.is_finished:
            return None
        member = first or chord.last
        rows: list[Any] = []
        size = 0
        while member and len(rows) < _PAGE_MEMBERS and size < PAGE_BYTES:
            value = self._values.get(member_key(key, member))
            if value is None:
                raise ValueError(f"the result of {member} has expired")
            rows.append([member_key(key, member), value.serial, len(value.parts), value.parts[0]])
            size += len(value.parts[0])
            member = value.note
        return [rows, member]


def _expiry(at: ApplyContext, ttl: int) -> int:
    """Return when an unfinished chord, or a member's result, expires.  A `ttl` of 0 gives 0, which means never.

    The time is on the group's replicated clock, in microseconds.  A short `ttl` is raised to a minimum lifetime.
    """
    if not ttl:
        return 0
    return at.time_us + max(ttl, MIN_LIFETIME_US)
