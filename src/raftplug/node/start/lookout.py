"""Look before you act: a node that may have missed a recovery reads the records before it votes or stores a write.

It may have missed one after its start, after a suspension, and after it has heard no majority of its peers, which is
how the loss of any transport shows.  In an ordinary failover a majority stays in touch, so nothing waits.

While the node looks, its turns hold back what it is sent and asked.  A transport answers `directory` from a cache, so
the records count as fresh once they include the node's own latest one.  If that takes too long, the node goes on
without them: an unreadable directory must not stop a quorum.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftplug._base.constants import NEVER
from raftplug.node.registry.announcements import Announcements, interval_us

if TYPE_CHECKING:
    from raftplug.node.start.joining import Joining
    from raftplug.node.turn import Turn
    from raftplug.transport.cluster import Cluster

_POLL_US: Final = 10_000
_PARTIAL_US: Final = 500_000  # A long directory calls itself incomplete for seconds after it was read.
_FETCH_US: Final = 3_000_000  # The longest wait for fresh records.
_WATCH_US: Final = 15_000_000  # The longest look, including the wait for a rival's next record.


class Phase(enum.Enum):
    """What the node waits for."""

    STARTING = "the first records of its transport"
    FETCHING = "records that include its own latest one"
    WATCHING = "the next record of a rival that would prevail if it runs"
    ACTING = "nothing"


class Lookout:
    """Holds a node's work back until it has judged fresh records.  Only the thread that has the loop uses it.

    Args:
        cluster, turn, joining, announcements: those of the loop.
        announce: renews the node's record, at a time in µs.
    """

    def __init__(
        self,
        cluster: Cluster,
        turn: Turn,
        joining: Joining,
        announcements: Announcements,
        announce: Callable[[int], None],
    ) -> None:
        self._cluster = cluster
        self._turn = turn
        self._joining = joining
        self._announcements = announcements
        self._announce = announce
        self._phase = Phase.STARTING
        self._began: int | None = None
        self._fresh_from = 0  # An own record that was announced then or later proves the records fresh.

    def begin_turn(self, before: int, now: int) -> None:
        """Look in the first turn, and after a suspension of the process.  `before` is the last turn's time, µs."""
        if self._began is None:
            self._began = now
            self.run(now)
        elif now - before > interval_us(len(self._turn.drivers)):
            self.look(now)

    def look(self, now: int) -> None:
        """Hold the node's work back until it has judged fresh records.  Raises a refusal."""
        if self._phase is not Phase.ACTING:
            return
        self._phase = Phase.FETCHING
        self._began = now
        announced_at = self._announcements.announced_at
        self._fresh_from = announced_at if now - announced_at < interval_us(len(self._turn.drivers)) else now
        if not self._has_fresh_records(0):  # The last record may have been lost with the transport.
            self._joining.read(now)  # First: the own record hides that of a rival with this id.
            self._announce(now)
        self._turn.arm_timers(self.run(now))

    def run(self, now: int) -> int:
        """End the look if it is complete.  Returns when to call this again, µs.  Raises a refusal."""
        if self._phase is Phase.ACTING or self._began is None:
            return NEVER
        passed_us = now - self._began
        if self._phase is not Phase.WATCHING and (self._has_fresh_records(passed_us) or passed_us >= _FETCH_US):
            self._joining.read(now)
            # A start has watched the rivals already, before it opened this transport.
            self._phase = Phase.ACTING if self._phase is Phase.STARTING else Phase.WATCHING
        if self._phase is Phase.WATCHING and (not self._joining.is_watching() or passed_us >= _WATCH_US):
            self._phase = Phase.ACTING
        self._turn.is_holding = self._phase is not Phase.ACTING
        return now + _POLL_US if self._turn.is_holding else NEVER

    def _has_fresh_records(self, passed_us: int) -> bool:
        records = self._cluster.directory()
        if not (self._cluster.directory_is_complete() or (records and passed_us >= _PARTIAL_US)):
            return False
        if self._phase is Phase.STARTING:
            return True  # A new transport has nothing stale in its cache.
        if not (records or self._joining.has_directory):
            return True
        return self._announcements.is_listed(records, self._fresh_from)
