"""During a state migration, makes the last voter with the old code save its state before it responds to callers.

This is Rule Save First in docs/internals/agreement.md.

The other voters have a pending `migrate`, so only this leader's code can compute the outcomes.  If the leader were
killed and restarted with the new code, no member could reach the state that callers have seen.  Saving before each seal
means that a kill leaves the same state on disk as a graceful shutdown.

As at shutdown, the saved state is marked as unproven, and is not offered to other members until its seal is committed.
"""

from __future__ import annotations

import logging
from typing import Final

from raftplug.base.constants import NEVER
from raftplug.replica.snapshots.compaction import Compaction

_logger = logging.getLogger("raftplug")
_TIMEOUT_US: Final = 2_000_000  # A call may wait for two saves, and must stay well within the default timeout.
# After a save has timed out, seals do not wait for saves for this long.  The period doubles each time.
_FIRST_PAUSE_US: Final = 60_000_000


class EarlySave:
    """Delays each seal until the state is saved.

    It stops waiting if the save takes too long.  Event loop thread only.

    Attributes:
        gives_up_at: when the current seal stops waiting for the save, in µs.
    """

    def __init__(self, group: str, compaction: Compaction) -> None:
        self.gives_up_at = NEVER
        self._group = group
        self._compaction = compaction
        self._index = 0
        self._paused_until = 0
        self._pause_us = _FIRST_PAUSE_US

    def delays_seal(self, index: int, now: int) -> bool:
        """Request a save of the state at `index`, and return whether the seal must wait for it.

        Return False once the state is saved, or if it cannot be saved in time.  After a timeout, seals do not wait for
        saves for a while; that period doubles with each timeout.
        """
        if now < self._paused_until or not self._compaction.save_unsealed(index):
            return False
        if index != self._index:
            self._index = index
            self.gives_up_at = now + _TIMEOUT_US
        if now < self.gives_up_at:
            return True
        self._paused_until = now + self._pause_us
        self._pause_us *= 2
        _logger.warning(
            "group %s: calls cannot wait while this state is saved. This is the last voter with the old code, so stop "
            "it cleanly: after a kill, the group may need that code again",
            self._group,
        )
        return False
