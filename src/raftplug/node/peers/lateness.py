"""Has the transport check on a leader that is late, long before an election timeout has passed.

A leader is late after a short silence if it was busy or a request waits for it, and else if a group that has just had
work misses its heartbeat.  An idle leader is never late.  Lateness itself changes nothing: see `Cluster.check_peer`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from raftplug._base.constants import NEVER
from raftplug._base.ids import Id
from raftplug._base.settings import Settings
from raftplug.node.peers.peers import Peers
from raftplug.replica.driver import Driver


@dataclass(slots=True)
class _Activity:
    frames: int = 0
    busy_until: int = 0
    patience_us: int = 0  # While it is busy.
    active_until: int = 0
    checked_at: int = 0
    next_check: int = 0  # Within the same silence.


class Lateness:
    """Only the thread that has the loop uses it.  Times are µs.

    Args:
        settings: the node's.
        peers: knows when each node was heard.
        received: frames and bytes from each peer.
        drivers, leaders: by group.
        check: the transport's `check_peer`.
        send: queues a note for a node.
        arm: has `run` called at a time.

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
        self._has_leases = settings.lease_ms > 0  # Then a report shortens no wait.
        self._heartbeat_us = 1000 * settings.heartbeat_ms
        self._timeout_us = 1000 * settings.election_timeout_ms
        self._late_us = self._timeout_us // 25
        self._peers, self._received, self._drivers, self._leaders = peers, received, drivers, leaders
        self._check, self._send, self._arm = check, send, arm
        self._activities: defaultdict[Id, _Activity] = defaultdict(_Activity)
        self._counted_at = 0

    def spread(self, group: str) -> None:
        """Tell all followers of a group, this one included, that its leader is late: a successor needs a quorum."""
        raft = self._drivers[group].raft
        if raft.leader in self._peers.heard:
            for id in self._drivers[group].requester.nodes:
                if id not in (raft.id, raft.leader):
                    self._send(id, ["late", group])
            self._expect(raft.leader, raft.now)

    def receive(self, note: object, now: int) -> None:
        """Take a note of a client or a peer; an invalid or unknown one is ignored."""
        match note:
            case ["late", str(group)] if (leader := self._leaders.get(group)) is not None:
                self._expect(leader, now)

    def run(self, now: int) -> None:
        """Check on the leaders that are late; again whenever their silence has doubled."""
        if self._has_leases:
            return
        if now // self._heartbeat_us > self._counted_at // self._heartbeat_us:
            self._count(now)
        self.due = NEVER
        for id, activity in self._activities.items():
            if now >= activity.active_until:
                continue
            heard, is_busy = self._peers.heard_at(id), now < activity.busy_until
            at = heard + (activity.patience_us if is_busy else self._heartbeat_us + self._late_us)
            if activity.checked_at > heard:
                at = max(at, activity.next_check)
            if at <= now:
                at = activity.next_check = 2 * now - heard
                activity.checked_at = now
                if is_busy or any(each.raft.leader == id and not each.raft.quiesced for each in self._drivers.values()):
                    self._check(id)
            if at < activity.active_until:
                self.due = min(self.due, at)

    def _count(self, now: int) -> None:
        """Find the leaders that send more than heartbeats."""
        elapsed, self._counted_at = max(now - self._counted_at, self._heartbeat_us), now
        for id in self._activities.keys() - self._peers.heard.keys():
            del self._activities[id]
        for id in self._peers.heard:
            activity, total = self._activities[id], self._received[id][0]
            frames, activity.frames = total - activity.frames, total
            if 2 * frames * self._heartbeat_us > 3 * elapsed and id in self._leaders.values():
                activity.active_until = now + self._timeout_us
                if 2 * frames * self._heartbeat_us > 9 * elapsed:  # A lone write causes up to four.
                    activity.patience_us = max(self._late_us, 2 * elapsed // frames)
                    activity.busy_until = now + 3 * self._heartbeat_us // 2

    def _expect(self, leader: Id, now: int) -> None:
        if leader in self._peers.heard and not self._has_leases:
            activity = self._activities[leader]
            activity.busy_until = max(activity.busy_until, now + 3 * self._late_us)
            activity.active_until = now + self._timeout_us
            activity.patience_us = self._late_us
            activity.next_check = activity.checked_at + self._late_us  # However many requests wait.
            self.due = now
            self._arm(now)
