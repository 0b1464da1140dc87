"""The replicas whose state is known to differ from the one that the group has agreed on.

During a rollout that is expected: edited code computes other outcomes.  With equal code it shows a state machine that
is not deterministic.  Either way the operator learns of it from `status`, the log and the hook `raftplug_diverged`, and
a leader does not hand over to such a replica.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Final

from raftplug._base.ids import Id
from raftplug.replica.environment import Context

_logger = logging.getLogger("raftplug")
LOST_SNAPSHOT: Final = "its snapshot is damaged"
"""A cause that is treated as an edit is, since the remedy is the same: the replica copies a state."""


@dataclass(frozen=True, slots=True)
class Divergence:
    """A replica whose state at `index` has another digest than it should have.

    Attributes:
        cause: a text that says which entries differ and with which code; empty if only the digests are known.
        is_edit: whether other code has computed the state, as in any rollout.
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
    """Remember which replicas differ, and announce each difference once.  It runs in the loop's thread.

    Attributes:
        known: the divergence of each replica that differs now.  The leader knows all; a follower knows its own.
    """

    def __init__(self, context: Context) -> None:
        self.known: dict[Id, Divergence] = {}
        self._context = context
        self._announced_edits: set[Id] = set()

    @property
    def own(self) -> Divergence | None:
        """How this replica's state differs, if that is known."""
        return self.known.get(self._context.raft.id)

    def add(self, divergence: Divergence) -> None:
        """Record a divergence, log it and call the hooks, unless that replica is already known to differ."""
        if divergence.replica in self.known:
            return
        self.known[divergence.replica] = divergence
        level = logging.ERROR
        if divergence.is_edit:
            # Edited code may differ again after each copy of the state, which would flood the log.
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
