"""Makes a node that may have missed a recovery read the discovery records before it votes or stores a write.

While a node is out of touch, an operator may replace its cluster with a recovered or restored one.  If the old nodes
then acknowledged a write before they noticed, that write would be lost when they give way.

A node may have been out of touch at its start, after a suspension, and after it has heard no majority of its peers,
which is how the loss of any transport shows.  In an ordinary failover a majority stays in touch, so nothing waits.

During such a *check*, the node's turns hold back what it is sent and asked.  A transport answers `directory` from a
cache, so the records count as fresh once they include the node's own latest one.  If that takes too long, the node goes
on without them: an unreadable directory must not stop a quorum.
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
# A partial reading suffices after this: a transport may take seconds to read all of a long directory.
_PARTIAL_US: Final = 500_000
_FETCH_US: Final = 3_000_000  # The longest wait for fresh records.
_WATCH_US: Final = 15_000_000  # The longest check, including the wait for a rival's next record.


class Phase(enum.Enum):
    """What the node waits for."""

    STARTING = "the first records of its transport"
    FETCHING = "records that include its own latest one"
    WATCHING = "the next record of a rival that would prevail if it runs"
    ACTING = "nothing"


class Lookout:
    """Holds a node's work back until it has judged fresh records.  Only the thread that has the loop uses it.

    Args:
        cluster: the transport.
        turn: holds the work back.
        joining: judges the records, and raises if the node must give way.
        announcements: knows the node's own records.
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
        self._began: int | None = None  # When the present check began; None before the first turn.
        self._fresh_from = 0  # An own record that was announced then or later proves the records fresh.

    def begin_turn(self, before: int, now: int) -> None:
        """Begin a check in the first turn, and after a suspension.  `before` is the last turn's time, in µs."""
        if self._began is None:
            self._began = now
            self.run(now)
        elif now - before > interval_us(len(self._turn.drivers)):
            self.look(now)

    def look(self, now: int) -> None:
        """Begin a check, unless one is under way.

        Raises:
            RaftplugError: the node must give way to another cluster.
        """
        if self._phase is not Phase.ACTING:
            return
        self._phase = Phase.FETCHING
        self._began = now
        announced_at = self._announcements.announced_at
        is_recent = now - announced_at < interval_us(len(self._turn.drivers))
        self._fresh_from = announced_at if is_recent else now
        if not self._has_fresh_records(passed_us=0):
            # The last record may have been lost with the transport, so send another.
            self._joining.read(now)  # Read first, because the own record overwrites that of a rival with this id.
            self._announce(now)
        self._turn.arm_timers(self.run(now))

    def run(self, now: int) -> int:
        """End the check if it is complete, and return when to call this again, in µs.

        Raises:
            RaftplugError: the node must give way to another cluster.
        """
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
        """Return whether the transport's cached records were fetched after the node was last out of touch."""
        records = self._cluster.directory()
        is_read_enough = self._cluster.directory_is_complete() or (bool(records) and passed_us >= _PARTIAL_US)
        if not is_read_enough:
            return False
        if self._phase is Phase.STARTING:
            return True  # A new transport has nothing stale in its cache.
        if not (records or self._joining.has_directory):
            return True  # This transport has never listed a record, so the own one would not appear either.
        if self._joining.is_own_record_omitted():
            return True  # Transports need not list it, and a wait for it would stall the node at every check.
        return self._announcements.is_listed(records, self._fresh_from)
