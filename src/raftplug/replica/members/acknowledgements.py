"""Tracks, on the leader, which voters keep up with the log.

A voter that answers heartbeats may still be storing nothing: its disk may hang, large frames may not reach it, or it
may be downloading a snapshot.  So at each heartbeat, the leader records the commit index for each voter that is behind
it, and measures how long the voter takes to reach that index.  Only committed entries count, so even if all disks are
slow, a quorum is never reported as late.

This is used only for status reports.  No vote, commit or read depends on it.
"""

from __future__ import annotations

from typing import NamedTuple

from raftplug.base.constants import INSTALL, LEADER, STUCK_TIMEOUTS
from raftplug.base.ids import Id
from raftplug.replica.environment import Context


class _Awaited(NamedTuple):
    """An acknowledgement that the leader is waiting for from one member.

    Attributes:
        up_to: the log index that the member must acknowledge.
        due: the time after which the acknowledgement is late, µs.
        was_late: whether the member's previous acknowledgement was late, which means that it is still catching up.
    """

    up_to: int
    due: int
    was_late: bool


class Acknowledgements:
    """Finds the members that do not acknowledge the entries that the others have committed."""

    def __init__(self, context: Context) -> None:
        self._raft = context.raft
        # A member counts as late only after `STUCK_TIMEOUTS` election timeouts, so that a brief slowdown does not show
        # up in the status report.  A leader's own disk may hang for the same time before the leader resigns.
        self._allowed_lag_us = 1000 * STUCK_TIMEOUTS * context.settings.election_timeout_ms
        self._term = 0
        self._awaited: dict[Id, _Awaited] = {}

    def observe(self, now: int) -> None:
        """Record the index that each lagging member must acknowledge, and its deadline.

        Call this at each heartbeat unless the group is quiesced.  `now` is in µs.
        """
        raft = self._raft
        if raft.role != LEADER:
            return
        # Discard the records of an earlier term: Raft has reset each member's progress since then.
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
        """Return the members that lag too much to be relied on for a commit.  Empty unless this replica leads."""
        return [id for id in self._raft.progress if self._is_overdue(id)]

    def _is_overdue(self, id: Id) -> bool:
        """Return whether member `id` has lost entries, needs a snapshot, or is slow to acknowledge committed ones."""
        raft = self._raft
        progress = raft.progress[id]
        if progress.lost:
            return True  # It has lost entries that it had acknowledged.
        if progress.match >= raft.commit:
            return False
        if progress.state == INSTALL:
            return True  # It cannot store entries until it has the snapshot.
        awaited = self._awaited.get(id)
        if awaited is None or raft.term != self._term:
            return False
        return awaited.was_late or (progress.match < awaited.up_to and raft.now > awaited.due)
