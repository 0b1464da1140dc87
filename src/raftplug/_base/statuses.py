"""The status of a replica: the enum, the table of permissions, and the transition function.

Several reasons may restrict a replica at once, as when it is stopped during a replay.  Its status is the gravest, and
it may do what all of them permit.  None is stored: after a restart each follows again from snapshot, log and record.
"""

from __future__ import annotations

from enum import Enum, Flag, auto
from functools import cache
from typing import Final


class Status(Enum):
    """From the gravest on."""

    CLOSED = "its node has stopped"
    FAILED = "its state machine has failed; only a restart mends that"
    DAMAGED = "a file of its state machine is damaged, and is about to be rebuilt"
    OUT_OF_SPACE = "the disk of its state machine is full"
    WITNESS = "it keeps no state machine"
    JOINING = "no committed configuration says yet whether it is a witness"
    UNLOADED = "its code cannot load its snapshot, which other code made"
    DIVERGED = "its state differs from a seal, and no member has one to copy"
    HEALING = "its state differs from a seal, and it copies another member's"
    OUTVOTED = "its digest has lost the vote of a group that has no seals yet"
    BLOCKED = "it leads, and its next entry is reserved to code that no member runs"
    HELD = "its next entry is marked to be skipped, and the group has not decided"
    STOPPING = "it makes its last snapshot"
    REPLAYING = "its state may be older than one that it has served"
    VERIFYING = "it has executed entries without a grant, and goes on to their seal"
    UNSEALED = "it has executed entries without a grant, and they have no committed seal"
    WAITING = "its next entry has neither a seal nor a grant for its code"
    SERVING = "nothing restricts it"


class May(Flag):
    """The permissions."""

    VOTE = auto()
    """Take the messages of other members, and campaign."""
    LEAD = auto()
    """As the leader, take requests."""
    WRITE = auto()
    """Take the proposals of its own process."""
    READ = auto()
    """Take reads."""
    ANSWER = auto()
    """Show its state to the reads that it has taken."""
    APPLY = auto()
    """Execute entries."""
    SAVE = auto()
    """Make a snapshot."""


_ALL: Final = ~May(0)
PERMISSIONS: Final = {
    Status.CLOSED: May.VOTE,
    Status.FAILED: May(0),
    Status.DAMAGED: May.WRITE | May.READ,
    Status.OUT_OF_SPACE: May.ANSWER,
    Status.WITNESS: May.VOTE | May.WRITE | May.SAVE,
    Status.JOINING: _ALL ^ May.APPLY,
    Status.UNLOADED: May.VOTE,
    Status.DIVERGED: May.VOTE,
    Status.HEALING: May.VOTE | May.WRITE | May.READ,
    Status.OUTVOTED: May.VOTE | May.APPLY,
    Status.BLOCKED: May.VOTE | May.ANSWER | May.SAVE,
    Status.HELD: _ALL ^ May.APPLY,
    Status.STOPPING: _ALL ^ May.APPLY,
    Status.REPLAYING: _ALL ^ May.ANSWER,
    Status.VERIFYING: _ALL ^ May.ANSWER ^ May.SAVE,
    Status.UNSEALED: _ALL ^ May.ANSWER ^ May.SAVE,
    Status.WAITING: _ALL ^ May.APPLY,
    Status.SERVING: _ALL,
}

FIRST_STATUSES: Final = (Status.JOINING, Status.REPLAYING, Status.SERVING)
_FINAL: Final = (Status.CLOSED, Status.FAILED, Status.WITNESS, Status.STOPPING, Status.SERVING)
_ENDS: Final = {Status.FAILED: Status.OUT_OF_SPACE, Status.WITNESS: Status.JOINING, Status.HEALING: Status.OUTVOTED}


@cache
def statuses_after(statuses: tuple[Status, ...], status: Status, holds: bool) -> tuple[Status, ...]:
    """Return the statuses, from the gravest on, after one has begun or ceased to hold."""
    ended = _ENDS.get(status) if holds else None if status in _FINAL else status
    return tuple(each for each in Status if each is not ended and (each in statuses or (holds and each is status)))


@cache
def permissions_of(statuses: tuple[Status, ...]) -> May:
    """Return what all of these statuses permit."""
    permitted = _ALL
    for each in statuses:
        # The seal may be committed after the stop, and then no other code might reproduce this state.
        # The seal of a later entry, which makes it VERIFYING, may arrive while the snapshot is made.
        is_last_chance = each in (Status.UNSEALED, Status.VERIFYING) and Status.STOPPING in statuses
        permitted &= PERMISSIONS[each] | May.SAVE if is_last_chance else PERMISSIONS[each]
    return permitted
