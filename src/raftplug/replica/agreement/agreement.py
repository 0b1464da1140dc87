"""The driver's view of the agreement on outcomes: one turn for its parts, and what `status` says of them."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final

from raftplug._base.constants import LEADER, NEVER, REPORT
from raftplug._base.ids import Id
from raftplug._base.statuses import Status
from raftplug._compat.vote import Vote
from raftplug.errors import Diverged, MachineFailed
from raftplug.problems import Problem
from raftplug.replica.agreement.departure import Departure
from raftplug.replica.agreement.divergences import Divergences
from raftplug.replica.agreement.healing import Healing
from raftplug.replica.agreement.reports import Reports
from raftplug.replica.agreement.sealer import Sealer
from raftplug.replica.agreement.verifier import Verifier
from raftplug.replica.apply.replay import Replay
from raftplug.replica.environment import Context
from raftplug.replica.snapshots.compaction import Compaction
from raftplug.replica.snapshots.donor import Donor

_logger = logging.getLogger("raftplug")
_EQUAL_CODE: Final = (
    "This node runs that code, so the state machine is not deterministic, its environment has changed, or `renamed` "
    "has put it in the place of another machine. Start any member that is down, restore that environment, or undo the "
    "renaming. To give up those outcomes instead, start the nodes once with the setting accept_changed_outcomes."
)
_UNLOADED: Final = (
    "Start this node with code that can load the state, such as the named one. If this node has the newer code, roll "
    "it back and correct the edit; otherwise complete the rollout."
)


class Agreement:
    """Only the loop's thread uses it.

    Args:
        stop: see `Failure.stop`.

    Attributes:
        problem: names the code without which this replica cannot go on; None while it can.
    """

    def __init__(
        self,
        context: Context,
        *,
        verifier: Verifier,
        reports: Reports,
        sealer: Sealer,
        healing: Healing,
        donor: Donor,
        divergences: Divergences,
        replay: Replay,
        compaction: Compaction,
        stop: Callable[[BaseException], None],
    ) -> None:
        self.verifier, self.reports, self.sealer = verifier, reports, sealer
        self.departure = Departure(context, verifier, reports)
        self.vote = Vote(context, divergences, verifier, replay, compaction)
        self.problem: Problem | None = None
        self._context, self._raft, self._standing = context, context.raft, context.standing
        self._healing, self._divergences, self._replay = healing, divergences, replay
        self._compaction, self._donor, self._stop = compaction, donor, stop
        self._seen: tuple[Any, ...] = ()  # What the last turn has dealt with.
        self._news: tuple[Any, ...] = ()  # What the leader was last told …
        self._told_from = 0  # … in the questions from this number on.
        self._tell_at = NEVER
        self._known = 0, NEVER  # The term whose leader knows this replica's code, and its last index by then.

    def loaded(self, index: int, data: Any) -> None:
        """The state was replaced: see `Verifier.load`."""
        self._healing.loaded(index)
        self.vote.forget_own()
        self.verifier.load(index, data)
        self.verifier.update()
        self._healing.save(index)

    def receive(self, source: Id, nonce: int, kind: int, body: bytes, directory_id: bytes | None) -> None:
        """Take a REPORT or DIGESTS item.  Raises MalformedMessage."""
        if kind == REPORT and self._is_active():
            self.verifier.update()
            self.reports.receive(source, nonce, directory_id, body)
        elif kind == REPORT and self.verifier.is_leaving and self._standing.is_witness:
            self.reports.receive(source, nonce, directory_id, body)
        elif kind != REPORT:
            self.vote.receive(source, body)

    def _is_active(self) -> bool:
        return self._standing.may_vote and self._standing.is_witness is False

    def _present(self) -> tuple[Any, ...]:
        raft, verifier, trail = self._raft, self.verifier, self.verifier.trail
        progress = bool(trail.verified) if trail.is_granted else (trail.last, trail.verified, verifier.seals.scanned)
        return raft.term, raft.leader, progress, verifier.needed, verifier.is_unordered

    def deadline(self) -> int:
        """When `turn` is due: µs."""
        if not self._is_active():
            return NEVER
        if self._seen != self._present():
            return 0
        parts = min(self.vote.deadline(), self.sealer.due, self._healing.due, self._compaction.deadline())
        return min(parts, self._donor.deadline(), self._tell_at, self.verifier.wary_until or NEVER)

    def turn(self, now: int) -> None:
        """Do what is due.  Raises as `Failure.stop`."""
        verifier = self.verifier
        if not self._is_active():
            return
        if now >= verifier.wary_until:
            verifier.wary_until = 0
        verifier.update()
        self.vote.turn(now)
        self._healing.turn(now)
        self.sealer.turn(now)
        if not verifier.trail.is_granted:
            verifier.update()
        if self.problem or self._healing.is_stranded or self.sealer.is_blocked:
            self._ask_for_code()
        if verifier.trail.verified:
            self._tell_leader(now)
        self._compaction.turn(now)
        self._donor.turn(now)
        self._seen = self._present()

    def _tell_leader(self, now: int) -> None:
        """Repeat this replica's report until the leader has it, unless it has nothing to tell."""
        raft, verifier, reports = self._raft, self.verifier, self.reports
        is_usual = verifier.has_grant() and not verifier.needed and verifier.is_unordered <= verifier.seals.is_unordered
        state = verifier.is_cautious(), bool(verifier.wary_until), verifier.needed, verifier.is_unordered, self.problem
        if self._news[:2] != (raft.term, raft.leader):
            for id in self._divergences.known.keys() - {raft.id, *reports.current()}:
                del self._divergences.known[id]
            if is_usual:
                self._tell_at = NEVER
                return
        if self._news != (news := (raft.term, raft.leader, state, verifier.code)):
            self._news, self._told_from, self._tell_at = news, reports.number + 1, now
        if raft.leader in (None, raft.id):
            self._tell_at = NEVER
        elif reports.answered.get(raft.leader, 0) >= self._told_from:
            self._tell_at = NEVER
            if self._known[0] != raft.term:
                self._known = raft.term, reports.heard[raft.leader].report.last
        elif now >= self._tell_at:
            self._tell_at = now + 1000 * self._context.settings.heartbeat_ms
            reports.ask([raft.leader])

    def _ask_for_code(self) -> None:
        """Stop serving, and name the code that is needed; or go on."""
        context, verifier, own = self._context, self.verifier, self._divergences.own
        before, self.problem = self.problem, None
        is_stranded = self._healing.is_stranded and verifier.needed is not None
        if is_stranded and verifier.needed is not None and own is not None:
            text = f"{own.cause or own}, and no member has a state to copy"
            remedy = _UNLOADED if self._standing.has(Status.UNLOADED) else None if own.is_edit else _EQUAL_CODE
            self.problem = Problem("code_needed", f"needs the code {verifier.needed.label}: {text}", remedy)
        elif self.sealer.is_blocked:
            text = f"it may have answered the callers of entry {verifier.next_change()} and later ones"
            self.problem = Problem("code_needed", f"needs the code {verifier.seals.grant.code.label}: {text}")
        self._standing.change(Status.DIVERGED, is_stranded, self._refusal)
        self._standing.change(Status.BLOCKED, self.problem is not None and not is_stranded, self._refusal)
        if self.problem is None or (context.settings.accept_changed_outcomes and not self.reports.others()):
            return
        # A faulty rollout ends at its first node, where no member could ever help.
        is_replay = own is not None and own.index <= self._replay.until and not context.settings.accept_changed_outcomes
        if not self.reports.others() or (is_replay and not self._healing.is_possible()):
            if not self._compaction.is_at_work():
                self._stop(MachineFailed(str(self._refusal())))
        elif before is None:
            _logger.error("%s", self._refusal())

    def _refusal(self) -> Diverged:
        assert self.problem is not None
        return Diverged(f"group {self._context.group}: {self._raft.id} {self.problem}. {self.problem.remedy}")

    def is_ready(self) -> bool:
        """Whether a rollout may go on: this replica has all outcomes that the leader decided unaware of its code."""
        raft, verifier = self._raft, self.verifier
        if not self._standing.may_write:
            return False
        if self._standing.is_witness:
            return True
        if raft.leader is None or raft.log.term_at(raft.commit) != raft.term:
            return False
        grant = verifier.seals.newest_grant()
        if grant is None or (grant == verifier.seals.grant and verifier.has_grant()):
            return True
        term, index = (raft.term, verifier.seals.sealed) if raft.role == LEADER else self._known
        return term == raft.term and verifier.proven() >= max(index, grant.end)

    def notes(self) -> list[str]:
        """Return the notes for `status`."""
        verifier, notes = self.verifier, []
        if verifier.wary_until:
            notes.append("its state has differed although its code is equal: the state machine is not deterministic")
        elif verifier.variation:
            notes.append(f"{verifier.variation}: the state machine is not deterministic")
        if self._raft.role == LEADER and any(r.code != verifier.code.id for r in self.reports.current().values()):
            notes.append("the members run different code, so each answer waits for a second commit")
        elif self._raft.role == LEADER and verifier.trail.verified and not verifier.seals.grant.is_open:
            away = [id for id in self._raft.configuration.voters if self._context.node.is_lost(id)]
            notes += [f"{id} is away, so each answer waits for a second commit" for id in away]
        return notes
