"""A leader's knowledge of which voters keep up with the log.

A voter that answers heartbeats may still store nothing: its disk hangs, large frames do not reach it, or it downloads a
snapshot.  So with each heartbeat the leader notes the commit index for each voter that lacks it, and sees how long the
voter takes to get there.  Only committed entries count, so a group in which all disks are slow has no late quorum.

This serves the status only.  No vote, commit or read depends on it.
"""

from __future__ import annotations

from typing import NamedTuple

from raftplug._base.constants import INSTALL, LEADER, STUCK_TIMEOUTS
from raftplug._base.ids import Id
from raftplug.replica.environment import Context


class _Awaited(NamedTuple):
    """The acknowledgement that a member owes.

    Attributes:
        up_to: the index up to which it is to store the log.
        due: the time after which it is late, µs.
        was_late: whether its previous one was late; then it is still catching up.
    """

    up_to: int
    due: int
    was_late: bool


class Acknowledgements:
    """Finds the members that do not acknowledge the entries that the others have committed."""

    def __init__(self, context: Context) -> None:
        self._raft = context.raft
        # A member may lag for as long as a leader's disk may hang, so that a slow moment does not change the status.
        self._allowed_lag_us = 1000 * STUCK_TIMEOUTS * context.settings.election_timeout_ms
        self._term = 0
        self._awaited: dict[Id, _Awaited] = {}

    def observe(self, now: int) -> None:
        """Note what each member owes.  Call it with each heartbeat of a group that is awake; `now` is in µs."""
        raft = self._raft
        if raft.role != LEADER:
            return
        # What was owed in an earlier term says nothing: Raft has reset each member's progress since.
        before = self._awaited if raft.term == self._term else {}
        self._term = raft.term
        self._awaited = {}
        for id, progress in raft.progress.items():
            awaited = before.get(id)
            if awaited is not None and progress.match < awaited.up_to:
                self._awaited[id] = awaited
            elif progress.match < raft.commit:
                was_late = awaited is not None and now > awaited.due
                self._awaited[id] = _Awaited(raft.commit, now + self._allowed_lag_us, was_late)

    def overdue(self) -> list[Id]:
        """Return the members that a commit could not count on; none unless this replica leads."""
        return [id for id in self._raft.progress if self._is_overdue(id)]

    def _is_overdue(self, id: Id) -> bool:
        raft = self._raft
        progress = raft.progress[id]
        if progress.lost:
            return True  # It has lost entries that it had acknowledged.
        if progress.match >= raft.commit:
            return False
        if progress.state == INSTALL:
            return True  # It stores no entry before it has the snapshot.
        awaited = self._awaited.get(id)
        if awaited is None or raft.term != self._term:
            return False
        return awaited.was_late or (progress.match < awaited.up_to and raft.now > awaited.due)
