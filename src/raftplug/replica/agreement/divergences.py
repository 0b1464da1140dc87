"""Tracks the replicas whose state is known to have diverged from the state that the group has agreed on.

Divergence is expected during a rollout, because different code computes different outcomes.  With the same code, it
indicates a nondeterministic state machine.  Either way it is reported in `status`, in the node's log and to the
`raftplug_diverged` hook, and a leader does not transfer leadership to a diverged replica.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Final

from raftplug.base.ids import Id
from raftplug.replica.environment import Context

_logger = logging.getLogger("raftplug")
LOST_SNAPSHOT: Final = "its snapshot is damaged"
"""A `Divergence.cause` that is treated like a code change, since the remedy is the same: the replica copies a state."""


@dataclass(frozen=True, slots=True)
class Divergence:
    """Describes a replica whose state at `index` has a different digest than expected.

    Attributes:
        cause: a message that says which entries differ and with which code; empty if only the digests are known.
        is_edit: whether a code change explains the divergence, as in any rollout.
    """

    replica: Id
    index: int
    digest: bytes
    expected: bytes
    cause: str = ""
    is_edit: bool = False

    def __str__(self) -> str:
        if self.cause == LOST_SNAPSHOT:
            return f"{self.replica} copies another member's state: {self.cause}"
        if self.is_edit:
            return f"{self.replica} runs other code: {self.cause}"
        if self.cause:
            return f"{self.replica} has diverged: {self.cause}"
        state = f"its state has the digest {self.digest.hex()}, expected {self.expected.hex()}"
        return f"{self.replica} has diverged: after entry {self.index} {state}"


class Divergences:
    """Tracks which replicas have diverged, and reports each divergence once.  Event loop thread only.

    Attributes:
        known: the current divergences, by replica.  The leader knows all of them; a follower knows its own.
    """

    def __init__(self, context: Context) -> None:
        self.known: dict[Id, Divergence] = {}
        self._context = context
        self._announced_edits: set[Id] = set()

    @property
    def own(self) -> Divergence | None:
        """How this replica's state has diverged, or None if it is not known to have."""
        return self.known.get(self._context.raft.id)

    def add(self, divergence: Divergence) -> None:
        """Record a divergence, log it and call the hooks, unless that replica is already known to have diverged."""
        if divergence.replica in self.known:
            return
        self.known[divergence.replica] = divergence
        level = logging.ERROR
        if divergence.is_edit:
            # A code change explains this divergence.  Log that only once for each replica: during a rollout, a replica
            # repeatedly copies the correct state and diverges again, which would flood the log.
            if divergence.replica in self._announced_edits:
                return
            self._announced_edits.add(divergence.replica)
            level = logging.WARNING
        _logger.log(level, "group %s: %s", self._context.group, divergence)
        self._context.on_event(
            "raftplug_diverged",
            replica=divergence.replica,
            index=divergence.index,
            digest=divergence.digest.hex(),
            expected=divergence.expected.hex(),
        )
