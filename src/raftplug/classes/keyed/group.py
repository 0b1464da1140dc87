"""The replicated state of a group of keyed objects, apart from its rows.  Snapshots and checkpoints begin with it."""

from __future__ import annotations

from dataclasses import astuple, dataclass, field, replace
from typing import Any, Self

from raftplug.classes.keyed.class_changes import Upgrade


@dataclass(slots=True)
class GroupState:
    """The totals over all objects, the class's version, and the progress of the sweep.

    Snapshots store the fields by position, so new ones go last and need a default.

    Attributes:
        version: the version of the class that is in effect.
        checked_code: the fingerprint of the last code that was checked against the rows.
        initial: the template for new objects, as [schema version, body].
        checksum: a running checksum of all changes.
        object_count: the number of objects.
        size: the total bytes that the objects are charged against the quota.
        due: a lower bound on the logged time at which any object's timer is due, in µs; None if there are no timers.
        upgrades: the upgrades from before the group's first schema that have not been applied to all rows yet.  Later
            upgrades are in `ClassChanges`.
        needs_migrate: whether the class had a `migrate` method at any pending upgrade, listed here or in
            `ClassChanges`.
        sweep_due: the logged time at which the sweep continues; None if no sweep is in progress.
        sweep_cursor: the last key that the sweep has visited; empty at the start of a sweep.
        sweep_failures: the number of objects that the current sweep has failed to convert.
        failure: the error for the last object that a sweep or a timer could not load; cleared when a sweep succeeds.
    """

    version: int
    checked_code: bytes
    initial: list[Any]
    checksum: int = 0
    object_count: int = 0
    size: int = 0
    due: int | None = None
    upgrades: list[Upgrade] = field(default_factory=list)
    needs_migrate: bool = False
    sweep_due: int | None = None
    sweep_cursor: str = ""
    sweep_failures: int = 0
    failure: str | None = None

    def plain(self) -> list[Any]:
        """Return the fields as plain data, which has lists in place of tuples."""
        upgrades: list[Any] = [list(upgrade) for upgrade in self.upgrades]
        return list(astuple(replace(self, upgrades=upgrades)))

    @classmethod
    def from_plain(cls, plain: list[Any]) -> Self:
        """Rebuild a `GroupState` from the result of `plain()`."""
        group = cls(*plain)
        group.upgrades = [Upgrade(*upgrade) for upgrade in group.upgrades]
        if group.sweep_due is None:
            # Releases before 0.7 kept a finished sweep's last key here, even after that object was deleted.
            group.sweep_cursor = ""
        return group
