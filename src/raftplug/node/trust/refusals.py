"""Reports the frames that a node refuses, which usually point to a wrong key, prefix or data directory.

They may arrive thousands of times a second.  So each is counted for the metrics, but its reason is logged only once,
and is shown in `status` only while such frames keep arriving.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from raftplug.base.ids import Id, group_number
from raftplug.problems import LASTS_S, Problem
from raftplug.wire.frames import NO_KEY, OTHER_KEY

_logger = logging.getLogger("raftplug")
_MAX_REASONS: Final = 100
_SHOWN_US: Final = 1_000_000 * LASTS_S  # How long `status` shows a reason after its last frame.
_STRAYS_EXPECTED_US: Final = 5_000_000  # Time for other nodes and clients to learn that a group has left this node.


class Refusals:
    """Counts one node's refused frames by reason.  Event loop thread only.

    Args:
        id: this node's id.
        now: returns the time of the current event loop iteration, µs.

    Attributes:
        counts: how often frames were refused, by reason.
    """

    def __init__(self, id: Id, now: Callable[[], int]) -> None:
        self.counts: dict[str, int] = {}
        self._id = id
        self._now = now
        self._strays_expected_until: dict[int, int] = {}  # By group number, for groups that have left this node.
        self._shown_until: dict[str, int] = {}

    def add(self, reason: str, is_problem: bool = True) -> None:
        """Count a refused frame or item.  If `is_problem`, also log a warning and show the reason in `status`."""
        if reason not in self.counts and len(self.counts) > _MAX_REASONS:
            # Bound these tables: reasons include the sender's id, so senders could make them grow without limit.
            self.counts.clear()
            self._shown_until.clear()
        count = self.counts.get(reason, 0) + 1
        self.counts[reason] = count
        _logger.debug("%s: refused %s (%d times)", self._id, reason, count)
        if is_problem:
            if reason not in self._shown_until:
                _logger.warning("%s: refused %s", self._id, reason)
            self._shown_until[reason] = self._now() + _SHOWN_US

    def add_stray(self, number: int, source: Id) -> None:
        """Count a message from `source` for a group (given by its `number`) that this node does not host.

        Log a warning too, unless the group has only just left this node.
        """
        is_late = self._now() < self._strays_expected_until.get(number, 0)
        self.add(f"a message for a group that this node does not host, from {source!r}", is_problem=not is_late)

    def expect_strays(self, group: str) -> None:
        """Record that a group has left this node, so that messages still in flight to the group cause no warning."""
        now = self._now()
        self._strays_expected_until = {
            number: until for number, until in self._strays_expected_until.items() if now < until
        }
        self._strays_expected_until[group_number(group)] = now + _STRAYS_EXPECTED_US

    def refuses_key(self, now: int) -> bool:
        """Return whether a frame was refused in the last few seconds because of the key that signed it."""
        return any(now < self._shown_until.get(reason, 0) for reason in (OTHER_KEY, NO_KEY))

    def problems(self, now: int) -> list[str]:
        """Return a problem for each reason that has occurred in the last few seconds."""
        recent = [reason for reason, until in self._shown_until.items() if now < until]
        return [Problem("frames_refused", f"{reason} ({self.counts[reason]} times)") for reason in recent]
