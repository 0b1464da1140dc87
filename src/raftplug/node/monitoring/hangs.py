"""Detects a read, write, timer or indexed property that does not return, and logs the line of code at which it is."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from raftplug.base.constants import STUCK_TIMEOUTS
from raftplug.base.settings import Settings
from raftplug.node.monitoring.stacks import places_in_thread
from raftplug.replica.apply.replay import entries_named
from raftplug.replica.driver import Driver

_logger = logging.getLogger("raftplug")
_NO_STACK: Final = "an unknown line"


@dataclass(slots=True)
class _Call:
    """A state machine call that was running at the last check.

    Attributes:
        since: when its job began, µs.
        entries: the first and last entry that it applies; None for a read or an indexed property.
        progress: the last value of the state machine's `progress_while_busy`.
        timeouts: for how many election timeouts it was seen running.
        idle_timeouts: in how many of those, counted back from now, it has reported no progress.
    """

    since: int
    entries: tuple[int, int] | None
    progress: object
    timeouts: int = 0
    idle_timeouts: int = 0


class Hangs:
    """Sets `MachineJob.is_overdue` for `status`, and warns once about each call that hangs.  Event loop thread only.

    It checks once per election timeout, and counts its checks instead of reading the clock.  So a pause of the whole
    process counts as one timeout at most.  Other jobs, such as snapshots, may take any time, and are ignored.
    """

    def __init__(self, settings: Settings, drivers: Mapping[str, Driver]) -> None:
        self._drivers = drivers
        # Heartbeats are not exactly on time.
        self._interval_us = 1000 * settings.election_timeout_ms - 1000 * settings.heartbeat_ms // 2
        self._check_at = 0
        self._calls: dict[str, _Call] = {}

    def tick(self, now: int) -> None:
        """Look for calls that hang.  Call it once per heartbeat."""
        if now < self._check_at:
            return
        self._check_at = now + self._interval_us
        busy = [driver for driver in self._drivers.values() if driver.job.since is not None]
        self._calls = {driver.group: call for driver in busy if (call := self._observe(driver)) is not None}
        for group, call in self._calls.items():
            if call.idle_timeouts == STUCK_TIMEOUTS:
                what = entries_named(*call.entries) if call.entries else "a read"
                if _is_indexing(self._drivers[group]):
                    what = "an indexed value"
                where = ", called from ".join(places_in_thread(self._drivers[group].job.thread)) or _NO_STACK
                text = "group %s: the state machine has spent %.0f s on %s, and is at %s"
                _logger.warning(text, group, (now - call.since) / 1e6, what, where)

    def _observe(self, driver: Driver) -> _Call | None:
        """Count one more check for the call that a busy replica is running.  Return None for any other job."""
        job = driver.job
        entries = None if driver.reads.running else driver.applier.running()
        if job.since is None or not (entries or driver.reads.running or _is_indexing(driver)):
            return None
        progress = _progress_of(driver)
        call = self._calls.get(driver.group)
        if call is None or (call.since, call.entries) != (job.since, entries):
            call = _Call(job.since, entries, progress)
        else:
            call.timeouts += 1
            call.idle_timeouts = call.idle_timeouts + 1 if progress == call.progress else 0
            call.progress = progress
        # A long entry is a problem even if it makes progress, because it delays all writes on every replica.
        job.is_overdue = (call.timeouts if entries else call.idle_timeouts) >= STUCK_TIMEOUTS
        return call


def _is_indexing(driver: Driver) -> bool:
    return driver.indexing is not None and driver.indexing.indexer.is_computing


def _progress_of(driver: Driver) -> object:
    """Return a value that changes while the state machine makes progress; None if it does not report progress."""
    if driver.reads.concurrent is not None:
        with suppress(Exception):  # The method is optional.
            return driver.applier.machine.progress_while_busy()
    return None
