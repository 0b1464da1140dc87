"""The leader's side of an automatic join, and of replacing a member's data directory while keeping its id.

A node with a new directory has forgotten its votes and its log, so it must not simply resume its old membership.
Instead, it is removed and then added as a new member:

1. Once the old directory has been silent long enough, remove the member, and record its role in
   `Configuration.departed`.
2. Once the removal is committed, add the id as a learner.  If it was a voter, Raft promotes it when it has caught up.
3. Once a committed configuration names the new directory, admit the node.  Until then, the node ignores the group.

A directory is *pinned* once the configuration records it as its member's directory (see `directory_ids`).

The caller repeats its request, and each request takes at most one step, based on the committed configuration.  No other
state is needed, so any process may crash at any step.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final, NamedTuple

from raftplug.base.ids import Id, as_known
from raftplug.errors import InvalidArgument
from raftplug.replica.environment import Context
from raftplug.replica.members.liveness import Liveness
from raftplug.wire.administration import Action, Change, JoinState

if TYPE_CHECKING:
    from raftplug.core import Configuration

_logger = logging.getLogger("raftplug")
REMOVED: Final = b"removed"
"""The `Configuration.departed` value of a member that an operator removed.  Others have their `role_of` value."""
# Maps a departed member's `role_of` value to the action that restores the role.  Any other value means a learner.
_RESTORING: Final = {b"add": Action.ADD, b"witness": Action.WITNESS}
_SILENT_TIMEOUTS: Final = 3  # Election timeouts of silence after which a data directory counts as lost.


class Decision(NamedTuple):
    """The response to a request: its state, a reason to show the operator, and any change to start now."""

    state: JoinState
    reason: str = ""
    change: Change | None = None


_CHANGING: Final = Decision(JoinState.WAITING, "a membership change is in progress")
# `Membership` logs the caller's directory id with any change that a join makes.  To log only the id, add no members.
_PIN_DIRECTORY: Final = _CHANGING._replace(change=Change(Action.ADD, ids=()))
_OBSERVING: Final = Decision(JoinState.WAITING, "the leader checks whether the previous data directory still answers")


def role_of(configuration: Configuration, id: Id) -> bytes:
    """Return a member's role as the name of the membership action that would restore it after a removal."""
    if id in configuration.witnesses:
        return b"witness"
    return b"add" if id in configuration.voters or id in configuration.joining else b"learn"


class Replacement:
    """Chooses the next step of a join or a directory replacement.  Leader only; event loop thread only."""

    def __init__(self, context: Context, liveness: Liveness) -> None:
        self._group = context.group
        self._raft = context.raft
        self._node = context.node
        self._liveness = liveness
        self._timeout_us = liveness.timeout_us

    def join(self, id: Id, directory_id: bytes) -> Decision:
        """Return the next step for node `id`, which asks to be a member with the data directory `directory_id`.

        The node repeats its request until it is admitted.  An unknown id is added to the group.  If the id belongs to a
        member with another directory, and that directory stays silent, the member is removed and then added again.
        """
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
            return Decision(JoinState.ADMITTED)
        if pinned is None and id in current.learners:
            # An operator has added this learner, and no directory is logged for it yet, so log the caller's.  That is
            # safe even if another process uses the same id: a learner does not vote, and is promoted only once its
            # directory id is logged.
            return _PIN_DIRECTORY
        # Another process may be running with this id, and must not be displaced.  Wake the group, so that any such
        # process responds.
        self._raft.unquiesce()
        alone_us = self._node.alone_us(id)  # How long the caller has been the only process heard with this id.
        if alone_us < self._timeout_us:
            return _OBSERVING._replace(state=JoinState.TAKEN)
        # No directory was ever logged for this member, because it missed the bootstrap.  So it need not be removed
        # first: just log the caller's directory.
        if pinned is None:
            return _PIN_DIRECTORY
        if alone_us < _SILENT_TIMEOUTS * self._timeout_us:
            return _OBSERVING
        return self._vacate(id)

    def renew(self, id: Id) -> Decision:
        """Return the next step of an operator's request to let a new data directory take over a member's id.

        Nothing changes if the member's current directory responds, so the request can safely be repeated.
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
            # There is nothing to replace.  Either the member is this leader, whose directory evidently works, or no
            # directory is logged for the member, so that any directory can take its id.
            return Decision(JoinState.ADMITTED)
        probe = self._liveness.probe(id)
        if id in self._liveness.answering(probe.began):
            self._liveness.end(id)
            return Decision(JoinState.ADMITTED)
        if probe.lasted < _SILENT_TIMEOUTS * self._timeout_us:
            return _OBSERVING
        self._liveness.end(id)
        return self._vacate(id)

    def _is_changing(self) -> bool:
        raft = self._raft
        return raft.commit < raft.configuration_index or bool(raft.configuration.outgoing)

    def _add(self, id: Id) -> Decision:
        """Add the node in the role that its id had before.  A new id becomes a voter."""
        role = self._raft.configuration.departed.get(str(id), b"add")
        # Refuse a node that an operator removed.  Otherwise it would rejoin whenever a supervisor restarts it.
        if role == REMOVED:
            raise InvalidArgument(f"an operator removed {id}; to admit it again, run: raftplug members add {id}")
        action = _RESTORING.get(role, Action.LEARN)
        return _CHANGING._replace(change=Change(action, (id,)))

    def _vacate(self, id: Id) -> Decision:
        """Return the step that removes the member, or wait if the other members could not commit the removal.

        A removal takes effect as soon as it is logged.  If it stayed uncommitted, a quorum would be harder to reach
        than before: the group would need a majority both of the old voters and of the remaining ones.
        """
        raft = self._raft
        others = self._liveness.answering(raft.now - self._timeout_us) - {id}
        if not raft.configuration.has_quorum(others):
            return Decision(JoinState.WAITING, f"the reachable members do not form a quorum without {id}")
        _logger.warning("group %s: the data directory of %s does not answer, and is replaced", self._group, id)
        return _CHANGING._replace(change=Change(Action.VACATE, (id,)))
