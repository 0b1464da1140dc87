"""Repairs the journal of a running node from its memory.

The storage moves what it can still read out of a damaged file by itself: see `Journal.mend`.  What it cannot read, the
replicas have: their logs are in memory, and they can make new snapshots.  So the node keeps its votes and its roles.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from raftplug.storage.disk import DirectoryStorage
from raftplug.storage.interface import LostEntries

if TYPE_CHECKING:
    from raftplug.core import Driver


class JournalRepair:
    """Reports damage of the journal in each group, and supplies what it took.  Only the loop's thread uses it.

    Args:
        storage: the node's data directory.
        drivers: its replicas, by group.
        mark_ready: gives a replica a turn.
    """

    def __init__(
        self, storage: DirectoryStorage, drivers: Mapping[str, Driver], mark_ready: Callable[[Driver], None]
    ) -> None:
        self._storage = storage
        self._drivers = drivers
        self._mark_ready = mark_ready
        self._is_reported = False
        storage.survive_truncation()

    def step(self) -> None:
        """Go on with the repair, if there is damage.  Call it periodically."""
        damage = self._storage.damage
        if bool(damage) != self._is_reported:
            self._report(damage)
        if damage:
            self._replace_snapshots(damage)
            self._storage.mend(self._entries_in_memory())

    def _report(self, damage: str) -> None:
        self._is_reported = bool(damage)
        for driver in self._drivers.values():
            if damage:
                driver.damage.found(damage, "journal")
            else:
                driver.damage.repaired("journal")

    def _replace_snapshots(self, damage: str) -> None:
        for group, slot in self._storage.lost_slots:
            driver = self._drivers.get(group)
            if driver is None:
                continue
            current = driver.snapshots.current
            if current is not None and current.slot == slot:
                self._mark_ready(driver)
                driver.snapshots.report_damage(current, damage)

    def _entries_in_memory(self) -> dict[LostEntries, tuple[int, bytes]]:
        """Return the first index and the block of those lost entries that no snapshot covers."""
        found = {}
        for lost in self._storage.lost_entries:
            driver = self._drivers.get(lost.group)
            if driver is None or lost.last > driver.raft.stable:
                continue  # Only up to there is the log in memory the one on the disk.
            end = lost.last + 1
            first = min(max(lost.first, driver.raft.snapshot_index + 1), end)
            found[lost] = (first, driver.raft.log.slice(first, end) if first < end else b"")
        return found
