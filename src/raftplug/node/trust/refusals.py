"""Refused frames: counted for the metrics, logged once for each reason, and shown in `status` while they arrive."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sized
from typing import Final

from raftplug._base.ids import Id
from raftplug.problems import LASTS_S, Problem

_logger = logging.getLogger("raftplug")
_MOST_REASONS: Final = 100
_SHOWN_US: Final = 1_000_000 * LASTS_S
_LATE_US: Final = 5_000_000  # Until the other nodes and the clients know that a group has left this node.
_NOT_HOSTED: Final = "a message for a group that this node does not host"


class Refusals:
    """Only the thread that has the loop uses it.

    Args:
        id: of this node.
        now: the time of the current turn, µs.
        groups: the groups that the node runs.  Just after one has left, messages for absent groups are only counted.

    Attributes:
        counts: how often frames were refused, by reason.
    """

    def __init__(self, id: Id, now: Callable[[], int], groups: Sized = ()) -> None:
        self.counts: dict[str, int] = {}
        self._id = id
        self._now = now
        self._groups, self._group_count, self._quiet_until = groups, len(groups), 0
        self._shown_until: dict[str, int] = {}

    def add(self, reason: str, is_problem: bool = True) -> None:
        """Count a refused frame or item."""
        if reason not in self.counts and len(self.counts) > _MOST_REASONS:
            self.counts.clear()
            self._shown_until.clear()
        self.counts[reason] = count = self.counts.get(reason, 0) + 1
        _logger.debug("%s: refused %s (%d times)", self._id, reason, count)
        self._follow_groups()
        if is_problem and not (reason.startswith(_NOT_HOSTED) and self._now() < self._quiet_until):
            if reason not in self._shown_until:
                _logger.warning("%s: refused %s", self._id, reason)
            self._shown_until[reason] = self._now() + _SHOWN_US

    def _follow_groups(self) -> None:
        if len(self._groups) < self._group_count:
            self._group_count, self._quiet_until = len(self._groups), self._now() + _LATE_US

    def problems(self, now: int) -> list[str]:
        """One line for each reason of the last few seconds."""
        self._follow_groups()
        recent = [reason for reason, until in self._shown_until.items() if now < until]
        return [Problem("frames_refused", f"{reason} ({self.counts[reason]} times)") for reason in recent]
