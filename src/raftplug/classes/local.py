"""Drives a `Replicated` object without a replica, as in a unit test.

Each call becomes a simulated log entry and takes the same path as on a node: its arguments and result are encoded, and
it runs with fresh context variables.  So tests hit the same errors as production.  Logged time moves only in
`advance`, so timers fire only when the test asks for it.
"""

from __future__ import annotations

import os
import time
from typing import Any, Final

from raftplug.classes.ambient import fresh
from raftplug.classes.calls import TYPED, TimersOverdue
from raftplug.classes.machine import ReplicatedMachine
from raftplug.classes.tracking.current import here
from raftplug.machine.apply_context import ApplyContext, Tick

_MAX_ATTEMPTS: Final = 1_000  # For a call that waits for overdue timers.  This takes the place of a proxy's timeout.


def call(machine: ReplicatedMachine, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Execute a call as a replica would, except that exceptions propagate unchanged."""
    if here.state is None:  # Otherwise a logged call is calling a nested object, and must keep its outcome.
        machine.require_storable()
    encode = (machine.types if here.state else machine.types._checking_zones()).encode
    request = {TYPED: [name, encode(list(args)), {keyword: encode(value) for keyword, value in kwargs.items()}]}

    def execute() -> Any:
        result = machine.apply_at(request, _next_entry(machine))
        return machine.types.decode(result)

    for _ in range(_MAX_ATTEMPTS - 1):
        try:
            return fresh().run(execute)
        except TimersOverdue:  # Each attempt runs more of the timers.
            continue
    return fresh().run(execute)


def apply(machine: ReplicatedMachine, transition: Any) -> Any:
    """Execute a transition, given as plain data, as the next simulated log entry."""
    return fresh().run(machine.apply_at, transition, _next_entry(machine))


def advance(machine: ReplicatedMachine, microseconds: int) -> None:
    """Advance the object's simulated clock, and run each timer that becomes due, at its due time."""
    end_us = _next_entry(machine).time_us + microseconds
    while (due := _next_due(machine)) is not None and due <= end_us:
        machine.tick(_next_entry(machine, due))
    _next_entry(machine, end_us)


def _next_due(machine: ReplicatedMachine) -> int | None:
    """Return when the next timer is due on the simulated log's clock, even if it was set for a wall-clock time."""
    due = machine.due()
    alarm_wall_us = machine.alarm()
    last_entry = machine.local
    if alarm_wall_us is None or last_entry is None:
        return due
    # Here both clocks advance together, so their difference is constant.
    alarm_due = alarm_wall_us - last_entry.wall_us + last_entry.time_us
    return alarm_due if due is None else min(due, alarm_due)


def _next_entry(machine: ReplicatedMachine, time_us: int = 0) -> ApplyContext:
    """Return the next simulated log entry.  Its time is `time_us`, or the previous entry's time if that is later."""
    at = machine.local = machine.local or ApplyContext()
    passed_us = max(0, time_us - at.time_us)
    wall_us = at.wall_us or time.time_ns() // 1000  # Only the first entry reads the real clock.
    at.set_tick(Tick(at.time_us + passed_us, wall_us + passed_us, os.urandom(8), machine.version))
    at.index += 1
    return at
