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

from raftplug.errors import InvalidArgument
from raftplug.ids import Id, as_known
from raftplug.replica.environment import Context

if TYPE_CHECKING:
    from raftplug.core import Configuration

_logger = logging.getLogger("raftplug")
ADMITTED: Final = "admitted"
WAITING: Final = "waiting"
TAKEN: Final = "taken"
"""Another process was just heard under the id."""
REMOVED: Final = b"removed"
"""In `Configuration.departed`: by an operator.  The other notes are the action that restores the member's role."""
_SILENT_TIMEOUTS: Final = 3


class Step(NamedTuple):
    """The state of a request, its reason, and the action of `membership.plan` to take now, if any."""

    state: str
    reason: str = ""
    action: str | None = None


class _Probe(NamedTuple):
    term: int
    began: int
    asked: int


_CHANGING: Final = Step(WAITING, "a membership change is in progress")
_OBSERVING: Final = Step(WAITING, "the leader checks whether the previous data directory still answers")


def role_of(configuration: Configuration, id: Id) -> bytes:
    """The action that adds a node in the role that this member has."""
    if id in configuration.witnesses:
        return b"witness"
    return b"add" if id in configuration.voters or id in configuration.joining else b"learn"


class Replacement:
    """Chooses the next step.  The loop's thread calls it, on the leader.

    Args:
        context: see `Context`.
    """

    def __init__(self, context: Context) -> None:
        self._group = context.group
        self._raft = context.raft
        self._node = context.node
        self._timeout_us = 1000 * context.settings.election_timeout_ms
        self._probes: dict[Id, _Probe] = {}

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
            return Step(ADMITTED)
        if known is None and id in now.learners:  # An operator has added it.
            return _CHANGING._replace(action="pin")
        self._raft.unquiesce()
        alone_us = self._node.alone_us(id)
        if alone_us < self._timeout_us:
            return _OBSERVING._replace(state=TAKEN)
        if known is None:  # A first member that starts late.
            return _CHANGING._replace(action="pin")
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
            return Step(ADMITTED)
        raft.unquiesce()
        recent = raft.now - 2 * self._timeout_us
        self._probes = {id: each for id, each in self._probes.items() if each.term == raft.term and each.asked > recent}
        probe, progress = self._probes.pop(id, _Probe(raft.term, raft.now, raft.now)), raft.progress[id]
        if progress.contact > probe.began and self._node.directory_of(id) == now.directory_ids[id]:
            return Step(ADMITTED)
        if raft.now - probe.began >= _SILENT_TIMEOUTS * self._timeout_us:
            return self._vacate(id)
        self._probes[id] = probe._replace(asked=raft.now)
        return _OBSERVING

    def _is_changing(self) -> bool:
        raft = self._raft
        return raft.commit < raft.configuration_index or bool(raft.configuration.outgoing)

    def _add(self, id: Id) -> Step:
        note = self._raft.configuration.departed.get(str(id), b"add")
        if note == REMOVED:
            raise InvalidArgument(f"an operator removed {id}; to admit it again, run: raftplug members add {id}")
        return _CHANGING._replace(action=note.decode(errors="replace"))

    def _vacate(self, id: Id) -> Step:
        """Remove the member, if the others can commit that: an uncommitted removal would raise the quorum."""
        raft = self._raft
        heard = {peer for peer, each in raft.progress.items() if raft.now - each.contact < self._timeout_us}
        if not raft.configuration.has_quorum((heard | {raft.id}) - {id}):
            return Step(WAITING, f"the reachable members do not form a quorum without {id}")
        _logger.warning("group %s: the data directory of %s does not answer, and is replaced", self._group, id)
        return _CHANGING._replace(action="vacate")
