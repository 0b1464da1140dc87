"""Tracks when each other node was last heard, and which nodes are unreachable.

An idle group *quiesces*: it stops its own heartbeats and election timers.  Only the heartbeats between nodes then
reveal a failure.  So when a node is lost, is back or has restarted, the groups that it shares must be woken.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from raftplug._base.constants import NEVER
from raftplug._base.ids import Id


class Peers:
    """Watches the nodes that share a group with this one, and reports each change of their reachability.

    Only the thread that has the loop uses it.

    Args:
        heartbeat_us: the time between two checks, µs.
        timeout_us: a node that was not heard for so long is lost, µs.
        on_change: called with an id and whether that node is reachable, when that changes.
        wake: called with the id of a node that is lost, is back, or has another process.

    Attributes:
        heard: when each node was last heard, µs, by id.
        lost: the ids of the nodes that are not reachable.  It is changed in place, so others may keep a reference.
        unwatched: nodes that have sent a node heartbeat and are not watched, since the last heartbeat to them.
        check_at: when the next check is due, µs; the leaders' heartbeats are due at the same time.
        expires_at: no further node is lost before this time, µs.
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
        """Return when a node was last heard, µs; 0 for one that is not watched."""
        return self.heard.get(id, 0)

    def watch(self, ids: Iterable[Id], now: int) -> None:
        """Watch these nodes and no others; a new one counts as heard at `now`."""
        self.heard = {id: self.heard.get(id, now) for id in ids}
        self.lost.intersection_update(self.heard)

    def assume_heard(self, at: int) -> None:
        """Count the nodes that are not lost as heard at `at`, µs, or later.

        Resting nodes are silent by agreement (rest.py), which must not make them lost.
        """
        for id in self.heard.keys() - self.lost:
            self.heard[id] = max(self.heard[id], at)

    def check(self, now: int) -> list[Id]:
        """Find the nodes that are lost at `now`, µs.  Returns those that were not lost before."""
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
        """Set the time of the next check.  Returns whether this one is at most half a heartbeat late."""
        delay_us = now - self.check_at
        if delay_us > self._heartbeat_us:
            # This node has stalled, and frames may wait to be read.  That time is not the peers' silence.
            self.heard = {id: min(now, heard_at + delay_us) for id, heard_at in self.heard.items()}
        self.check_at = (now // self._heartbeat_us + 1) * self._heartbeat_us
        return 2 * delay_us <= self._heartbeat_us

    def record_contact(self, id: Id, now: int, is_new: bool) -> None:
        """Record that a frame of a node has arrived.  `is_new` says that the node has restarted since its last one."""
        if id not in self.heard:
            return
        self.heard[id] = now
        # A restarted node leads nothing, and one that was lost may have missed entries.  Quiesced groups must notice.
        if is_new or id in self.lost:
            if id in self.lost:
                self._on_change(id, True)
            self.lost.discard(id)
            self._wake(id)
