"""Idle nodes agree to send fewer heartbeats, over a transport on which each message has a price.

Every node heartbeat carries the sender's `Phase`.  A node sends rarely only while it and all its peers are RESTING, so
whoever needs heartbeats gets them by saying so, and repeats that with each of its own.  A peer that says nothing, such
as one of release 0.3.0, counts as BUSY.

A RESTING node counts its peers as heard one heartbeat ago.  When it wakes, a silent peer is therefore lost within an
election timeout, and a live one has the time to answer.  A rare heartbeat that is overdue only wakes the node.

Occasional work ends no rest, since a group that is awake has heartbeats of its own.  A node wakes when a request is
late, a group with work does not hear a member, a timer is about to expire, or the work goes on without a pause.

No vote, commit or read depends on this.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from raftplug._base.constants import LEADER
from raftplug._base.ids import Id, is_client
from raftplug._base.settings import Settings
from raftplug.node.peers.peers import Peers
from raftplug.node.peers.probes import Probes
from raftplug.replica.driver import Driver

_TIMEOUTS: Final = 2  # Election timeouts of idleness before a rest, and between two heartbeats during it.
_TIMER_US: Final = 10_000_000  # So long before a timer expires, it counts as a request that waits.


class Phase(enum.IntEnum):
    """What a node tells its peers."""

    BUSY = 0
    """It has needed heartbeats lately, or misses a peer."""
    IDLE = 1
    """It has not, but a peer is BUSY."""
    RESTING = 2
    """Neither it nor any peer is BUSY."""


class _Announcement(NamedTuple):
    """The phase that a peer has told this node, and when."""

    phase: Phase
    received_at: int


class Rest:
    """Decides whether this node may skip a heartbeat, from its own work and the phases of its peers.

    Only the thread that has the loop uses it.  Times are µs.

    Args:
        settings: the node's.
        peers, probes: know which peers are heard, and the round trips.
        drivers: by group.
        send: queues a note for a node.
        is_wanted: whether the transport is metered; if not, the node stays BUSY and sends no notes.
    """

    def __init__(
        self,
        settings: Settings,
        peers: Peers,
        probes: Probes,
        drivers: Mapping[str, Driver],
        send: Callable[[Id, list[Any]], None],
        is_wanted: bool,
    ) -> None:
        self._peers = peers
        self._probes = probes
        self._drivers = drivers
        self._send = send
        self._is_wanted = is_wanted
        self._heartbeat_us = 1000 * settings.heartbeat_ms
        self._timeout_us = 1000 * settings.election_timeout_ms
        self._interval_us = _TIMEOUTS * self._timeout_us
        self._phase = Phase.BUSY
        self._announced: dict[Id, _Announcement] = {}  # Of the peers that are not BUSY.
        self._busy_at = 0  # When this node last needed heartbeats.
        self._beat_at = 0  # When the next heartbeat is due during a rest.
        self._paused_at = 0  # The end of the last interval between two ticks in which no group had work.
        self._ticked_at = 0

    def is_resting(self) -> bool:
        """Return whether this node and all its peers are idle."""
        return self._phase is Phase.RESTING

    def tick(self, now: int, visited_at: int, is_scrubbing: bool = False) -> bool:
        """Update the phase, and return whether to send heartbeats.  Call it once a heartbeat.

        `visited_at` is the time of the last work of any group.  That includes the steps of a scrub, which need no peer.
        """
        if not self._is_wanted:
            return True
        self._vouch(now)
        self._forget_overdue(now)
        only_scrubs = is_scrubbing and all(driver.raft.quiesced for driver in self._drivers.values())
        if visited_at <= self._ticked_at or only_scrubs:
            self._paused_at = now
        if self._is_busy(now, visited_at):
            self._busy_at = now
        self._ticked_at = now

        was_resting = self.is_resting()
        self._update_phase(now)
        # A change of phase is announced at once, and a peer that is not resting yet still expects every heartbeat.
        if was_resting and self.is_resting() and now < self._beat_at and self._all_are(Phase.RESTING):
            return False
        self._beat_at = now + self._interval_us - self._heartbeat_us // 2  # Early, since ticks are a heartbeat apart.
        self._announce(*self._peers.heard)
        return True

    def _forget_overdue(self, now: int) -> None:
        """Count a peer whose rare heartbeat is overdue as BUSY.  Otherwise a crash during a rest would go unnoticed."""
        oldest = now - self._interval_us - self._heartbeat_us
        self._announced = {id: last for id, last in self._announced.items() if last.received_at >= oldest}

    def _update_phase(self, now: int) -> None:
        was_busy_lately = now - self._busy_at < self._interval_us
        if was_busy_lately or (self._phase is Phase.BUSY and not self._may_rest()):
            self._phase = Phase.BUSY
        elif self._all_are(Phase.IDLE):
            self._phase = Phase.RESTING
        elif self.is_resting():  # A peer is overdue.  All must watch it, since a successor needs a quorum.
            self._phase = Phase.BUSY
            self._busy_at = now
        else:
            self._phase = Phase.IDLE

    def receive(self, source: Id, note: object, now: int) -> None:
        """Take a note of a peer or a client; an invalid or unknown one is ignored."""
        match note:
            case ["late", _]:  # A request waits for a leader, which may have failed.
                self.wake(now)
            case _ if not (source in self._peers.heard or is_client(source)):  # A new node needs heartbeats too.
                self.wake(now, source)
            # Only with the same interval: otherwise one side would always find the other's heartbeats overdue.
            case ["rest", int(Phase.IDLE | Phase.RESTING) as phase, self._interval_us] if source in self._peers.heard:
                if self.is_resting() and phase < self._phase_of(source):
                    self._announce(source)  # It has stopped resting, and needs to hear this node again.
                self._announced[source] = _Announcement(Phase(phase), now)
            case ["rest", *_]:  # The peer is BUSY.
                was_idle = self._announced.pop(source, None) is not None
                if was_idle and self.is_resting():
                    self._fall_to(Phase.IDLE, now)

    def wake(self, now: int, changed: Id | None = None) -> None:
        """Watch the peers closely from now on; `changed` is one that is lost, is back, or has restarted."""
        self._busy_at = now
        if changed is not None:
            self._announced.pop(changed, None)
        if self._phase is not Phase.BUSY:
            self._fall_to(Phase.BUSY, now)

    def _fall_to(self, phase: Phase, now: int) -> None:
        self._vouch(now)
        self._phase = phase
        self._announce(*self._peers.heard)

    def _vouch(self, now: int) -> None:
        """During a rest, count the peers as just heard.  Their agreed silence must not make them lost."""
        if self._phase is Phase.RESTING:
            self._peers.assume_heard(now - self._heartbeat_us)

    def _announce(self, *ids: Id) -> None:
        for id in ids:
            self._send(id, ["rest", self._phase.value, self._interval_us])

    def _phase_of(self, id: Id) -> Phase:
        return self._announced[id].phase if id in self._announced else Phase.BUSY

    def _all_are(self, least: Phase) -> bool:
        return all(self._phase_of(id) >= least for id in self._peers.heard)

    def _is_busy(self, now: int, visited_at: int) -> bool:
        """Return whether this node needs its peers' heartbeats, to notice a failure quickly."""
        if now - visited_at > self._timeout_us:  # An idle node's cost must not depend on the number of its groups.
            return False
        works_without_pause = now - self._paused_at > self._interval_us
        return works_without_pause or any(
            self._needs_heartbeats(driver, now)
            for driver in self._drivers.values()
            if not driver.raft.quiesced or driver.raft.now > self._ticked_at
        )

    def _needs_heartbeats(self, driver: Driver, now: int) -> bool:
        """Return whether a group that is awake, or has just had work, may be waiting for a silent node."""
        raft = driver.raft
        recent = now - 3 * self._heartbeat_us // 2  # A member that was last heard before this has missed a heartbeat.
        if raft.role != LEADER:
            # A quiesced follower that was only asked for its status or a stale read waits for nobody.
            misses_leader = not raft.quiesced and raft.contact < recent
            return misses_leader or driver.requester.pending() > 0
        if driver.ticks is not None and driver.ticks.required_at() < now + _TIMER_US:
            return True
        if driver.proposals.pending or (raft.commit == raft.log.last_index and not raft.is_idle()):
            # A write or a read waits.  An uncommitted entry alone does not count: it may be a *seal*, the leader's
            # checksum of earlier results, which is sent with a heartbeat and for which nobody waits.
            return True
        return not raft.quiesced and any(follower.contact < recent for follower in raft.progress.values())

    def _may_rest(self) -> bool:
        """Return whether all groups are quiesced, and each peer could answer in time although one note is lost."""
        longest_us = self._timeout_us - 3 * self._heartbeat_us
        for id in self._peers.heard:
            round_trip_us = self._probes.round_trip_us(id)
            if self._probes.misses(id) or round_trip_us is None or round_trip_us > longest_us:
                return False
        return all(driver.raft.quiesced for driver in self._drivers.values())
