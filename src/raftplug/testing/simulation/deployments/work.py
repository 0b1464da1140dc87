"""Lets a simulated method take time.  The method calls `spend`, and its host says how long one such item takes."""

from __future__ import annotations

from raftplug.classes.base import unchecked


class Work:
    """Counts the items of the state machine job that is running.  A simulation runs one job at a time."""

    items = 0


@unchecked
def spend() -> None:
    Work.items += 1
