"""Measures how long the node's disk takes to sync, and decides whether it is slow.

Commit durations are averaged over *periods*.  A period lasts two election timeouts, or longer if no commit has finished
by then.  The verdict (slow or not) changes only when several consecutive periods agree, so a single slow sync has no
effect.

An idle node makes no commits, and would keep its last verdict forever.  So while the verdict is in doubt, or a peer is
asking for the disk's speed, the node *probes* its disk with a small commit.  A healthy cluster makes no probes.

All of this runs once per heartbeat interval, using totals that the group commit keeps anyway.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

from raftplug.base.settings import Settings
from raftplug.node.group_commit import IDLE
from raftplug.problems import Problem

if TYPE_CHECKING:
    from raftplug.core import GroupCommit

SLOW_US: Final = 100_000
"""A sync that takes longer than this is slow.  Even a spinning disk needs only about a fifth of this time."""
_BYTES_PER_US: Final = 10  # 10 MB/s.  A large commit is allowed extra time to write its bytes at this rate.
_PERIOD_TIMEOUTS: Final = 2
_PERIODS: Final = 4  # This many consecutive periods must agree to change the verdict.
_SLOW_PROBE_PERIODS: Final = 5  # Periods between probes of a slow disk, where each probe delays other writes.


class _Totals(NamedTuple):
    """Totals since startup: the number of commits, their duration, and the part of it not blamed on the disk."""

    commits: int
    time_us: int
    excused_us: int


class _Period(NamedTuple):
    """Lower and upper bound of the mean sync time in one period.

    The lower bound excludes the time that large commits or a busy host may explain.
    """

    least_us: int
    most_us: int


class DiskSpeed:
    """Decides whether the disk is slow, from the mean sync time in each of the last few measurement periods.

    Event loop thread only.  Times are in µs.

    Args:
        settings: the node's settings.
        commit: the node's group commit.
        probe: requests a small commit in the current loop iteration.
        now: the current time.

    Attributes:
        is_slow: whether the node reports its disk as slow.
        period_us: the minimum length of a measurement period.
    """

    def __init__(self, settings: Settings, commit: GroupCommit, probe: Callable[[], None], now: int) -> None:
        self.is_slow = False
        self.period_us = _PERIOD_TIMEOUTS * 1000 * settings.election_timeout_ms
        self._commit = commit
        self._probe = probe
        self._periods: deque[_Period] = deque(maxlen=_PERIODS)
        self._period_began = now
        self._totals_before = _Totals(0, 0, 0)  # The totals when the current period began.
        self._commits = 0  # The commit count at the last heartbeat.
        self._ticked_at = now
        self._progress_at = now  # The last heartbeat at which the disk was idle or had just finished a commit.
        self._held_up_us = 0  # Total time for which the whole process was stalled during commits.
        # Until this time, measure an idle disk with small test commits, because a peer has asked for its speed.
        self._wanted_until = 0

    def tick(self, now: int, is_punctual: bool) -> None:
        """Sample the commit statistics, and update `is_slow` at the end of a period.  Call it once per heartbeat.

        `is_punctual` says whether the event loop reached this heartbeat on time.
        """
        commits = sum(self._commit.durations.counts)
        is_idle = self._commit.state == IDLE
        has_committed = commits > self._commits
        if not is_punctual and (has_committed or not is_idle):
            # The event loop was late while a commit was running.  The loop never waits for a slow disk, so the cause
            # was something else, which also stalled the committing thread.  Do not blame the disk for this time.
            self._held_up_us += now - self._ticked_at
        if is_idle or has_committed:
            self._progress_at = now
        self._commits = commits
        self._ticked_at = now

        if now < self._period_began + self.period_us:
            return
        if commits > self._totals_before.commits:
            self._end_period(now)
        elif is_idle and self._needs_probe(now):
            self._probe()

    def _end_period(self, now: int) -> None:
        """Record the period's mean commit time, and change `is_slow` if all recent periods agree.

        The mean is kept as a range.  `most_us` is the measured value.  `least_us` leaves out the time that is not the
        disk's fault: stalls of the whole process, and the time needed to write large commits.
        """
        excused_us = self._held_up_us + self._commit.slow_bytes // _BYTES_PER_US
        totals = _Totals(self._commits, self._commit.durations.total_us, excused_us)
        commits = totals.commits - self._totals_before.commits
        most_us = (totals.time_us - self._totals_before.time_us) // commits
        least_us = most_us - (totals.excused_us - self._totals_before.excused_us) // commits
        self._periods.append(_Period(least_us, most_us))
        self._totals_before = totals
        self._period_began = now

        slow_periods = sum(period.least_us > SLOW_US for period in self._periods)
        if slow_periods == _PERIODS:
            self.is_slow = True
        elif slow_periods == 0:
            self.is_slow = False

    def _was_last_period_slow(self) -> bool:
        return bool(self._periods) and self._periods[-1].least_us > SLOW_US

    def _needs_probe(self, now: int) -> bool:
        """Return whether to make a probe, to measure a disk that is otherwise idle.

        A probe is needed if the last period contradicts `is_slow`, or if a peer has asked for the disk's speed.  A disk
        that is consistently slow is probed only every few periods, to find out whether it has recovered.
        """
        if self.is_slow and self._was_last_period_slow():
            return now >= self._period_began + _SLOW_PROBE_PERIODS * self.period_us
        return self.is_slow or self._was_last_period_slow() or now < self._wanted_until

    def may_be_slow(self) -> bool:
        """Return whether there is any sign of a slow disk: `is_slow`, a slow last period, or an overdue commit."""
        return self.is_slow or self._was_last_period_slow() or self._ticked_at - self._progress_at > SLOW_US

    def best_us(self) -> int:
        """Return an optimistic estimate of the sync time: a lower bound of the mean in the fastest recent period."""
        return min((period.least_us for period in self._periods), default=0)

    def worst_us(self, now: int) -> int | None:
        """Return a pessimistic estimate of the sync time, or None if the disk has not been measured recently.

        The estimate is the mean in the slowest recent period, or the time that the current commit has taken so far if
        that is longer.  Calling this also requests a fresh measurement within the next heartbeats.
        """
        self._wanted_until = now + 2 * self.period_us
        if not self._periods or now > self._period_began + 2 * self.period_us:
            return None
        return max(self._ticked_at - self._progress_at, *(period.most_us for period in self._periods))

    def problems(self) -> list[Problem]:
        """Return a `disk_slow` problem if the disk is slow."""
        if not self.is_slow:
            return []
        sync_ms = max(period.most_us for period in self._periods) // 1000
        return [Problem("disk_slow", f"the disk is slow: recent syncs took about {sync_ms:,} ms")]
