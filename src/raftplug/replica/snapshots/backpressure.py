"""Slows the log's growth while disk space is short, so that a due snapshot can finish.

Only a snapshot frees the log's space.  But a burst of writes can fill the disk faster than the snapshot is written, and
then neither fits.  So a replica that is short of space limits the entries on its disk that a snapshot cannot cover yet:

* While no snapshot is in progress, those are the entries that wait to be applied.  They may take one *burst*, 4 MiB
  with the default settings.
* During a snapshot, the log may grow by one burst, plus a fixed share of the snapshot's bytes so far.

Further entries wait in memory, as they would for a slow disk.  No write is refused or reordered for that, and votes and
heartbeats are not delayed.  A waiting follower only falls behind, so the others still form a quorum without it.

Waiting must not stop the group if the snapshot or the state machine hangs.  So in each election timeout, an eighth of a
burst is written in any case.  A lighter load never waits.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from raftplug.base.constants import NEVER
from raftplug.replica.environment import Context
from raftplug.replica.snapshots.snapshot_steps import debt_factor
from raftplug.replica.snapshots.snapshots import Snapshots

_logger = logging.getLogger("raftplug")

_LONG_WAIT_US: Final = 1_000_000  # An entry that waits for longer causes a warning.
_QUIET_US: Final = 600_000_000  # The warning is repeated only after this much time without a long wait.
_BURST_SHARE: Final = 16  # A burst is `Settings.max_uncommitted_bytes` divided by this.
_WRITE_SHARE: Final = 4  # One write has at most a burst divided by this.
_TRICKLE_SHARE: Final = 8  # A burst divided by this is written in each election timeout, whatever the other limits say.


class _Origin(NamedTuple):
    """Where the limit during a snapshot begins to count.  Space may become short in the middle of the snapshot.

    Attributes:
        slot: identifies the snapshot.
        taken: the bytes that had been serialized by then.
        last_index: the last durable entry at that time.
    """

    slot: int
    taken: int
    last_index: int


class _WaitWarning:
    """Logs one warning when entries begin to wait for long.  Times are in µs."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._timed = 0  # The index of the entry whose wait is being timed.
        self._since = 0
        self._quiet_until = 0

    def turn(self, now: int, last_allowed: int) -> None:
        """Time the newest entry until it is written, and then whichever is newest.  Warn if it waits for long."""
        raft = self._context.raft
        if not raft.stable < self._timed <= raft.log.last_index:
            self._timed = raft.log.last_index
            self._since = now
        # If some entries may be written, the disk's speed is the cause of the wait.
        elif last_allowed <= raft.stable and now - self._since > _LONG_WAIT_US:
            if now >= self._quiet_until:
                with suppress(Exception):  # The program's logging handler may raise.
                    self._warn()
            self._quiet_until = now + _QUIET_US

    def _warn(self) -> None:
        _logger.warning(
            "group %s: writes have waited for over a second, because the log is slowed until a snapshot frees space, "
            "and the disk has only %s MiB free; enlarge the disk or free some space, or locks and leases may expire",
            self._context.group,
            f"{(self._context.environment.scarce_bytes() or 0) >> 20:,}",
        )


class Backpressure:
    """Decides how many of a replica's new entries may be written while disk space is short.  Event loop thread only.

    Args:
        context: the objects shared by the parts of a replica.
        store: has the snapshot in progress.
        is_on_disk: whether the state machine keeps its state in a file.
        applied: returns the index of the last applied entry.
    """

    def __init__(self, context: Context, store: Snapshots, is_on_disk: bool, applied: Callable[[], int]) -> None:
        self._raft = context.raft
        self._replica_status = context.replica_status
        self._store = store
        self._applied = applied
        self._debt_factor = debt_factor(is_on_disk)
        self._burst_bytes = context.settings.max_uncommitted_bytes // _BURST_SHARE
        self._timeout_us = 1000 * context.settings.election_timeout_ms
        self._origin = _Origin(-1, 0, 0)
        self._warning = _WaitWarning(context)
        self._trickle_after = 0  # The last durable index when the current election timeout began.
        self._trickle_until = 0  # When that timeout ends, in µs.

    def turn(self, now: int) -> int:
        """Return the last index that may be written now.  `now` is in µs."""
        raft = self._raft
        if now >= self._trickle_until:
            self._trickle_until = now + self._timeout_us
            self._trickle_after = raft.stable
        last = self._last_allowed()
        if self._store.making is not None and last < raft.log.last_index:
            self._store.making.is_awaited = True
        self._warning.turn(now, last)
        return last

    def deadline(self) -> int:
        """Return when more of the waiting entries may be written, in µs, unless the snapshot advances earlier."""
        if self._raft.writing:
            return NEVER  # Another turn follows the write.
        return 0 if self._last_allowed() > self._raft.stable else self._trickle_until

    def _last_allowed(self) -> int:
        raft = self._raft
        # Keep each write small too.  Large records leave much of the journal's files unused.
        last = self._fit(raft.stable, self._burst_bytes // _WRITE_SHARE)
        making = self._store.making
        if making is not None:
            if making.slot != self._origin.slot:
                self._origin = _Origin(making.slot, making.taken, raft.stable)
            earned = (making.taken - self._origin.taken) // self._debt_factor
            last = min(last, self._fit(self._origin.last_index, self._burst_bytes + earned))
        elif self._applied() < raft.applicable() and self._replica_status.may_apply:
            # Otherwise the state machine is waiting too, perhaps for a later entry that commits or seals these.
            last = min(last, self._fit(self._applied(), self._burst_bytes))
        return max(last, self._fit(self._trickle_after, self._burst_bytes // _TRICKLE_SHARE))

    def _fit(self, after: int, size: int) -> int:
        """Return the last index of the entries that follow `after` and fit into `size` bytes.  One always fits."""
        log = self._raft.log
        first = max(after, log.base_index) + 1
        return int(log.fit(first, size)) - 1 if first <= log.last_index else first - 1
