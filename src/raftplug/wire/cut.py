"""The phases of a *consistent cut*, which a backup command sends to the nodes in `Cut` operations.

A cut is one snapshot of each group, chosen so that the snapshots contain the cause of everything that they contain.
docs/internals/cut.md has the protocol, and the argument that it is correct.

A node responds with a dict that has a *row* for each of the named groups that it runs.  A row that is a string says why
the group cannot be backed up from that node.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Any, Final, NamedTuple

MAX_PAUSE_MS: Final = 4_000
"""No pause lasts longer, whatever the request says."""
LEASE_MS: Final = 20_000
"""A node forgets a cut, and stops keeping its snapshots, if it has not heard of the cut for this long."""


class Phase(StrEnum):
    """What a `Cut` operation asks of each of its groups.  Repeating a phase is harmless."""

    CHECK = "check"
    """Change nothing.  The row is a `Readiness`."""
    PAUSE = "pause"
    """As the leader, hold new proposals back.  The row is a `Pause`, or None if the replica does not lead."""
    TAKE = "take"
    """Get a read index, and keep the first snapshot at that index or later.  The row is a `Taking`."""
    RESUME = "resume"
    """End the pause if it has not ended yet.  The row is the `Pause`, or None if the replica knows of none."""
    KEEP = "keep"
    """Renew the lease."""
    END = "end"
    """End the pause, and forget the cut."""


class Readiness(NamedTuple):
    """Whether a replica can take part in a cut.

    Attributes:
        term: the term in which the replica leads; 0 if it does not lead, or has not applied an entry of that term yet.
        protocol: the group's protocol version.
        obstacle: why the replica could not begin a snapshot now; empty if it could.
        refusal: why it never could; empty if it may.
    """

    term: int
    protocol: int
    obstacle: str
    refusal: str


class Pause(NamedTuple):
    """A stretch of a leader's log in which it has appended no proposal.

    Attributes:
        term: the leader's term when the pause began.
        began_after: the log's last index at that time.
        ended_after: the log's last index when the pause ended; 0 while it lasts.
    """

    term: int
    began_after: int
    ended_after: int = 0

    def covers(self, term: int, index: int) -> bool:
        """Return whether the log up to the entry with this term and index has only proposals from before the pause."""
        return term == self.term and index <= self.ended_after


class Taking(NamedTuple):
    """The progress of a cut's snapshot on one replica.

    Attributes:
        is_captured: whether the snapshot's index is settled, so that later entries do not affect it.
        fields: the snapshot's metadata, once it can be downloaded.
    """

    is_captured: bool
    fields: list[Any] | None = None
