"""Periodically scrubs a node's stored data, to detect corruption before the data is needed.

A scrub checks the journal, and then each group's snapshot and state machine files, one at a time.  Other threads do
the reading.  The event loop only starts each check, and reports corruption to the component that repairs it.  A scrub
that finds nothing sends no message and makes no commit, so it does not wake an idle cluster.

The nodes take turns without communicating: each has a *slot* in the scrub interval, derived from the wall clock and the
node's rank among its peers.  The time of the last scrub is stored in the data directory, so a restart neither postpones
nor repeats a scrub.  A node that has missed its slot catches up a few minutes after startup.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final

from raftplug.base.ids import Id
from raftplug.errors import MalformedMessage, StorageError, Unavailable
from raftplug.inspection.foreign import described
from raftplug.machine.failures import is_denial
from raftplug.replica.driver import Driver
from raftplug.runtime.threads import Clock, Done, Executor, Job
from raftplug.storage.disk import DirectoryStorage
from raftplug.storage.interface import StoredSnapshot
from raftplug.storage.rows import without_remedy
from raftplug.storage.scrub import check_journal, check_snapshot, read_scrub_time, write_scrub_time

_logger = logging.getLogger("raftplug")
BYTES_PER_S: Final = 16 << 20
"""The maximum rate at which a scrub reads."""
_STAGGER_MS: Final = 300_000  # The delay between the catch-up scrubs of nodes that started together.
_ATTEMPTS: Final = 24  # The maximum number of attempts per interval, while scrubs keep ending incomplete.
# The reading thread pauses after this many bytes or this much time, since the event loop may be waiting for the GIL.
_BURST_BYTES: Final = 64 << 10
_BURST_S: Final = 0.0002
_PAUSE_FACTOR: Final = 9  # Pause 9 times as long as the burst took, which also slows the scrub on a busy disk.
_MAX_PAUSE_S: Final = 0.05  # Caps the pause computed from that factor, since a stopping node must wait for it.


def next_slot_ms(last_ms: int, interval_ms: int, phase_ms: int) -> int:
    """Return the time of a node's next scrub, given that its last scrub was at `last_ms`.

    Scrubs are scheduled at `phase_ms` plus multiples of `interval_ms`.  The last scrub may have run late, so this
    returns the first scheduled time that is at least half an interval after it.
    """
    earliest_ms = last_ms + interval_ms // 2
    return earliest_ms + (phase_ms - earliest_ms) % interval_ms


class Scrubber:
    """Decides when a node checks its stored data for corruption, and runs the checks.  Event loop thread only.

    Args:
        storage: the node's storage.
        drivers: the event loop's drivers, by group.
        interval_ms: the time between scrubs; 0 disables them.
        clock: the source of time and pauses.
        executor: runs a job in the scrubber's thread, or raises Unavailable.
        call: see `NodeLoop.call`.
        is_stopping: returns whether the node is stopping.  Must be thread-safe.
    """

    def __init__(
        self,
        storage: DirectoryStorage,
        drivers: Mapping[str, Driver],
        *,
        interval_ms: int,
        clock: Clock,
        executor: Executor,
        call: Callable[..., None],
        is_stopping: Callable[[], bool],
    ) -> None:
        self._storage = storage
        self._drivers = drivers
        self._interval_ms = interval_ms
        self._clock = clock
        self._executor = executor
        self._call = call
        self._is_stopping = is_stopping
        self._last_ms = read_scrub_time(storage.path)
        self._idle_since_s = clock.monotonic()
        # The remaining steps of the current scrub.  The first is in progress.  Each step ends by calling `_on_done`.
        self._steps: deque[Callable[[], None]] = deque()
        self._is_complete = True  # False if a step of the current or last scrub has failed.
        self._awaited_group: str | None = None  # The group whose state machine is checking its files.

    def is_running(self) -> bool:
        """Return whether a scrub is in progress."""
        return bool(self._steps)

    def plain(self) -> dict[str, Any]:
        """Return the value of the "scrub" field in the node's status."""
        return {"last_ms": self._last_ms, "interval_ms": self._interval_ms, "running": self.is_running()}

    def tick(self, peers: Iterable[Id]) -> None:
        """Start a scrub if one is due.  Call it once per heartbeat.

        `peers` are the ids of the other nodes.  They determine this node's turn, since the nodes take turns to scrub.
        """
        if self._awaited_group is not None and self._awaited_group not in self._drivers:
            # The group was removed while its state machine was checking its files, so it will never report back.
            self._on_machine_checked(self._awaited_group, has_verdict=True)
        if not self._interval_ms or self._steps or not self._is_due(peers):
            return
        self._is_complete = True
        self._steps.append(self._check_journal)
        for group in self._drivers:
            self._steps.append(partial(self._check_snapshot, group))
            self._steps.append(partial(self._check_machine, group))
        self._steps.append(self._record_time)
        self._steps[0]()

    def _is_due(self, peers: Iterable[Id]) -> bool:
        """Return whether it is time for this node to start a scrub.

        The nodes take turns: the interval is divided among this node and its `peers`, in the order of their ids.
        """
        identity = self._storage.identity
        nodes = sorted({identity.node, *peers}, key=repr)
        rank = nodes.index(identity.node)
        share_ms = self._interval_ms // len(nodes)
        idle_ms = 1000 * (self._clock.monotonic() - self._idle_since_s)
        if not self._is_complete and idle_ms < self._interval_ms // _ATTEMPTS:
            return False
        if idle_ms < (rank + 1) * min(_STAGGER_MS, share_ms // 2):
            return False
        now_ms = self._clock.wall_ms()
        if self._last_ms is None or self._last_ms > now_ms:  # A time in the future is from a wrong clock.
            return True
        # Offset the schedule by a hash of the cluster's initial groups and voters.  Otherwise all clusters, which
        # may share disks, would start at midnight.
        phase_ms = int.from_bytes(identity.names_digest) + rank * share_ms
        return now_ms >= next_slot_ms(self._last_ms, self._interval_ms, phase_ms)

    def _on_done(self, error: BaseException | None = None) -> None:
        """Finish one step of the scrub, such as checking a snapshot, and schedule the next step.

        An `error` does not mean corruption.  It means that the check could not run, so the scrub is retried later.
        """
        if error is not None and not self._is_stopping():
            _logger.error("the scrub of %s is incomplete: %s", self._storage.path, described(error))
            self._is_complete = False
        self._call(None, self._next_step)  # A direct call would recurse too deeply with thousands of groups.

    def _next_step(self) -> None:
        if self._is_stopping():
            return
        self._steps.popleft()
        if self._steps:
            self._steps[0]()
        else:
            self._idle_since_s = self._clock.monotonic()

    # ------------------------------------------------------------------ steps

    def _check_journal(self) -> None:
        check = check_journal(self._storage, self._storage.repair_file)
        self._submit(partial(self._run_slowly, check), self._on_done)

    def _check_snapshot(self, group: str) -> None:
        driver = self._drivers.get(group)
        if driver is None or driver.snapshots.current is None:
            self._on_done()
            return
        snapshot = driver.snapshots.current
        check = check_snapshot(self._storage, group, snapshot)
        self._submit(partial(self._run_slowly, check), partial(self._on_snapshot_checked, group, snapshot))

    def _on_snapshot_checked(self, group: str, snapshot: StoredSnapshot, error: BaseException | None) -> None:
        """Handle the result of reading a group's snapshot.  If `error` means corruption, report it to the replica."""
        if not isinstance(error, StorageError | MalformedMessage) or is_denial(error):
            self._on_done(error)
            return
        driver = self._drivers.get(group)
        if driver is not None and not self._is_stopping():
            # The pieces may just be gone because a newer snapshot has replaced `snapshot`.  That report is ignored.
            self._call(driver, driver.snapshots.report_damage, snapshot, without_remedy(error))
        self._on_done()

    def _check_machine(self, group: str) -> None:
        driver = self._drivers.get(group)
        if driver is None or not driver.applier.abilities.verifies_files:
            self._on_done()
            return
        self._awaited_group = group
        self._call(driver, driver.file_check.scrub, BYTES_PER_S, partial(self._on_machine_checked, group))

    def _on_machine_checked(self, group: str, has_verdict: bool) -> None:
        if group == self._awaited_group:
            self._awaited_group = None
            self._on_done(None if has_verdict else Unavailable(f"group {group} could not check the files of its state"))

    def _record_time(self) -> None:
        if not self._is_complete:
            self._on_done()
            return
        self._last_ms = self._clock.wall_ms()
        self._submit(partial(write_scrub_time, self._storage.path, self._last_ms), self._on_done)

    def _submit(self, job: Job, done: Done) -> None:
        """Run `job` in the scrubber's thread, and then `done` in the loop."""
        try:
            self._executor(job, partial(self._call, None, done))
        except Unavailable as error:
            done(error)

    def _run_slowly(self, check: Iterator[int]) -> None:
        """Run a check in the scrubber's thread, sleeping between reads to limit its load.  Stop if the node stops.

        `check` performs one read each time it is advanced, and yields the number of bytes read.
        """
        burst_bytes = 0
        began_s = self._clock.monotonic()
        for size in check:
            burst_bytes += size
            burst_s = self._clock.monotonic() - began_s
            if burst_bytes < _BURST_BYTES and burst_s < _BURST_S:
                continue
            self._clock.sleep(max(burst_bytes / BYTES_PER_S, min(_PAUSE_FACTOR * burst_s, _MAX_PAUSE_S)))
            if self._is_stopping():
                return
            burst_bytes = 0
            began_s = self._clock.monotonic()
        self._clock.sleep(burst_bytes / BYTES_PER_S)
