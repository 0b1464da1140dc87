"""Notices a crashed leader long before an election timeout has passed.

A transport can check whether a node's process is still connected (`Cluster.check_peer`).  That costs a request, so
this node asks only when a leader is *late*.  When that is depends on the leader's recent traffic:

- busy, or a request waits for it: after a short silence;
- active, that is with some work in the last election timeout: when it misses a heartbeat;
- idle: never.

Lateness itself changes nothing.  If the transport then reports the leader gone, succession.py holds the elections.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from raftplug._base.constants import NEVER
from raftplug._base.ids import Id
from raftplug._base.settings import Settings
from raftplug.node.peers.peers import Peers
from raftplug.replica.driver import Driver

# In frames per two heartbeats, which must be exceeded:
_ACTIVE_FRAMES: Final = 3  # Heartbeats alone are two.
_BUSY_FRAMES: Final = 9  # A lone write causes up to four frames.


@dataclass(slots=True)
class _Activity:
    """The recent traffic of a peer, and when it was checked."""

    frames: int = 0  # All that it had sent at the last count.
    busy_until: int = 0
    patience_us: int = 0  # The silence after which it is late while it is busy.
    active_until: int = 0
    checked_at: int = 0
    next_check: int = 0  # Within the same silence.


class Lateness:
    """Asks the transport about each leader that has been silent for longer than its traffic explains.

    Only the thread that has the loop uses it.  Times are µs.

    Args:
        settings: the node's.
        peers: knows when each node was heard.
        received: frames and bytes from each peer.
        drivers, leaders: by group.
        check: the transport's `check_peer`.
        send: queues a note for a node.
        arm: makes the loop call `run` at a time.

    Attributes:
        due: when `run` has something to do; it is also called with each heartbeat.
    """

    def __init__(
        self,
        settings: Settings,
        peers: Peers,
        *,
        received: Mapping[Id, list[int]],
        drivers: Mapping[str, Driver],
        leaders: Mapping[str, Id | None],
        check: Callable[[Id], object],
        send: Callable[[Id, list[Any]], None],
        arm: Callable[[int], None],
    ) -> None:
        self.due = NEVER
        self._has_leases = settings.lease_ms > 0  # Leases rely on the full election timeout, so a check gains nothing.
        self._heartbeat_us = 1000 * settings.heartbeat_ms
        self._timeout_us = 1000 * settings.election_timeout_ms
        self._late_us = self._timeout_us // 25  # The shortest silence that makes a leader late.
        self._peers = peers
        self._received = received
        self._drivers = drivers
        self._leaders = leaders
        self._check = check
        self._send = send
        self._arm = arm
        self._activities: defaultdict[Id, _Activity] = defaultdict(_Activity)
        self._counted_at = 0

    def spread(self, group: str) -> None:
        """Tell all followers of a group, this one included, that its leader is late: a successor needs a quorum."""
        driver = self._drivers[group]
        raft = driver.raft
        if raft.leader not in self._peers.heard:
            return
        for id in driver.requester.nodes:
            if id not in (raft.id, raft.leader):
                self._send(id, ["late", group])
        self._watch_closely(raft.leader, raft.now)

    def receive(self, note: object, now: int) -> None:
        """Take a note of a client or a peer; an invalid or unknown one is ignored."""
        match note:
            case ["late", str(group)]:
                leader = self._leaders.get(group)
                if leader is not None:
                    self._watch_closely(leader, now)

    def run(self, now: int) -> None:
        """Check on the leaders that are late."""
        if self._has_leases:
            return
        is_new_heartbeat = now // self._heartbeat_us > self._counted_at // self._heartbeat_us
        if is_new_heartbeat:
            self._measure_traffic(now)
        self.due = NEVER
        for id, activity in self._activities.items():
            if now >= activity.active_until:
                continue
            check_at = self._check_if_late(id, activity, now)
            if check_at < activity.active_until:
                self.due = min(self.due, check_at)

    def _check_if_late(self, id: Id, activity: _Activity, now: int) -> int:
        """Check on an active peer if it is late.  Returns the time of its next check."""
        heard_at = self._peers.heard_at(id)
        is_busy = now < activity.busy_until
        if is_busy:
            check_at = heard_at + activity.patience_us
        else:
            check_at = heard_at + self._heartbeat_us + self._late_us
        if activity.checked_at > heard_at:  # It was checked during this silence already.
            check_at = max(check_at, activity.next_check)
        if check_at > now:
            return check_at

        # Again when the silence has doubled, so that a leader that merely pauses costs few requests.
        activity.next_check = now + (now - heard_at)
        activity.checked_at = now
        if is_busy or self._owes_heartbeats(id):
            self._check(id)
        return activity.next_check

    def _owes_heartbeats(self, id: Id) -> bool:
        """Return whether a node leads a group that is awake.  A quiesced group sends no heartbeats."""
        return any(driver.raft.leader == id and not driver.raft.quiesced for driver in self._drivers.values())

    def _measure_traffic(self, now: int) -> None:
        """Mark the leaders that have sent more than heartbeats since the last count as active or busy."""
        elapsed_us = max(now - self._counted_at, self._heartbeat_us)
        self._counted_at = now
        for id in self._activities.keys() - self._peers.heard.keys():
            del self._activities[id]
        for id in self._peers.heard:
            activity = self._activities[id]
            total_frames, _bytes = self._received[id]
            frames = total_frames - activity.frames
            activity.frames = total_frames
            per_two_heartbeats = 2 * frames * self._heartbeat_us / elapsed_us
            if per_two_heartbeats <= _ACTIVE_FRAMES or id not in self._leaders.values():
                continue
            activity.active_until = now + self._timeout_us
            if per_two_heartbeats > _BUSY_FRAMES:
                activity.patience_us = max(self._late_us, 2 * elapsed_us // frames)  # Twice its mean interval.
                activity.busy_until = now + 3 * self._heartbeat_us // 2

    def _watch_closely(self, leader: Id, now: int) -> None:
        """Treat a leader as busy for a moment, because somebody waits for it."""
        if leader not in self._peers.heard or self._has_leases:
            return
        activity = self._activities[leader]
        activity.busy_until = max(activity.busy_until, now + 3 * self._late_us)
        activity.active_until = now + self._timeout_us
        activity.patience_us = self._late_us
        activity.next_check = activity.checked_at + self._late_us  # Many waiting requests share one check.
        self.due = now
        self._arm(now)
