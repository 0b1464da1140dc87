"""The leader's part of an automatic join, and of the replacement of a data directory under the same id.

The caller repeats its request, and each one takes at most one step from the committed configuration.  So any process
may crash at any step:

1. The old directory is silent: remove the member, and note its role in `Configuration.departed`.
2. That removal is committed: add the id as a learner.  The rules promote it if it was a voter.
3. A committed configuration names the new directory: admit the node.  Until then it ignores the group.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final, NamedTuple

from raftplug._base.ids import Id, as_known
from raftplug.errors import InvalidArgument
from raftplug.replica.environment import Context
from raftplug.replica.members.liveness import Liveness
from raftplug.wire.administration import Action, Change, JoinState

if TYPE_CHECKING:
    from raftplug.core import Configuration

_logger = logging.getLogger("raftplug")
REMOVED: Final = b"removed"
"""In `Configuration.departed`: by an operator.  The other notes are the action that restores the member's role."""
_RESTORING: Final = {b"add": Action.ADD, b"witness": Action.WITNESS}
_SILENT_TIMEOUTS: Final = 3


class Step(NamedTuple):
    """The state of a request, its reason, and the change to make now, if any."""

    state: JoinState
    reason: str = ""
    change: Change | None = None


_CHANGING: Final = Step(JoinState.WAITING, "a membership change is in progress")
_PINNING: Final = _CHANGING._replace(change=Change(Action.ADD, ()))  # Only records the directory.
_OBSERVING: Final = Step(JoinState.WAITING, "the leader checks whether the previous data directory still answers")


def role_of(configuration: Configuration, id: Id) -> bytes:
    """The action that adds a node in the role that this member has."""
    if id in configuration.witnesses:
        return b"witness"
    return b"add" if id in configuration.voters or id in configuration.joining else b"learn"


class Replacement:
    """Chooses the next step.  The loop's thread calls it, on the leader."""

    def __init__(self, context: Context, liveness: Liveness) -> None:
        self._group, self._raft, self._node = context.group, context.raft, context.node
        self._liveness, self._timeout_us = liveness, liveness.timeout_us

    def join(self, id: Id, directory_id: bytes) -> Step:
        """The next step for a node that asks to be a member with this data directory."""
        now = self._raft.configuration
        if self._is_changing():
            return _CHANGING
        if as_known(id, now.members()) != id:
            raise InvalidArgument(f"the group knows this node as {as_known(id, now.members())!r}, not as {id!r}")
        if id not in now.members():
            return self._add(id)
        known = now.directory_ids.get(id)
        if known == directory_id:
            return Step(JoinState.ADMITTED)
        if known is None and id in now.learners:  # An operator has added it.
            return _PINNING
        self._raft.unquiesce()
        alone_us = self._node.alone_us(id)
        if alone_us < self._timeout_us:
            return _OBSERVING._replace(state=JoinState.TAKEN)
        if known is None:  # A first member that starts late.
            return _PINNING
        return _OBSERVING if alone_us < _SILENT_TIMEOUTS * self._timeout_us else self._vacate(id)

    def renew(self, id: Id) -> Step:
        """The next step for an operator who wants the id open to a new directory, unless the present one answers."""
        raft, now = self._raft, self._raft.configuration
        if self._is_changing():
            return _CHANGING
        if id not in now.members():
            if str(id) not in now.departed:
                raise InvalidArgument(f"{id} is not a member of group {self._group}")
            return self._add(id)
        if id == raft.id or id not in now.directory_ids:
            return Step(JoinState.ADMITTED)
        probe = self._liveness.probe(id)
        answers = id in self._liveness.answering(probe.began)
        if not answers and probe.lasted < _SILENT_TIMEOUTS * self._timeout_us:
            return _OBSERVING
        self._liveness.end(id)
        return Step(JoinState.ADMITTED) if answers else self._vacate(id)

    def _is_changing(self) -> bool:
        raft = self._raft
        return raft.commit < raft.configuration_index or bool(raft.configuration.outgoing)

    def _add(self, id: Id) -> Step:
        note = self._raft.configuration.departed.get(str(id), b"add")
        if note == REMOVED:
            raise InvalidArgument(f"an operator removed {id}; to admit it again, run: raftplug members add {id}")
        return _CHANGING._replace(change=Change(_RESTORING.get(note, Action.LEARN), (id,)))

    def _vacate(self, id: Id) -> Step:
        """Remove the member, if the others can commit that: an uncommitted removal would raise the quorum."""
        raft = self._raft
        if not raft.configuration.has_quorum(self._liveness.answering(raft.now - self._timeout_us) - {id}):
            return Step(JoinState.WAITING, f"the reachable members do not form a quorum without {id}")
        _logger.warning("group %s: the data directory of %s does not answer, and is replaced", self._group, id)
        return _CHANGING._replace(change=Change(Action.VACATE, (id,)))
