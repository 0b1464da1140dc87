"""`DroppedTimers`: until protocol 5, a timer that raises is dropped, and only a note of the last 100 remains."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, Final

from raftplug.problems import Problem

MOST_LISTED: Final = 100
_REPORTED_S: Final = 600
_REMEDY: Final = (
    "See `raftplug.outbox(...).failed_timers()` and the node's log. Correct the method, and set the timer again. "
    "Failed timers are kept once every member runs raftplug 0.6 or later."
)


class DroppedTimers:
    """The timers that a group has dropped.

    Attributes:
        total: their number.
        notes: the key, the method, the error and the wall clock in µs of the last ones.
    """

    def __init__(self, total: int, notes: list[list[Any]]) -> None:
        self.total = total
        self.notes = notes

    def add(self, key: str, method: str, error: str, wall_us: int) -> None:
        self.total += 1
        self.notes = [*self.notes, [key, method, error, wall_us]][-MOST_LISTED:]

    def clear(self) -> None:
        self.notes = []

    def problems(self) -> Iterator[Problem]:
        """Report the last one for ten minutes."""
        for _, method, error, wall_us in self.notes[-1:]:
            if time.time() - wall_us / 1e6 < _REPORTED_S:
                kind = error.partition(":")[0]  # Keys and texts are the application's data.
                text = f"the timer {method} raised {kind}, and was dropped; {self.total:,} have failed so far"
                yield Problem("timer_failed", text, _REMEDY)


def dropped_timer_rows(notes: list[list[Any]], after: str) -> list[list[Any]]:
    """Return the notes as rows of a page of failed timers.  Their ids sort before those of all kept timers."""
    rows: list[list[Any]] = [[f"-{position:03}", key, None, *rest] for position, (key, *rest) in enumerate(notes)]
    return [row for row in rows if row[0] > after]
