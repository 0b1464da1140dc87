"""The leader's part of an automatic join, and of the replacement of a data directory under the same id.

A node on a new directory has forgotten its votes and its log, so it must not simply take over its old membership.  It
is removed, and added as a new member:

1. The old directory has been silent: remove the member, and note its role in `Configuration.departed`.
2. That removal is committed: add the id as a learner.  Raft promotes it once it has caught up, if it was a voter.
3. A committed configuration names the new directory: admit the node.  Until then it ignores the group.

A directory is *pinned* once the configuration names it for its member (see `directory_ids`).

The caller repeats its request, and each one takes at most one step from the committed configuration.  No other state
is needed, so any process may crash at any step.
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
"""Marks a member in `Configuration.departed` that an operator has removed.  Other members have their `role_of`."""
# The action that gives a departed member its `role_of` again.  Any other role is that of a learner.
_RESTORING: Final = {b"add": Action.ADD, b"witness": Action.WITNESS}
_SILENT_TIMEOUTS: Final = 3  # A directory counts as lost once it has not answered for so many election timeouts.


class Step(NamedTuple):
    """The answer to a request: its state, the reason to show to the operator, and a change to begin now, if any."""

    state: JoinState
    reason: str = ""
    change: Change | None = None


_CHANGING: Final = Step(JoinState.WAITING, "a membership change is in progress")
# `Membership` pins the caller's directory with whatever change a join makes.  To do only that, add nobody.
_PIN_DIRECTORY: Final = _CHANGING._replace(change=Change(Action.ADD, ids=()))
_OBSERVING: Final = Step(JoinState.WAITING, "the leader checks whether the previous data directory still answers")


def role_of(configuration: Configuration, id: Id) -> bytes:
    """Return the name of the action that would add a node in the role that this member has."""
    if id in configuration.witnesses:
        return b"witness"
    return b"add" if id in configuration.voters or id in configuration.joining else b"learn"


class Replacement:
    """Chooses the next step of a join or a replacement.  Only the loop's thread calls it, on the leader."""

    def __init__(self, context: Context, liveness: Liveness) -> None:
        self._group = context.group
        self._raft = context.raft
        self._node = context.node
        self._liveness = liveness
        self._timeout_us = liveness.timeout_us

    def join(self, id: Id, directory_id: bytes) -> Step:
        """Return the next step for a node that asks to be a member with this data directory."""
        current = self._raft.configuration
        if self._is_changing():
            return _CHANGING
        known_as = as_known(id, current.members())
        if known_as != id:  # The ids 1 and "1" would look alike to an operator.
            raise InvalidArgument(f"the group knows this node as {known_as!r}, not as {id!r}")
        if id not in current.members():
            return self._add(id)
        pinned = current.directory_ids.get(id)
        if pinned == directory_id:
            return Step(JoinState.ADMITTED)
        if pinned is None and id in current.learners:
            # An operator has added the id, and the first directory to turn up gets it.  Even if another process runs
            # under this id, no quorum relies on it: a learner does not vote, and is promoted only once it is pinned.
            return _PIN_DIRECTORY
        # Another process may run under this id, and must not be displaced.  Wake the group, so that it would be heard.
        self._raft.unquiesce()
        alone_us = self._node.alone_us(id)  # For how long only the caller was heard under this id.
        if alone_us < self._timeout_us:
            return _OBSERVING._replace(state=JoinState.TAKEN)
        if pinned is None:  # An initial member that has missed the bootstrap has no old directory to remove.
            return _PIN_DIRECTORY
        if alone_us < _SILENT_TIMEOUTS * self._timeout_us:
            return _OBSERVING
        return self._vacate(id)

    def renew(self, id: Id) -> Step:
        """Return the next step for an operator who wants to open a member's id to a new directory.

        Nothing changes if its present directory answers, so the request can safely be repeated.
        """
        raft = self._raft
        current = raft.configuration
        if self._is_changing():
            return _CHANGING
        if id not in current.members():
            if str(id) not in current.departed:
                raise InvalidArgument(f"{id} is not a member of group {self._group}")
            return self._add(id)
        if id == raft.id or id not in current.directory_ids:
            return Step(JoinState.ADMITTED)  # It is evidently alive, or is open to any directory already.
        probe = self._liveness.probe(id)
        if id in self._liveness.answering(probe.began):
            self._liveness.end(id)
            return Step(JoinState.ADMITTED)
        if probe.lasted < _SILENT_TIMEOUTS * self._timeout_us:
            return _OBSERVING
        self._liveness.end(id)
        return self._vacate(id)

    def _is_changing(self) -> bool:
        raft = self._raft
        return raft.commit < raft.configuration_index or bool(raft.configuration.outgoing)

    def _add(self, id: Id) -> Step:
        """Add the node in the role that its id had before.  A new id becomes a voter."""
        role = self._raft.configuration.departed.get(str(id), b"add")
        if role == REMOVED:  # Otherwise a supervisor that restarts the node would undo the removal.
            raise InvalidArgument(f"an operator removed {id}; to admit it again, run: raftplug members add {id}")
        action = _RESTORING.get(role, Action.LEARN)
        return _CHANGING._replace(change=Change(action, (id,)))

    def _vacate(self, id: Id) -> Step:
        """Remove the member, if the others can commit that: an uncommitted removal would raise the quorum."""
        raft = self._raft
        others = self._liveness.answering(raft.now - self._timeout_us) - {id}
        if not raft.configuration.has_quorum(others):
            return Step(JoinState.WAITING, f"the reachable members do not form a quorum without {id}")
        _logger.warning("group %s: the data directory of %s does not answer, and is replaced", self._group, id)
        return _CHANGING._replace(change=Change(Action.VACATE, (id,)))
