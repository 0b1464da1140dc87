"""What a group of keyed objects replicates beside its rows.  Each snapshot and checkpoint begins with it."""

from __future__ import annotations

from dataclasses import astuple, dataclass, field, replace
from typing import Any, Self

from raftplug.classes.keyed.steps import Upgrade


@dataclass(slots=True)
class GroupState:
    """The totals over all objects, the class's version, and the progress of the sweep (see sweep.py).

    Snapshots store the fields by position, so new ones go last and need a default.

    Attributes:
        version: the version of the class that is in effect.
        checked_code: the id of the last code that was checked against the rows.
        initial: the schema version and the body from which each new object starts.
        checksum: a running checksum of all changes.
        object_count: the number of objects.
        size: the bytes that the objects count for against the quota.
        due: a lower bound on the logged time of all objects' timers, in µs; None if there is no timer.
        upgrades: the upgrades from before the group's first schema that some rows have yet to go through.  Later
            upgrades are in `Steps`.
        needs_migrate: whether the class had `migrate` at one of these pending upgrades, here or in `Steps`.
        sweep_due: the logged time at which the sweep goes on; None if no sweep is under way.
        sweep_cursor: the last key that the sweep has visited; empty at its beginning.
        sweep_failures: the number of objects that this sweep has left unconverted.
        failure: the error of the last object that a sweep or a timer could not load, until a sweep succeeds.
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
        """Return the state that `plain` has stored."""
        group = cls(*plain)
        group.upgrades = [Upgrade(*upgrade) for upgrade in group.upgrades]
        if group.sweep_due is None:
            group.sweep_cursor = ""  # Releases before 0.7 keep the last key, which could then never be erased.
        return group
