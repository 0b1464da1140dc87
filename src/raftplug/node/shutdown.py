"""The last work of a node that stops cleanly: leave each group, apply what is committed, and save the state.

The next start then replays no entry, so it may run edited code.  A stop takes as long as it makes progress.
"""

from __future__ import annotations

from itertools import starmap
from typing import Final

from raftplug._base.constants import LEADER, NEVER
from raftplug._base.statuses import Status
from raftplug._machine.fingerprint import STABLE
from raftplug.node.loop import NodeLoop
from raftplug.replica.agreement.departure import Phase
from raftplug.replica.driver import Driver

LIMIT_US: Final = 10_000_000
"""The stop is given up once no group has made progress for so long."""
CAPTURE_US: Final = 60_000_000
"""Likewise while a state machine is in one call for a snapshot; a second more for each MB of its last snapshot."""
STUCK_US: Final = 5_000_000
"""A state machine that spends so long on one job, other than a snapshot, is given up."""


class Shutdown:
    """Only the thread that has the loop uses it.

    Args:
        loop: of the node, which has handed over its leaderships as far as it could.

    Attributes:
        unsaved: the groups that were given up, with the reason.
        is_stuck: whether a state machine was among the reasons.
        patience_us: for how long the stop may make no progress now.
    """

    def __init__(self, loop: NodeLoop) -> None:
        self.unsaved: dict[str, str] = {}
        self.is_stuck = False
        self.patience_us = LIMIT_US
        self._loop = loop
        self._began = self._advanced_at = loop.now
        self._leaving = list(loop.drivers.values())
        # The last entry of each group that is still at work: a caller may have its result from another node already.
        self._open: dict[Driver, int] = {}
        self._progress: list[object] = []
        loop.is_stopping = True

    def step(self) -> bool:
        """Go on as far as possible; returns whether the node may stop now.  Call it again after a few milliseconds."""
        self._leaving = [driver for driver in self._leaving if not self._has_left(driver)]
        if self._progress != (progress := [*starmap(_progress_of, self._open.items())]):
            self._progress, self._advanced_at = progress, self._loop.now
        self.patience_us = max(map(_patience_of, self._open), default=LIMIT_US)
        for driver, last in list(self._open.items()):
            if self._is_saved(driver, last):
                del self._open[driver]
            elif (reason := self._obstacle(driver)) is not None:
                self.unsaved[driver.group] = reason
                del self._open[driver]
        for driver in self._loop.drivers.values():  # A leader that applies nothing would block its group.
            if (
                driver.raft.role == LEADER
                and driver.standing.has(Status.STOPPING)
                and len(driver.raft.configuration.voters) > 1
            ):
                self._loop.mark_ready(driver)
                driver.raft.resign()
        return not (self._open or self._leaving)

    def _has_left(self, driver: Driver) -> bool:
        if driver.group in self._loop.drivers:
            self._loop.mark_ready(driver)
            phase = driver.agreement.departure.step(self._loop.now)
            if phase is Phase.LEAVING:
                return False
            driver.execution.drains = phase is Phase.DRAINING
            self._open[driver] = driver.raft.log.last_index
        return True

    def _is_saved(self, driver: Driver, last: int) -> bool:
        raft, execution, able = driver.raft, driver.execution, driver.abilities
        if driver.group not in self._loop.drivers or driver.is_witness is not False:
            return True
        if driver.diverged is not None:
            return not driver.compaction.is_at_work()
        if not able.snapshots or able.on_disk or not driver.settings.snapshot_entries:
            return True
        if not driver.standing.may_vote:
            return False
        if not driver.standing.has(Status.STOPPING):
            if driver.replay.deadline() < NEVER:
                self._loop.mark_ready(driver)
                driver.replay.resume()
            is_soon = self._loop.now - self._began < 2000 * driver.settings.heartbeat_ms
            if is_soon and raft.leader is not None and (raft.applicable() < last or not driver.standing.may_save):
                return False  # The notice of the commit index, or a seal, is on its way.
            last = self._open[driver] = min(last, raft.commit)
            if driver.standing.may_apply and (driver.applied < last or self._is_verifying(driver)):
                return False
            self._loop.mark_ready(driver)
            if self._needs_no_snapshot(driver):
                driver.standing.change(Status.STOPPING, True)
                return True
            execution.freeze()
        return driver.job.since is None and driver.compaction.is_saved(driver.applied)

    @staticmethod
    def _needs_no_snapshot(driver: Driver) -> bool:
        """Before its first seal, an empty group's snapshot would count as data.  Only timers could need one."""
        verifier = driver.agreement.verifier
        replays_alike = not driver.abilities.has_time or verifier.code.id == STABLE
        return replays_alike and not verifier.trail.verified and driver.compaction.is_empty()

    @staticmethod
    def _is_verifying(driver: Driver) -> bool:
        """Whether the state is on its way to a seal, or the present job may put it there."""
        may_be = driver.job.since is not None and driver.applier.is_checked and driver.applier.running() is not None
        return may_be or driver.standing.has(Status.VERIFYING)

    def _obstacle(self, driver: Driver) -> str | None:
        took = self._loop.now - self._began
        if not driver.standing.may_vote:
            return "the replica has stopped"
        if self._loop.is_disk_full() or driver.compaction.has_given_up:
            return "the disk is full"
        if driver.compaction.has_failed_at_stop():
            return "the state machine failed to make one"
        if driver.standing.has(Status.STOPPING) and driver.job.since is None and driver.applied < driver.replay.until:
            return "its replay is not complete"
        installer = driver.installer
        if installer.is_stalled(self._loop.now) or (installer.coming is not None and driver.raft.leader is None):
            return "a newer one was on its way from a leader"
        since = driver.job.since
        if since is not None and since <= self._loop.now - STUCK_US and not driver.compaction.is_saving():
            self.is_stuck = took >= STUCK_US
            return "the state machine does not return" if self.is_stuck else None
        is_idle = self._loop.now - self._advanced_at >= self.patience_us
        return f"it has made no progress for {self.patience_us // 1_000_000} seconds" if is_idle else None


def _progress_of(driver: Driver, last: int) -> object:
    """A value that changes while a group gets nearer to its last snapshot."""
    making, coming, download = driver.snapshots.making, driver.installer.coming, driver.installer.download
    made = making and (making.taken, len(making.ready))
    return min(driver.applied, last), made, coming and coming.stage, download and download.have


def _patience_of(driver: Driver) -> int:
    current = driver.snapshots.current
    return CAPTURE_US + (current.size if current else 0) if driver.compaction.is_saving() else LIMIT_US
