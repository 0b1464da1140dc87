"""Drives a `Replicated` object that no replica runs, as in a unit test.

Each call becomes a made-up log entry, and takes the same path as on a node: its arguments and result are encoded, and
it runs in a fresh context.  So a test meets the errors that production would.  Logged time stands still, except in
`advance`, so timers fire only when the test says so.
"""

from __future__ import annotations

import os
import time
from typing import Any

from raftplug._machine.apply_context import ApplyContext, Tick
from raftplug.classes.ambient import fresh
from raftplug.classes.calls import TYPED
from raftplug.classes.machine import ReplicatedMachine


def call(machine: ReplicatedMachine, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Execute a call as a replica would; an exception arrives as it was raised."""
    encode = machine.types.encode
    request = {TYPED: [name, encode(list(args)), {keyword: encode(value) for keyword, value in kwargs.items()}]}

    def execute() -> Any:
        result = machine.apply_at(request, _next_entry(machine))
        return machine.types.decode(result)

    return fresh().run(execute)


def apply(machine: ReplicatedMachine, transition: Any) -> Any:
    """Execute plain data as the next entry."""
    return fresh().run(machine.apply_at, transition, _next_entry(machine))


def advance(machine: ReplicatedMachine, microseconds: int) -> None:
    """Let logged time pass, and call each timer at its time."""
    end_us = _next_entry(machine).time_us + microseconds
    while (due := _next_due(machine)) is not None and due <= end_us:
        machine.tick(_next_entry(machine, due))
    _next_entry(machine, end_us)


def _next_due(machine: ReplicatedMachine) -> int | None:
    """Return the logged time of the next timer, whether it is set on logged time or on the wall clock."""
    due = machine.due()
    alarm_wall_us = machine.alarm()
    last_entry = machine.local
    if alarm_wall_us is None or last_entry is None:
        return due
    # Here both clocks advance together, so their difference is constant.
    alarm_due = alarm_wall_us - last_entry.wall_us + last_entry.time_us
    return alarm_due if due is None else min(due, alarm_due)


def _next_entry(machine: ReplicatedMachine, time_us: int = 0) -> ApplyContext:
    """Return the next made-up entry.  Its logged time is `time_us`, or that of the last entry if that is later."""
    at = machine.local = machine.local or ApplyContext()
    passed_us = max(0, time_us - at.time_us)
    wall_us = at.wall_us or time.time_ns() // 1000  # Only the first entry reads the real clock.
    at.set_tick(Tick(at.time_us + passed_us, wall_us + passed_us, os.urandom(8), machine.version))
    at.index += 1
    return at
