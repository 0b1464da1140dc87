"""The replicas that are known to differ from what the group has agreed on."""

from __future__ import annotations

import logging
from dataclasses import dataclass

from raftplug._base.ids import Id
from raftplug.replica.environment import Context

_logger = logging.getLogger("raftplug")


@dataclass(frozen=True, slots=True)
class Divergence:
    """A replica whose state at `index` has another digest than it should have.

    Attributes:
        cause: says more, if it is known.
        is_edit: whether other code has computed the state, as in any rollout.
    """

    replica: Id
    index: int
    digest: bytes
    expected: bytes
    cause: str = ""
    is_edit: bool = False

    def __str__(self) -> str:
        if self.is_edit:
            return f"{self.replica} runs other code: {self.cause}"
        state = f"its state has the digest {self.digest.hex()}, expected {self.expected.hex()}"
        return f"{self.replica} has diverged: {self.cause or f'after entry {self.index} {state}'}"


class Divergences:
    """Only the loop's thread uses it.

    Attributes:
        known: by replica: on the leader of all, elsewhere of this replica.
    """

    def __init__(self, context: Context) -> None:
        self.known: dict[Id, Divergence] = {}
        self._context = context
        self._edited: set[Id] = set()

    @property
    def own(self) -> Divergence | None:
        """How this replica's state differs, if that is known."""
        return self.known.get(self._context.raft.id)

    def add(self, divergence: Divergence) -> None:
        """Log a divergence, and call the hooks, once for each replica.  An edit makes it differ again and again."""
        if self.known.setdefault(divergence.replica, divergence) is not divergence:
            return
        if divergence.is_edit:
            if divergence.replica in self._edited:
                return
            self._edited.add(divergence.replica)
        _logger.log(
            logging.WARNING if divergence.is_edit else logging.ERROR, "group %s: %s", self._context.group, divergence
        )
        self._context.on_event(
            "raftplug_diverged",
            replica=divergence.replica,
            index=divergence.index,
            digest=divergence.digest.hex(),
            expected=divergence.expected.hex(),
        )
