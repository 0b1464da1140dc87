"""Tracks when each other node was last heard, and which nodes are *lost*: silent for longer than a timeout.

While a group is quiesced, only the heartbeats between nodes can reveal a failure.  So when a peer is lost, returns or
restarts, the groups that it shares with this node must be woken.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from raftplug.base.constants import NEVER
from raftplug.base.ids import Id


class Peers:
    """Monitors the nodes that share a group with this one, and reports each change in their reachability.

    Event loop thread only.

    Args:
        heartbeat_us: the interval between checks, µs.
        timeout_us: a node that has been silent for this long counts as lost, µs.
        on_change: called with a node's id and whether it is reachable, whenever that changes.
        wake: called with the id of a node that is lost, has returned, or has restarted.

    Attributes:
        heard: when each monitored node was last heard, µs, by id.
        lost: the ids of the unreachable nodes.  The set is changed in place, so others may keep a reference to it.
        unwatched: the unmonitored nodes that have sent a node heartbeat since this node last sent its heartbeats.
        check_at: when the next check is due, µs.  The leaders' heartbeats are due at the same time.
        expires_at: the earliest time at which another node can become lost, µs.
    """

    def __init__(
        self,
        heartbeat_us: int,
        timeout_us: int,
        on_change: Callable[[Id, bool], None],
        wake: Callable[[Id], None],
    ) -> None:
        self.heard: dict[Id, int] = {}
        self.lost: set[Id] = set()
        self.unwatched: dict[Id, None] = {}
        self.check_at = 0
        self.expires_at = NEVER
        self._heartbeat_us = heartbeat_us
        self._timeout_us = timeout_us
        self._on_change = on_change
        self._wake = wake

    def heard_at(self, id: Id) -> int:
        """Return when a node was last heard, µs; 0 if it is not monitored."""
        return self.heard.get(id, 0)

    def watch(self, ids: Iterable[Id], now: int) -> None:
        """Monitor exactly these nodes.  A newly added node counts as heard at `now`."""
        self.heard = {id: self.heard.get(id, now) for id in ids}
        self.lost.intersection_update(self.heard)

    def assume_heard(self, at: int) -> None:
        """Advance the last-heard time of each node that is not lost to at least `at`, µs.

        Idle nodes may agree to send fewer heartbeats (see rest.py), and that silence must not make them count as lost.
        """
        for id in self.heard.keys() - self.lost:
            self.heard[id] = max(self.heard[id], at)

    def check(self, now: int) -> list[Id]:
        """Mark the nodes that have timed out by `now`, µs, as lost.  Return the newly lost ones."""
        oldest = now - self._timeout_us
        newly_lost = []
        self.expires_at = NEVER
        for id, heard_at in self.heard.items():
            if id in self.lost:
                continue
            if heard_at < oldest:
                newly_lost.append(id)
                self.lost.add(id)
                self._on_change(id, False)
                self._wake(id)
            else:
                self.expires_at = min(self.expires_at, heard_at + self._timeout_us + 1)
        return newly_lost

    def begin_check(self, now: int) -> bool:
        """Begin the check that runs once per heartbeat interval, and schedule the next one.

        Returns: whether the event loop reached this check on time, meaning at most half a heartbeat late.
        """
        delay_us = now - self.check_at
        if delay_us > self._heartbeat_us:
            # This node has stalled, so frames may be waiting unread.  Do not count that time as the peers' silence.
            self.heard = {id: min(now, heard_at + delay_us) for id, heard_at in self.heard.items()}
        self.check_at = (now // self._heartbeat_us + 1) * self._heartbeat_us
        return 2 * delay_us <= self._heartbeat_us

    def record_contact(self, id: Id, now: int, is_new: bool) -> None:
        """Record that a message has arrived from a node.  `is_new` means that it has restarted since its last one."""
        if id not in self.heard:
            return
        self.heard[id] = now
        # Idle groups have stopped their timers, so wake them.  A restarted node no longer leads any group, and a node
        # that was lost may have missed entries.
        if is_new or id in self.lost:
            if id in self.lost:
                self._on_change(id, True)
            self.lost.discard(id)
            self._wake(id)
