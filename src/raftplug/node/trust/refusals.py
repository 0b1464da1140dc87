"""Refused frames: counted for the metrics, logged once for each reason, and shown in `status` while they arrive."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from raftplug._base.ids import Id, group_number
from raftplug.problems import LASTS_S, Problem
from raftplug.wire.frames import NO_KEY, OTHER_KEY

_logger = logging.getLogger("raftplug")
_MOST_REASONS: Final = 100
_SHOWN_US: Final = 1_000_000 * LASTS_S
_LATE_US: Final = 5_000_000  # Until the other nodes and the clients know that a group has left this node.


class Refusals:
    """Only the thread that has the loop uses it.

    Args:
        id: of this node.
        now: the time of the current turn, µs.

    Attributes:
        counts: how often frames were refused, by reason.
    """

    def __init__(self, id: Id, now: Callable[[], int]) -> None:
        self.counts: dict[str, int] = {}
        self._id = id
        self._now = now
        self._late_until: dict[int, int] = {}  # By the number of a group that has left.
        self._shown_until: dict[str, int] = {}

    def add(self, reason: str, is_problem: bool = True) -> None:
        """Count a refused frame or item."""
        if reason not in self.counts and len(self.counts) > _MOST_REASONS:
            self.counts.clear()
            self._shown_until.clear()
        self.counts[reason] = count = self.counts.get(reason, 0) + 1
        _logger.debug("%s: refused %s (%d times)", self._id, reason, count)
        if is_problem:
            if reason not in self._shown_until:
                _logger.warning("%s: refused %s", self._id, reason)
            self._shown_until[reason] = self._now() + _SHOWN_US

    def add_stray(self, number: int, source: Id) -> None:
        """Count an item for a group that this node does not host.  It is no problem just after that group has left."""
        is_late = self._now() < self._late_until.get(number, 0)
        self.add(f"a message for a group that this node does not host, from {source!r}", is_problem=not is_late)

    def expect_strays(self, group: str) -> None:
        """A group has left this node."""
        now = self._now()
        self._late_until = {number: until for number, until in self._late_until.items() if now < until}
        self._late_until[group_number(group)] = now + _LATE_US

    def refuses_key(self, now: int) -> bool:
        """Whether a frame was refused in the last few seconds because of the key that signed it."""
        return any(now < self._shown_until.get(reason, 0) for reason in (OTHER_KEY, NO_KEY))

    def problems(self, now: int) -> list[str]:
        """One line for each reason of the last few seconds."""
        recent = [reason for reason, until in self._shown_until.items() if now < until]
        return [Problem("frames_refused", f"{reason} ({self.counts[reason]} times)") for reason in recent]
