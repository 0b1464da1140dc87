"""Logs when a node's groups have no leader for longer than an election takes, and when they have one again."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass
from typing import Final

from raftplug.base.constants import LEADER
from raftplug.base.ids import Id, listed
from raftplug.base.settings import Settings
from raftplug.node.peers.campaigns import ELECTION_US
from raftplug.replica.driver import Driver

_logger = logging.getLogger("raftplug")

_TIMEOUTS: Final = 6  # The election timeouts before a warning.  A failover with a split vote can take four.
_SCAN_US_PER_GROUP: Final = 400  # The pause between scans grows with the groups, so that scans stay cheap.


@dataclass(slots=True)
class _Outage:
    """A period in which one group has no leader.

    Attributes:
        began_at: the time of the first scan that found no leader, µs.
        observed_us: how long the scans have found no leader.  This leaves out stalls of the node itself, during which
            a leader's messages may have been waiting unread.
        is_logged: whether a warning has covered this outage.
    """

    began_at: int
    observed_us: int = 0
    is_logged: bool = False


class Outages:
    """Logs one warning when groups stay without a leader, and one line when they recover.

    Groups that fail or recover at about the same time share a line, so that many groups do not flood the log.

    Event loop thread only, except for `silence`.  Times are in µs.

    Args:
        own_id: this node's id.
        settings: the node's settings.
        drivers: the drivers, by group.
        lost: the unreachable peers.  The caller keeps this set up to date.
        is_pending: returns whether a group is still waiting to be created, or to admit this node.
    """

    def __init__(
        self,
        own_id: Id,
        settings: Settings,
        drivers: Mapping[str, Driver],
        lost: Set[Id],
        is_pending: Callable[[str], bool],
    ) -> None:
        self._own_id = own_id
        self._drivers = drivers
        self._lost = lost
        self._is_pending = is_pending
        self._heartbeat_us = 1000 * settings.heartbeat_ms
        self._timeout_us = 1000 * settings.election_timeout_ms
        self._limit_us = _TIMEOUTS * self._timeout_us
        self._outages: dict[str, _Outage] = {}
        self._recovered: dict[str, int] = {}  # By group, the duration of an outage whose end is not logged yet.
        self._next_scan_at = 0
        self._next_warning_at = 0
        self._log_recovery_by = 0
        self._is_silenced = False

    def silence(self) -> None:
        """Log nothing more, because the node is shutting down, probably along with its peers.  Thread-safe."""
        self._is_silenced = True

    def tick(self, now: int, leaderless: int) -> None:
        """Log the outages that have begun or ended.  Call it once per heartbeat.

        `leaderless` is the number of groups that know no leader.
        """
        is_healthy = not (leaderless or self._lost or self._outages)
        if is_healthy or self._is_silenced or now < self._next_scan_at:
            return
        beats = 1 + _SCAN_US_PER_GROUP * len(self._drivers) // self._heartbeat_us
        interval_us = beats * self._heartbeat_us
        self._next_scan_at = now + interval_us - self._heartbeat_us // 2  # Heartbeats are not exactly on time.
        self._scan(now, interval_us)
        self._log_recovery(now)
        self._warn(now)

    def _scan(self, now: int, interval_us: int) -> None:
        """Update the outages.  Forget those of groups that this node has stopped running: they have not recovered."""
        previous, self._outages = self._outages, {}
        for group, driver in self._drivers.items():
            outage = previous.get(group)
            if self._has_leader(driver, now):
                if outage is not None and outage.is_logged:
                    if not self._recovered:
                        self._log_recovery_by = now + self._limit_us + self._elections_us()
                    self._recovered[group] = now - outage.began_at
            elif self._expects_leader(driver):
                if outage is not None:
                    outage.observed_us += interval_us
                self._outages[group] = outage or _Outage(now)

    def _has_leader(self, driver: Driver, now: int) -> bool:
        raft = driver.raft
        if driver.leader is None or driver.leader in self._lost:
            return False
        if raft.role == LEADER or raft.configuration.may_lead(self._own_id):
            return True
        # Learners and witnesses never campaign, so they keep naming a leader that has stepped down.  A quiesced
        # group has no heartbeats to show that, so there the reachable voters decide.
        return now - raft.contact <= self._timeout_us or (raft.quiesced and self._reaches_quorum(driver.group))

    def _expects_leader(self, driver: Driver) -> bool:
        """Return whether a replica takes part in its group.  A failed or joining one cannot tell who leads."""
        is_member = driver.replica_status.may_vote and bool(driver.raft.configuration.voters)
        return is_member and not self._is_pending(driver.group)

    def _elections_us(self) -> int:
        """Return the extra time that elections may take if all groups hold them at once: see `Campaigns`."""
        return 2 * ELECTION_US * len(self._drivers)

    def _is_overdue(self, group: str, observed_us: int) -> bool:
        """Return whether an outage has outlasted an election.  With a quorum, the election may be queued for longer."""
        if observed_us < self._limit_us:
            return False
        return not self._reaches_quorum(group) or observed_us >= self._limit_us + self._elections_us()

    def _reaches_quorum(self, group: str) -> bool:
        return bool(self._drivers[group].raft.configuration.has_quorum(self._voters(group) - self._lost))

    def _voters(self, group: str) -> set[Id]:
        configuration = self._drivers[group].raft.configuration
        return {*configuration.voters, *configuration.outgoing}

    def _warn(self, now: int) -> None:
        if now < self._next_warning_at:
            return
        unlogged = {group: outage for group, outage in self._outages.items() if not outage.is_logged}
        if not any(self._is_overdue(group, outage.observed_us) for group, outage in unlogged.items()):
            return
        # One failure reaches the groups at slightly different times, so include those that will soon be overdue.
        groups = [group for group, outage in unlogged.items() if 2 * outage.observed_us >= self._limit_us]
        for group in groups:
            unlogged[group].is_logged = True
        self._next_warning_at = now + self._limit_us

        unreachable = {id for group in groups for id in self._voters(group) if id in self._lost}
        cause = "all voters are reachable, so see `raftplug status` for the cause"
        if unreachable:
            cause = f"unreachable voters: {listed(map(str, unreachable))}"
        seconds = (now - min(unlogged[group].began_at for group in groups)) / 1e6
        text = "%s: %s had no leader for %.1f s; %s"
        marker = {"is_symptom": True}  # `raftplug bench` prefers to report an earlier warning, which names the cause.
        _logger.warning(text, self._own_id, _subject(groups), seconds, cause, extra=marker)

    def _log_recovery(self, now: int) -> None:
        """Log the recovered groups.  While other groups still lack a leader, wait a little for those to recover too."""
        if not self._recovered:
            return
        if now < self._log_recovery_by and any(outage.is_logged for outage in self._outages.values()):
            return
        recovered, self._recovered = self._recovered, {}
        seconds = max(recovered.values()) / 1e6
        _logger.info("%s: %s a leader again, after %.1f s without one", self._own_id, _subject([*recovered]), seconds)


def _subject(groups: list[str]) -> str:
    """Return the beginning of a sentence: "group a has" or "groups a, b have"."""
    return f"group {groups[0]} has" if len(groups) == 1 else f"groups {listed(groups)} have"
