"""Drives a `Replicated` object that no replica runs, as in a unit test.  Only `advance` changes its logged time."""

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
    request = {TYPED: [name, encode(list(args)), {key: encode(each) for key, each in kwargs.items()}]}
    return fresh().run(lambda: machine.types.decode(machine.apply_at(request, _next_entry(machine, 0))))


def apply(machine: ReplicatedMachine, transition: Any) -> Any:
    """Execute plain data as the next entry."""
    return fresh().run(machine.apply_at, transition, _next_entry(machine, 0))


def advance(machine: ReplicatedMachine, microseconds: int) -> None:
    """Let logged time pass, and call each timer at its time."""
    end = _next_entry(machine, 0).time_us + microseconds
    while (due := _due(machine)) is not None and due <= end:
        machine.tick(_next_entry(machine, due))
    _next_entry(machine, end)


def _due(machine: ReplicatedMachine) -> int | None:
    """The logged time of the next timer of either kind: here both clocks advance together."""
    due, alarm, at = machine.due(), machine.alarm(), machine.local
    if alarm is None or at is None:
        return due
    return alarm - at.wall_us + at.time_us if due is None else min(due, alarm - at.wall_us + at.time_us)


def _next_entry(machine: ReplicatedMachine, time_us: int) -> ApplyContext:
    at = machine.local = machine.local or ApplyContext()
    passed = max(0, time_us - at.time_us)
    wall_us = at.wall_us or time.time_ns() // 1000
    at.set_tick(Tick(at.time_us + passed, wall_us + passed, os.urandom(8), machine.version))
    at.index += 1
    return at
