"""The leader's part: it seals its outcomes, grants and revokes, releases reserved entries, and hands over."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

from raftplug._base.constants import CONFIGURATION, LEADER, NEVER
from raftplug._base.constants import SEAL as SEAL_ENTRY
from raftplug._base.ids import Id
from raftplug._base.protocol import HAS_SEALS, HAS_SHAPES, KEEPS_VALUES
from raftplug._base.statuses import Status
from raftplug._machine.fingerprint import STABLE, Code
from raftplug.replica.agreement.entries import Act, Seal, Sums
from raftplug.replica.agreement.healing import PATIENCE_TIMEOUTS, Healing
from raftplug.replica.agreement.reports import Report, Reports
from raftplug.replica.agreement.seals import Grant
from raftplug.replica.agreement.verifier import Verifier
from raftplug.replica.environment import Context
from raftplug.replica.leader.stuck import heard
from raftplug.replica.leader.upgrades import Upgrades

if TYPE_CHECKING:
    from raftplug.core import Configuration, Leadership, Proposals, Versions

_logger = logging.getLogger("raftplug")
_SEAL_ENTRIES: Final = 4_096  # Under a grant, a seal follows so many entries …
_SEAL_HEARTBEATS: Final = 20  # … or so long a time of writing …
_PAUSE_HEARTBEATS: Final = 2  # … or such a pause; for a stable machine, only the first.
_YIELD_TIMEOUTS: Final = 20  # Election timeouts that writes wait for a successor with the majority's code.


class Sealer:
    """Only the loop's thread uses it.

    Args:
        has_requests: whether requests are held for a leader.

    Attributes:
        due: when `turn` is, µs.
        is_blocked: whether this leader's next entry is reserved to other code, and no member helps.
    """

    def __init__(
        self,
        context: Context,
        *,
        verifier: Verifier,
        reports: Reports,
        healing: Healing,
        leadership: Leadership,
        proposals: Proposals,
        upgrades: Upgrades,
        versions: Versions,
        has_requests: Callable[[], bool],
    ) -> None:
        self.due = NEVER
        self.is_blocked = False
        self._context, self._raft = context, context.raft
        self._verifier, self._trail, self._seals = verifier, verifier.trail, verifier.seals
        self._reports, self._healing, self._leadership, self._proposals = reports, healing, leadership, proposals
        self._upgrades, self._versions, self._has_requests = upgrades, versions, has_requests
        self._heartbeat_us = 1000 * context.settings.heartbeat_ms
        self._election_us = 1000 * context.settings.election_timeout_ms
        self._term = self._elected_at = self._transfers = self._ask_at = 0
        self._appended = 0  # The position of this leader's last SEAL entry, or the end of the log at its election.
        self._grant: Grant | None = None  # As of the end of this leader's log.
        self._paused_at: int | None = None  # Since when this leader cannot go on.
        self._seal_at = self._look_at = NEVER
        self._looked = 0  # `Trail.changed` at the last look for a pause.
        self._batch = 0, 0  # The index and the time up to which further jobs share the next seal.

    def start(self) -> None:
        """The stored state is loaded."""
        self._admit(self._seals.newest_grant(), False)

    def _admit(self, grant: Grant | None, may_execute: bool) -> None:
        """Let the leader take proposals: any leader if they fall under its grant, else this one if it executes them."""
        is_own = grant is None or (grant.is_open and grant.code.id == self._verifier.code.id)
        self._leadership.open_term = NEVER if is_own else self._raft.term if may_execute else 0

    def notice(self) -> None:
        """The state has reached `Trail.alarm`, or has a digest that all replicas take."""
        if self._raft.role == LEADER:
            self.due = min(self.due, self._seal_due(self._raft.now))
            self._context.touch()

    def turn(self, now: int) -> None:
        """Do what is due, after `Verifier.update` and before any other entry of a new leader."""
        raft, verifier = self._raft, self._verifier
        verifier.continues_at = self._trail.last if self._extends_batch(now) else 0
        self.due, self._trail.alarm, verifier.executes_in = NEVER, NEVER, 0
        if raft.role != LEADER:
            self.is_blocked = False
            if self._seals.last:
                self._admit(self._seals.grant, False)
            return
        if raft.term != self._term:
            self._term, self._elected_at, self._appended, self._paused_at = raft.term, now, raft.log.last_index, None
            self._grant, self._seal_at = self._seals.newest_grant(), NEVER
        if raft.transferee is not None or self._trail.last < raft.log.base_index:
            self.due = now + self._heartbeat_us
        elif self._grant is None:
            self._begin(now)
        else:
            self._lead(now, self._grant)
            if raft.transferee is None and not self._upgrades.reach_rules() and not raft.quiesced:
                self.due = min(self.due, self._heartbeat_after(now))

    def _begin(self, now: int) -> None:
        """Log the first SEAL entry, once every member knows them, and this machine has proved to fit the log."""
        raft = self._raft
        self._admit(None, False)
        if self._context.node.protocol_of(raft.id) and not raft.quiesced:
            self.due = self._heartbeat_after(now)
        if self._versions.is_held or not self._context.standing.may_lead:
            return
        if not self._upgrades.is_known(HAS_SEALS):
            if self._upgrades.waits_for_seals():
                self._leadership.open_term = 0
            return
        has_state = self._upgrades.has_state()
        if has_state and self._trail.last < self._appended:
            return
        self._upgrades.begin_epoch()
        self._upgrades.reach(HAS_SEALS)
        self._upgrades.reach_rules()
        self._append(Act.REVOKE if self._verifier.is_cautious() else Act.GRANT)
        if has_state:
            self._append(Act.COMPARE)
        self._admit(self._grant, False)

    def _lead(self, now: int, grant: Grant) -> None:
        verifier, trail, seals, reports = self._verifier, self._trail, self._seals, self._reports.current()
        own = verifier.code.id
        # Guard: no grant while members differ.
        is_uniform = not verifier.is_cautious() and all(r.code == own and not r.is_cautious for r in reports.values())
        # Leave: nor while a voter stops.  Its report lasts for this term, and its silence counts in later ones.
        is_uniform = is_uniform and not verifier.is_leaving and not self._has_leaving_witness()
        is_current = verifier.identity.is_current(grant.code, *self._earlier_releases())
        if grant.is_open and not (is_uniform and grant.code.id == own and is_current):
            grant = self._append(Act.REVOKE)
        is_aware = grant.is_open or self._is_aware(now, reports)
        majority = self._other_majority(now, reports)
        self._admit(grant, is_aware and not majority and verifier.needed is None and not self.is_blocked)
        if seals.scanned < self._appended or not (trail.verified or verifier.needed):
            self.due = self._heartbeat_after(now)
        elif verifier.needed is not None:
            self._get_help(now, self._healing.is_stranded, lambda each: each.proven > verifier.proven())
        elif seals.pending:
            self.due = now + self._heartbeat_us
        elif verifier.continues_at:
            self.due, verifier.executes_in = self._heartbeat_after(now), self._term
        elif trail.changed > trail.verified and trail.changed >= seals.waived:
            self._seal(now)
        elif verifier.is_reserved(change := verifier.next_change()):
            self._admit(grant, False)
            if not self._release():
                self.is_blocked = self._get_help(now, True, lambda r: r.code == grant.code.id or r.proven >= change)
        elif self._context.standing.has(Status.HELD) and not trail.is_granted:
            # A member without the mark decides by executing the entry, which it may only do as the leader.
            self._hand_over(now, lambda each: each.proven >= trail.last)
        elif not seals.is_unordered and (verifier.is_unordered or any(r.is_unordered for r in reports.values())):
            self._append(Act.SEAL, is_unordered=True)
        elif is_uniform and is_aware and verifier.is_proven and change > grant.end and self._are_all_here(reports):
            self._admit(self._append(Act.GRANT), True)
        elif majority and verifier.is_proven and not self._proposals.pending and change > grant.end:
            # Yield: what this code executed now, most members could not reproduce.
            if change <= self._raft.applicable() or self._has_requests():
                self._hand_over(now, lambda each: (each.code, each.is_wary) == majority and each.proven >= seals.sealed)
        else:
            self.is_blocked, trail.alarm = False, trail.changed + 1
            verifier.executes_in = self._term if is_aware else 0
            if is_uniform or self._other_majority(0, reports) is None:
                self._paused_at = None

    def _append(
        self, act: Act, sums: Sums | None = None, code: Code | None = None, is_unordered: bool = False
    ) -> Grant:
        if act is Act.GRANT:
            code = self._verifier.identity.to_grant(*self._earlier_releases())
        seal = Seal(act, code or self._verifier.code, sums or Sums(), is_unordered)
        self._appended = self._raft.propose(SEAL_ENTRY, seal.encode())
        self._grant = (self._grant or Grant()).after(self._appended, seal)
        self.due, self.is_blocked = self._heartbeat_after(self._raft.now), False
        return self._grant

    def _earlier_releases(self) -> tuple[bool, bool]:
        """Return whether a member runs a release up to 0.4.0, and whether one runs a release up to 0.5.0."""
        return self._upgrades.is_missing(HAS_SHAPES), self._upgrades.is_missing(KEEPS_VALUES)

    def _heartbeat_after(self, now: int, count: int = 1) -> int:
        return (now // self._heartbeat_us + count) * self._heartbeat_us

    # -- sealing -----------------------------------------------------------------------------------------------------

    def _extends_batch(self, now: int) -> bool:
        """Batch: whether another job precedes the seal.  With a commit after each job, a backlog might never shrink."""
        raft, trail, verifier = self._raft, self._trail, self._verifier
        if verifier.executes_in != raft.term or verifier.is_proven or trail.compared > trail.verified:
            return False
        if trail.changed == trail.verified or any(map(self._context.standing.has, (Status.HELD, Status.STOPPING))):
            return False
        if not verifier.continues_at:
            self._batch = raft.applicable(), now + self._heartbeat_us
        (last, until), change = self._batch, verifier.next_change()
        has_time = now < until or trail.last == verifier.continues_at  # That job may be running already.
        return change <= last and not verifier.is_reserved(change) and has_time

    def _seal(self, now: int) -> None:
        trail, verifier = self._trail, self._verifier
        self.due = self._seal_due(now)
        if self.due <= now:
            index = trail.compared if trail.is_granted and trail.compared > trail.verified else trail.changed
            is_unordered = verifier.is_unordered or any(each.is_unordered for each in self._reports.current().values())
            self._append(Act.SEAL, Sums(*trail.sums_at(index)), verifier.author(index), is_unordered)
            self._seal_at = trail.alarm = NEVER

    def _seal_due(self, now: int) -> int:
        """When to seal the present state; also sets the alarm for an earlier time."""
        trail = self._trail
        trail.alarm = trail.verified + _SEAL_ENTRIES
        if not trail.is_granted or trail.compared > trail.verified or trail.changed >= trail.alarm:
            return 0
        if self._verifier.code.id == STABLE:
            return NEVER
        if self._seal_at == NEVER:
            self._seal_at, self._look_at, self._looked = now + _SEAL_HEARTBEATS * self._heartbeat_us, now, 0
        if now >= self._look_at and trail.changed != self._looked:
            self._looked = trail.changed
            self._look_at = self._heartbeat_after(now, _PAUSE_HEARTBEATS)
        return min(self._seal_at, self._look_at)

    # -- the members -------------------------------------------------------------------------------------------------

    def _is_aware(self, now: int, reports: dict[Id, Report]) -> bool:
        """Whether every member that runs has told its code in this term, or has had the time to."""
        missing = [id for id in self._reports.others() if id not in reports and not self._context.node.is_lost(id)]
        if not missing or now >= self._elected_at + self._election_us:
            return True
        self._ask(now, missing)
        return False

    def _are_all_here(self, reports: dict[Id, Report]) -> bool:
        """Whether no voter can be away after a clean stop that another leader knew of."""
        configuration, is_lost = self._raft.configuration, self._context.node.is_lost
        others = {*configuration.voters, *configuration.outgoing} - {self._raft.id}
        is_here = (not is_lost(id) if id in configuration.witnesses else id in reports for id in others)
        return self._verifier.code.id == STABLE or all(is_here)

    def _has_leaving_witness(self) -> bool:
        """Whether the last known process of a witness has announced its stop."""
        node, leaving = self._context.node, self._reports.leaving
        return any(id in leaving and leaving[id] == node.nonce_of(id) for id in self._raft.configuration.witnesses)

    def _other_majority(self, now: int, reports: dict[Id, Report]) -> tuple[bytes, bool] | None:
        """The code of most voters, and whether they are wary, unless this leader is one of them or has waited in vain.

        Of two halves, that with the newer code counts.  A voter that is away counts for the last code that it is known
        to have run, if a present one runs that too.
        """
        if not reports or (
            self._paused_at is not None and now >= self._paused_at + _YIELD_TIMEOUTS * self._election_us
        ):
            return None
        configuration, verifier = self._raft.configuration, self._verifier
        voters = [id for id in configuration.voters if configuration.may_lead(id)]
        able = {id: reports[id] for id in voters if id in reports and not self._context.node.is_lost(id)}
        away = [code for id, (_, code) in self._reports.codes.items() if id in voters and id not in able]
        for (code, is_wary), here in Counter((r.code, r.is_wary) for r in able.values() if not r.is_stranded).items():
            count = here + (code != verifier.code.id) * away.count(code)
            is_newer = code != verifier.code.id == self._seals.grant.code.id
            if 2 * count + is_newer > len(voters) and (code != verifier.code.id or is_wary > bool(verifier.wary_until)):
                return code, is_wary
        return None

    def _ask(self, now: int, members: list[Id]) -> None:
        if now >= self._ask_at:
            self._ask_at = now + (self._election_us if self.is_blocked else self._heartbeat_us)
            self._reports.ask(members)
        self.due = min(self.due, self._ask_at)

    def _hand_over(self, now: int, is_fit: Callable[[Report], bool]) -> bool:
        """Hand over to a voter that can go on; returns whether there is one."""
        if self._paused_at is None:
            self._paused_at, self._ask_at = now, now
        self._ask(now, self._reports.others())
        reports = self._reports.current(max(self._paused_at, now - self._election_us))
        fit = [id for id, each in reports.items() if each.may_lead and is_fit(each)]
        fit = [id for id in heard(self._raft, now - self._election_us, ()) if id in fit]
        if fit:  # Each in its turn: one may be unable to win.
            self._transfers += 1
            self._raft.transfer(fit[self._transfers % len(fit)])
        return bool(fit)

    def _get_help(self, now: int, is_stranded: bool, is_fit: Callable[[Report], bool]) -> bool:
        """This leader cannot go on: hand over, or waive if an operator asks for it.  Returns whether nothing helps."""
        if self._hand_over(now, is_fit) or not is_stranded:
            return False
        if self._reports.others() and now < (self._paused_at or 0) + PATIENCE_TIMEOUTS * self._election_us:
            return False
        reports = self._reports.current(now - 2 * self._election_us).values()
        if not (self._context.settings.accept_changed_outcomes or any(each.accepts for each in reports)):
            return True
        text = "group %s: accept_changed_outcomes replaces the outcomes after entry %d by those of %s"
        _logger.warning(text, self._context.group, self._trail.verified, self._verifier.code.label)
        self._append(Act.WAIVE)
        return False

    def _release(self) -> bool:
        """Release: seal the furthest state that a member has shown under the revoked grant, and free the rest.

        Returns False unless every data directory that may have executed reserved entries can tell how far it got.
        """
        grant, shown = self._seals.grant, list[Sums | None]()
        for configuration in self._configurations():
            for id in configuration.members():
                if id not in configuration.witnesses:
                    shown.append(self._shown_by(id, configuration.directory_ids.get(id), grant))
        if None in shown:
            return False
        furthest = max(filter(None, shown))
        if self._trail.verified < furthest.index < grant.end:
            self._append(Act.SEAL, furthest, grant.code)
        self._append(Act.RELEASE)
        return True

    def _shown_by(self, id: Id, directory_id: bytes | None, grant: Grant) -> Sums | None:
        if id == self._raft.id:
            return self._verifier.shown() if directory_id in (None, self._raft.directory_id) else None
        found = self._reports.heard.get(id)
        if found is None or found.report.revoked != grant.end or directory_id not in (None, found.directory_id):
            return None
        return Sums(*found.report.shown) if found.report.shown else None

    def _configurations(self) -> Iterator[Configuration]:
        """Those from the applied index on."""
        at = self._trail.last
        while at:
            yield self._raft.configuration_at(at)
            at = self._raft.log.find(CONFIGURATION, at + 1)
