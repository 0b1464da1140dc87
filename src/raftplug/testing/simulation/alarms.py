"""A test state machine that uses logged time: `Register` plus alarms, with events that callers can watch."""

from __future__ import annotations

from bisect import insort
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any
from zlib import crc32

from raftplug import codec
from raftplug.machine.apply_context import ApplyContext
from raftplug.machine.state_machine import Snapshot, Wait
from raftplug.testing.simulation.machines import WRONG, DiskRegister, Log, Register, StreamRegister

if TYPE_CHECKING:
    from raftplug.testing.simulation.timeline import Timeline

EVENTS_TOPIC = "events"
_RINGS = 3
"""The maximum number of alarms that ring in one tick."""
_EVENTS = 5
"""The maximum number of events in one response."""


class Alarms(Register):
    """A `Register` that also has alarms, which ring after a delay in logged time.

    Setting, cancelling or ringing an alarm is an event with a revision number.  A watch query asks for the events after
    a given revision.  A "drop" transition discards the oldest events.

    Args:
        log: is notified of each executed transition.

    Attributes:
        moments: the timeline to which the state machine reports the times and events that it sees, for checking.
    """

    version = 2  # Above a group's initial version, so that a new group has to raise it.
    moments: Timeline

    def __init__(self, log: Log | None = None) -> None:
        super().__init__(log)
        self.alarms: list[list[int]] = []  # Sorted [due time, alarm id] pairs.
        self.events: list[list[Any]] = []  # Revision, kind and alarm.
        self.revision = 0  # The revision of the last event.
        self.dropped = 0  # The revision of the last event that is no longer kept.
        self._past = 0  # A checksum of all events.
        self._time_us = 0
        self._is_late = False  # True if the last tick left due alarms for the next tick.
        self._touched: list[str] = []

    def apply_at(self, transition: Any, at: ApplyContext) -> Any:
        return self._apply_one(transition, at, at.index, at.client, None)

    def _apply_one(self, transition: Any, at: ApplyContext, index: int, client: int, position: int | None) -> Any:
        self._see(at, index, client, position)
        if self.alarms and self.alarms[0][0] < self._time_us and not self._is_late:
            self.moments.violated(
                f"an alarm must ring before any later transition, but the one due at {self.alarms[0][0]} had not by "
                f"entry {index}, at {self._time_us}"
            )
        try:
            return self.apply_transition(transition)
        finally:
            touched, self._touched = self._touched, []
            at.touch(*touched)

    def _see(self, at: ApplyContext, index: int, client: int, position: int | None) -> None:
        """Check that all replicas see the same time and entropy at an index, and that time never goes backwards."""
        if at.time_us < self._time_us:
            self.moments.violated(
                f"time must never decrease, but it went from {self._time_us} to {at.time_us} at entry {index}"
            )
        if at.version != self.version:
            self.moments.violated(
                f"a new group must start at its members' version, {self.version}, but entry {index} was applied at "
                f"version {at.version}"
            )
        self._time_us = at.time_us
        entropy = at.random(position).getrandbits(32)
        self.moments.agree("time and entropy", index, (at.time_us, at.wall_us, at.epoch, client, entropy))

    def _execute(self, operation: str, key: str, transition: Any) -> Any:
        if operation == "set":
            insort(self.alarms, [self._time_us + transition["after"], transition["id"]])
            return self._happen("set", transition["id"])
        if operation == "cancel":
            found = [each for each in self.alarms if each[1] == transition["alarm"]]
            for each in found:
                self.alarms.remove(each)
                self._happen("cancelled", each[1])
            return bool(found)
        if operation == "drop":
            self.dropped = max(self.dropped, self.revision - transition["keep"])
            self.events = [each for each in self.events if each[0] > self.dropped]
            return None
        self._touched.append(key)
        return super()._execute(operation, key, transition)

    def _happen(self, kind: str, alarm: int) -> int:
        self.revision += 1
        event = [self.revision, kind, alarm]
        self.events.append(event)
        self._past = crc32(codec.encode(event), self._past)
        self._touched += [EVENTS_TOPIC, f"alarm {alarm}"]
        self.moments.agree("event", self.revision, event)
        return self.revision

    def due(self) -> int | None:
        return self.alarms[0][0] if self.alarms else None

    def tick(self, at: ApplyContext) -> None:
        self._see(at, at.index, at.client, None)
        if not self.alarms or self.alarms[0][0] > at.time_us:
            self.moments.violated(
                f"`tick` must run only for a due alarm, but none is due at entry {at.index}, time {at.time_us}"
            )
        for _ in range(_RINGS):
            if self.alarms and self.alarms[0][0] <= at.time_us:
                _, alarm = self.alarms.pop(0)
                self.moments.rang(alarm, at.index)
                self._happen("rang", alarm)
        self._is_late = bool(self.alarms) and self.alarms[0][0] <= at.time_us
        touched, self._touched = self._touched, []
        at.touch(*touched)

    def query(self, request: Any) -> Any:
        """Answer a `Register` query, or one of three queries that may wait.

        `{"cursor": revision}` waits for events after that revision, `{"alarm": number}` until that alarm has rung or
        was cancelled, and `{"key": key, "least": value}` until a counter has reached that value.
        """
        if "cursor" in request:
            if request["cursor"] < self.dropped:
                raise ValueError(f"dropped up to {self.dropped}")
            found = [event for event in self.events if event[0] > request["cursor"]][:_EVENTS]
            return self._mark([found[-1][0], found]) if found else Wait(EVENTS_TOPIC, answer=self._mark(None))
        if "least" in request:
            value = self.values.get(request["key"]) or 0
            return self._mark(value) if value >= request["least"] else Wait(request["key"], answer=self._mark(value))
        if "alarm" in request:
            topic = f"alarm {request['alarm']}"
            if all(alarm != request["alarm"] for _, alarm in self.alarms):
                return self._mark(self.revision)
            if request["alarm"] % 2:
                return Wait(prefixes=[topic[:-1]], answer=self._mark(None))
            return Wait(topic, answer=self._mark(None))
        return super().query(request)

    def _mark(self, answer: Any) -> Any:
        return [WRONG, answer] if self.flipped else answer

    def digest(self) -> bytes:
        return b"%b %d %d" % (super().digest(), self._past, self.due() or 0)

    def create_snapshot(self, last_included_index: int, last_included_term: int) -> Snapshot:
        register = super().create_snapshot(last_included_index, last_included_term).data
        own = [self.alarms[:], self.events[:], self.revision, self.dropped, self._past, self._time_us, self._is_late]
        self.moments.agree("deadline", last_included_index, self.due())
        return Snapshot(last_included_index, last_included_term, [register, own])

    def set_snapshot(self, snapshot: Snapshot) -> None:
        register, own = snapshot.data
        super().set_snapshot(Snapshot(snapshot.last_included_index, snapshot.last_included_term, register))
        alarms, events, self.revision, self.dropped, self._past, self._time_us, self._is_late = own
        self.alarms, self.events = list(alarms), list(events)
        self.moments.agree("deadline", snapshot.last_included_index, self.due())


class BatchAlarms(Alarms):
    """`Alarms` that applies transitions in batches."""

    def apply_batch_at(self, transitions: Sequence[Any], at: ApplyContext) -> list[Any]:
        results: list[Any] = []
        for position, transition in enumerate(transitions):
            try:
                results.append(self._apply_one(transition, at, at.indexes[position], at.clients[position], position))
            except ValueError as raised:
                results.append(raised)
        return results


class StreamAlarms(StreamRegister, Alarms):
    """`Alarms` with streamed snapshots."""


class StreamBatchAlarms(StreamRegister, BatchAlarms):
    """`Alarms` with streamed snapshots and batches."""


class DiskAlarms(DiskRegister, Alarms):
    """`Alarms` that persists its own state."""


class DiskBatchAlarms(DiskRegister, BatchAlarms):
    """`Alarms` that persists its own state and applies transitions in batches."""
