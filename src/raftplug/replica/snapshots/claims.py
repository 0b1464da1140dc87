"""Makes a node's groups write their snapshots in turn, if the disk may not have room for all of them at once.

Each write of a snapshot checks the free space only for that snapshot.  So two that fit one at a time could fill the
disk together, and both fail.  In turn they succeed, since each frees the space of the snapshot that it replaces.

Only the writing waits.  The state is captured at once, so the groups of a backup still form a consistent cut.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftplug.replica.environment import Context

_STALLED_US: Final = 30_000_000  # A snapshot that makes no progress for this long no longer holds up the others.


class Claim:
    """The claim of one replica's snapshot to the node's free disk space.  Earlier claims come first.

    Event loop thread only.  Times are in µs.

    Args:
        context: the objects shared by the parts of a replica.
        needed_bytes: returns the disk space that the replica's snapshot has yet to take; 0 once it is over.
    """

    def __init__(self, context: Context, needed_bytes: Callable[[], int]) -> None:
        self._group = context.group
        self._raft = context.raft
        self._scarce_bytes = context.environment.scarce_bytes
        self._claimed_before = context.environment.claimed_before
        self._needed_bytes = needed_bytes
        self._rank = (0, context.group)
        self._lapses_at = 0

    def begin(self) -> None:
        """Claim space for a new snapshot, behind all snapshots that are in progress."""
        self._rank = (self._raft.now, self._group)
        self._lapses_at = self._raft.now + _STALLED_US

    def must_wait(self, margin: int) -> bool:
        """Return whether earlier claims leave too little room for this snapshot and `margin`.  Ask before each step.

        The earliest snapshot never waits, so one that cannot fit at all is refused as usual.
        """
        self._lapses_at = self._raft.now + _STALLED_US
        free = self._scarce_bytes()
        if free is None:
            return False
        claimed = self._claimed_before(self._rank, self._raft.now)
        return claimed > 0 and claimed + self._needed_bytes() + margin > free

    def bytes_before(self, rank: tuple[int, str], now: int) -> int:
        """Return the space that a claim with this `rank`, its start and its group, must leave to this one."""
        return self._needed_bytes() if self._rank < rank and now < self._lapses_at else 0
