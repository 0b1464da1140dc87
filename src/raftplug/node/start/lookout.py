"""Makes a node that was out of contact check whether its cluster was replaced, before it votes or stores a write.

While a node is out of contact, an operator may replace its cluster with a recovered or restored one.  If the old nodes
then acknowledged a write before they noticed, that write would be lost when they shut down in favor of the new cluster.

A node may have been out of contact at startup, after a suspension, and after not hearing from a majority of its peers,
which is how the loss of any transport shows.  In an ordinary failover a majority stays in contact, so nothing waits.

During such a *check*, the event loop holds back incoming frames and calls.  Transports serve `directory` from a cache,
so the records count as fresh once they include this node's latest record.  If that takes too long, the node continues
without them: an unreadable directory must not stop a quorum.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftplug.base.constants import NEVER
from raftplug.node.registry.announcements import Announcements, interval_us

if TYPE_CHECKING:
    from raftplug.node.start.joining import Joining
    from raftplug.node.turn import Turn
    from raftplug.transport.cluster import Cluster

_POLL_US: Final = 10_000
# After this long, accept a partial list of records: a transport may take seconds to read all of a long directory.
_PARTIAL_US: Final = 500_000
_FETCH_US: Final = 3_000_000  # The longest wait for fresh records.
_WATCH_US: Final = 15_000_000  # The longest check, including the wait for a conflicting cluster's next record.


class Phase(enum.Enum):
    """What the node is waiting for before it resumes its work."""

    STARTING = "the first records of its transport"
    FETCHING = "records that include its own latest one"
    WATCHING = "the next record of a rival that would prevail if it runs"
    ACTING = "nothing"


class Lookout:
    """Pauses a node's work until it has read fresh discovery records, which would reveal a replacement cluster.

    Event loop thread only.

    Args:
        cluster: the transport.
        turn: runs the event loop iterations, and holds back work while its `is_holding` is set.
        joining: evaluates the records, and raises if the node must shut down in favor of another cluster.
        announcements: knows which records this node has published.
        announce: renews the node's record; takes the time in µs.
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
        self._began: int | None = None  # When the current check began; None before the first loop iteration.
        self._fresh_from = 0  # The records are fresh if they include one that this node made at or after this time.

    def begin_turn(self, before: int, now: int) -> None:
        """Start a check of the records in the first event loop iteration, and after the process was suspended.

        `before` is the time of the previous iteration, in µs.
        """
        if self._began is None:
            self._began = now
            self.run(now)
        elif now - before > interval_us(len(self._turn.drivers)):
            self.look(now)

    def look(self, now: int) -> None:
        """Start checking the discovery records, unless a check is already in progress.

        Raises:
            RaftplugError: the node must shut down in favor of another cluster.
        """
        if self._phase is not Phase.ACTING:
            return
        self._phase = Phase.FETCHING
        self._began = now
        announced_at = self._announcements.announced_at
        is_recent = now - announced_at < interval_us(len(self._turn.drivers))
        self._fresh_from = announced_at if is_recent else now
        if not self._has_fresh_records(passed_us=0):
            # This node's last record may have been lost in a transport outage, so publish another.
            # Read before announcing.  A node of a conflicting cluster may have this node's id, and our new record would
            # overwrite its record.
            self._joining.read(now)
            self._announce(now)
        self._turn.arm_timers(self.run(now))

    def run(self, now: int) -> int:
        """Advance the check of the discovery records, and resume the node's work once the check is complete.

        Return when to call this again, in µs.

        Raises:
            RaftplugError: the node must shut down in favor of another cluster.
        """
        if self._phase is Phase.ACTING or self._began is None:
            return NEVER
        passed_us = now - self._began
        if self._phase is not Phase.WATCHING and (self._has_fresh_records(passed_us) or passed_us >= _FETCH_US):
            self._joining.read(now)
            # WATCHING waits to see whether a conflicting cluster renews its records, and so is still running.  Skip it
            # at startup: the startup checks have already done that, before this transport was opened.
            self._phase = Phase.ACTING if self._phase is Phase.STARTING else Phase.WATCHING
        if self._phase is Phase.WATCHING and (not self._joining.is_watching() or passed_us >= _WATCH_US):
            self._phase = Phase.ACTING
        self._turn.is_holding = self._phase is not Phase.ACTING
        return now + _POLL_US if self._turn.is_holding else NEVER

    def _has_fresh_records(self, passed_us: int) -> bool:
        """Return whether the transport's cached discovery records were fetched after the node was last out of contact.

        Normally the proof is that they include a recent record of this node.  `passed_us` is how long the check has
        run; after a while, a partial list of records is accepted.
        """
        records = self._cluster.directory()
        is_read_enough = self._cluster.directory_is_complete() or (bool(records) and passed_us >= _PARTIAL_US)
        if not is_read_enough:
            return False
        if self._phase is Phase.STARTING:
            return True  # A new transport has nothing stale in its cache.
        if not (records or self._joining.has_directory):
            return True  # This transport has never listed a record, so this node's would not appear either.
        if self._joining.is_own_record_omitted():
            return True  # Transports need not list this node's record; waiting for it would stall every check.
        return self._announcements.is_listed(records, self._fresh_from)
