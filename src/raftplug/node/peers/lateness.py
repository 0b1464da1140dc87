"""Notices a crashed leader long before an election timeout has passed.

A transport can check whether a node's process is still connected (`Cluster.check_peer`).  Each check costs a request,
so this node asks only when a leader is *late*.  What counts as late depends on the leader's recent traffic:

- A *busy* leader, or one for which a request is waiting, is late after a short silence.
- An *active* leader, which has had some work in the last election timeout, is late when it misses a heartbeat.
- An idle leader is never late.

Being late has no effect by itself.  If the transport then reports the leader gone, succession.py starts the elections.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from raftplug.base.constants import NEVER
from raftplug.base.ids import Id
from raftplug.base.settings import Settings
from raftplug.node.peers.peers import Peers
from raftplug.replica.driver import Driver

# A leader is active or busy if it sends more than this many frames per two heartbeat intervals.
_ACTIVE_FRAMES: Final = 3  # Heartbeats alone account for two.
_BUSY_FRAMES: Final = 9  # A single write causes up to four frames.


@dataclass(slots=True)
class _Activity:
    """A peer's recent traffic, and when the transport was last asked whether the peer is still connected."""

    frames: int = 0  # The total number of frames received from the peer, as of the last count.
    busy_until: int = 0
    patience_us: int = 0  # While the peer is busy, it is late after this much silence.
    active_until: int = 0
    checked_at: int = 0
    next_check: int = 0  # The earliest time for another check during the same silence.


class Lateness:
    """Asks the transport whether a leader is still connected when it is late.

    Event loop thread only.  Times are in µs.

    Args:
        settings: the node's settings.
        peers: tracks when each node was last heard.
        received: the numbers of frames and bytes received from each peer.
        drivers, leaders: each group's driver and leader.
        check: the transport's `check_peer`.
        send: queues a note for a node.
        arm: makes the event loop call `run` at the given time.

    Attributes:
        due: when `run` next has work to do.  `run` is also called at each heartbeat.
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
        # With leader leases, voters must wait a full election timeout anyway, so an early check gains nothing.
        self._has_leases = settings.lease_ms > 0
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
        """Tell all of a group's followers, including this one, that its leader is late.

        They all need to notice the failure, since electing a successor takes a quorum.
        """
        driver = self._drivers[group]
        raft = driver.raft
        if raft.leader not in self._peers.heard:
            return
        for id in driver.requester.nodes:
            if id not in (raft.id, raft.leader):
                self._send(id, ["late", group])
        self._watch_closely(raft.leader, raft.now)

    def receive(self, note: object, now: int) -> None:
        """Handle a report from a client or a peer that a group's leader is late, by checking that leader sooner.

        Other messages are ignored.
        """
        match note:
            case ["late", str(group)]:
                leader = self._leaders.get(group)
                if leader is not None:
                    self._watch_closely(leader, now)

    def run(self, now: int) -> None:
        """Ask the transport whether the late leaders are still connected."""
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
        """Ask the transport whether leader `id` is still connected, if it is late.  Return when to check again.

        This is called only for a leader that has recently had work.  A busy one is late after a short silence.
        Otherwise it is late when it misses a heartbeat.
        """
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

        # Check again when the silence has doubled, so that a leader that is only pausing costs few requests.
        activity.next_check = now + (now - heard_at)
        activity.checked_at = now
        if is_busy or self._owes_heartbeats(id):
            self._check(id)
        return activity.next_check

    def _owes_heartbeats(self, id: Id) -> bool:
        """Return whether node `id` should be sending heartbeats, because it leads a group that is not idle."""
        return any(driver.raft.leader == id and not driver.raft.quiesced for driver in self._drivers.values())

    def _measure_traffic(self, now: int) -> None:
        """Classify each leader by its traffic since the last call, which decides how soon its silence counts as late.

        A leader that has sent more than heartbeats is active.  A leader that has sent much more is also busy.
        """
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
                activity.patience_us = max(self._late_us, 2 * elapsed_us // frames)  # Twice the mean frame interval.
                activity.busy_until = now + 3 * self._heartbeat_us // 2

    def _watch_closely(self, leader: Id, now: int) -> None:
        """For a short while, check a leader after even a brief silence, because someone is waiting for it."""
        if leader not in self._peers.heard or self._has_leases:
            return
        activity = self._activities[leader]
        activity.busy_until = max(activity.busy_until, now + 3 * self._late_us)
        activity.active_until = now + self._timeout_us
        activity.patience_us = self._late_us
        activity.next_check = activity.checked_at + self._late_us  # Many waiting requests share one check.
        self.due = now
        self._arm(now)
