"""Leave and Drain: a voter that stops cleanly takes no outcome with it that only an absent member could reproduce.

docs/internals/agreement.md shows why any quorum of such voters can then go on with other code.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from raftplug._base.constants import LEADER, NEVER
from raftplug._base.protocol import HAS_SHAPES
from raftplug._base.statuses import Status
from raftplug._machine.fingerprint import STABLE
from raftplug.replica.agreement.reports import Reports
from raftplug.replica.agreement.verifier import Verifier
from raftplug.replica.environment import Context

_PATIENCE_TIMEOUTS: Final = 10  # Election timeouts that a stop waits for the end of the grant, while a quorum runs.
_ANSWER_HEARTBEATS: Final = 2  # Without a grant, it waits only so long for the leader's answer.


class Phase(Enum):
    """How far the clean stop of a replica is."""

    STAYING = "it does not stop"
    LEAVING = "it waits until the grant has ended, and may campaign for that"
    DRAINING = "it stores no more entries of another leader"
    FREE = "no quorum depends on its state: it is no voter, the only member, or any code has its outcomes"


class Departure:
    """Only the loop's thread uses it."""

    def __init__(self, context: Context, verifier: Verifier, reports: Reports) -> None:
        self.phase = Phase.STAYING
        self._context, self._raft, self._verifier, self._reports = context, context.raft, verifier, reports
        self._began = self._ask_at = 0
        self._first = NEVER  # The number of the first report that announces the stop.

    def step(self, now: int) -> Phase:
        """Begin the stop, or go on with it.  Call it every few milliseconds while it returns LEAVING."""
        raft, verifier = self._raft, self._verifier
        if self.phase is Phase.STAYING:
            voters = {*raft.configuration.voters, *raft.configuration.outgoing}
            is_needed = raft.id in voters and len(raft.configuration.members()) > 1  # Learners show entries too.
            verifier.is_leaving = is_needed and verifier.code.id != STABLE
            self.phase = Phase.LEAVING if verifier.is_leaving else Phase.FREE
            self._began, self._first = now, self._reports.number + 1
            self._context.touch()
        if self.phase is Phase.LEAVING and not self._must_wait(now):
            self.phase = Phase.DRAINING
            if self._context.standing.may_vote and self._context.standing.is_witness is False:
                verifier.drain()
        elif self.phase is Phase.LEAVING and now >= self._ask_at and raft.leader not in (None, raft.id):
            self._ask_at = now + 250 * self._context.settings.heartbeat_ms
            self._reports.ask([raft.leader])
        return self.phase

    def _must_wait(self, now: int) -> bool:
        raft, context, waited_ms = self._raft, self._context, (now - self._began) // 1000
        running = {id for id in raft.configuration.members() if id == raft.id or not context.node.is_lost(id)}
        if waited_ms >= _PATIENCE_TIMEOUTS * context.settings.election_timeout_ms:
            return False
        if not context.standing.may_vote or not raft.configuration.has_quorum(running):
            return False
        is_answered = self._reports.answered.get(raft.leader, 0) >= self._first
        # A witness reads no seals, so the leader answers once the grant has ended.  Earlier releases never do.
        if context.standing.has(Status.WITNESS):
            return not is_answered and not (
                raft.leader is not None and 0 < context.node.protocol_of(raft.leader) < HAS_SHAPES
            )
        if not self._verifier.is_settled():
            return True
        # The leader may have appended a grant before it knew of this stop.
        is_current = is_answered and self._reports.heard[raft.leader].report.last <= raft.log.last_index
        is_late = waited_ms >= _ANSWER_HEARTBEATS * context.settings.heartbeat_ms
        return not (is_current or is_late or raft.role == LEADER or not self._verifier.trail.verified)
