"""Compares a replica's outcomes with the seals, and so decides what it may execute and whether it may show its state.

A state is *proven* if each of its entries matched a seal, or was executed by the code that had an open grant for it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from struct import pack
from typing import TYPE_CHECKING, Any, Final

from raftplug._base.constants import CLAIM, LEADER, NEVER, SEAL
from raftplug._base.statuses import Status
from raftplug._machine.fingerprint import STABLE, Code
from raftplug._machine.identity import Identity
from raftplug.errors import Diverged, MalformedMessage
from raftplug.replica.agreement.divergences import Divergence, Divergences
from raftplug.replica.agreement.entries import Act, Seal, Sums, seals_in
from raftplug.replica.agreement.seals import NO_CODE, Seals
from raftplug.replica.apply.replay import Replay, entries_named
from raftplug.replica.environment import Context
from raftplug.replica.skips import Skips
from raftplug.replica.snapshots.compaction import Compaction

if TYPE_CHECKING:
    from raftplug.core import Applier, Trail

_logger = logging.getLogger("raftplug")
_WARY_TIMEOUTS: Final = 600  # Election timeouts without a grant, after equal code has given another state.


class Verifier:
    """Only the loop's thread uses it.

    Args:
        context: see `Context`.
        identity: of this replica's state machine.
        applier: runs it.
        replay: has the record of outcomes.
        skips: hold at a marked entry, also if that has no seal.
        compaction: saves what other code might not reproduce.
        divergences: gets this replica's.

    Attributes:
        on_proven: called when the state may be shown again.
        on_first_seal: called when the state has reached the group's first SEAL entry.
        needed: the code whose outcomes this replica has failed to reproduce; None unless it differs.
        executes_in: the term in which this replica, as the leader, may execute entries that have no seal.
        continues_at: the applied index at which it may do so before the last ones are sealed; else 0.
        wary_until: when it trusts grants again, after equal code gave it another state; µs, or 0.
        is_unordered: whether equal code gave it the items of a result in another order.
        variation: says where equal code gave it other results, but no other state.
        is_leaving: whether it stops, and asks the leader to grant nothing until it returns.
    """

    def __init__(
        self,
        context: Context,
        identity: Identity,
        applier: Applier,
        replay: Replay,
        skips: Skips,
        compaction: Compaction,
        divergences: Divergences,
    ) -> None:
        log = context.raft.log
        self.identity, code = identity, identity.code
        self.seals = Seals(log, identity.read)
        self.trail: Trail = context.core.Trail(code.id != STABLE)
        self.on_proven: Callable[[], None] = lambda: None
        self.on_first_seal: Callable[[], None] = lambda: None
        self.is_proven = True
        self.needed: Code | None = None
        self.executes_in = self.continues_at = self.wary_until = 0
        self.is_unordered = self.is_leaving = False
        self.variation: str | None = None
        self._context, self._raft, self._standing = context, context.raft, context.standing
        self._applier, self._replay, self._skips = applier, replay, skips
        self._compaction, self._divergences = compaction, divergences
        self._inherited = 0, NO_CODE  # The last unsealed entry in the loaded snapshot, and the code that executed it.
        self._proven = 0  # The last index at which the state was, while it is not.
        self._own_seal = 0  # The last index that this code has both sealed and, in this process, executed.
        self._waived = 0
        self._owed = 0  # At a stop, the entries up to there are executed although their seal is not committed.
        # An earlier process may have reported what it had shown when such an entry ended the grant.
        revoking = (at for at, seal in seals_in(log, 0, log.last_index) if seal.act is Act.REVOKE)
        self._revoked = [(at, log.term_at(at)) for at in revoking]
        applier.has_orders, applier.used_parts = code.id != STABLE, identity.used

    @property
    def code(self) -> Code:
        """That of this replica's state machine."""
        return self.identity.code

    # -- the state ---------------------------------------------------------------------------------------------------

    def plain(self) -> list[Any] | None:
        """Return what a snapshot of the present state keeps; None before the group's first SEAL entry."""
        if not self.trail.verified:
            return None
        return [self.is_proven, *self.author(self.trail.changed).plain(), self.trail.plain(), self.seals.plain()]

    def checkpoint(self) -> list[Any] | None:
        """As `plain`, with what a replay by this code would find out for Keep; None unless Save permits it."""
        plain = self.plain() if self._standing.may_save else None
        codes = [[*each.plain()] for each in (self._inherited[1], self.seals.code)]
        return plain and [*plain, self._own_seal, self._inherited[0], *codes]

    def load(self, index: int, data: Any) -> None:
        """The state was replaced by the snapshot at `index`, which kept `data`.

        Raises:
            MalformedMessage: the data is invalid.
        """
        trail, record, read = self.trail, self._replay.record, self.identity.read
        if self.needed is not None:
            self._replay.forget_outcomes()
        trail.begin(0)
        trail.last, self.is_proven, self._own_seal, self._proven = index, True, 0, 0
        if data is not None:
            try:
                is_proven, id, label, checksums, seals, *replayed = data
                trail.load(index, checksums)
                self.seals.load(seals)
                self.is_proven, self._inherited = is_proven is True, (trail.changed, read(id + b"", label + ""))
                if replayed:
                    self._own_seal, inherited, author, last = replayed
                    self._inherited, self.seals.code = (inherited, read(*author)), read(*last)
            except (TypeError, ValueError, OverflowError):
                raise MalformedMessage("a snapshot whose checksums of outcomes cannot be read") from None
        self.seals.rewind(index)
        self._waived = 0
        if self._applier.on_disk > index:
            trail.unknown = self._applier.on_disk
        if min(self._applier.on_disk, record.diverged) >= max(1, index):
            self.differ(record.diverged, record.diverged, self.code)
        else:
            self._absolve()

    def secure(self, index: int) -> None:
        """After a start from the checkpoint at `index`: make a snapshot, unless this code can replay up to there."""
        since = self._raft.snapshot_index
        authors = [self.author(self.trail.changed), *(seal.code for _, seal in self.seals.between(since, index))]
        is_foreign = any(code.id != self.code.id for code in authors)
        if is_foreign and index > since and self._context.settings.snapshot_entries:
            self._compaction.want(index)

    def author(self, index: int) -> Code:
        """Return the code that executed an unsealed entry of the state."""
        return self._inherited[1] if index <= self._inherited[0] else self.code

    def proven(self) -> int:
        """Return the last index at which the state was proven, as far as is known now."""
        return self.trail.last if self.is_proven else max(self._proven, self.trail.verified)

    def shown(self) -> Sums | None:
        """Return the sums of the last state that this member may ever have shown; None if it cannot tell."""
        record, trail = self._replay.record, self.trail
        if not record.is_complete:
            return None
        recorded = Sums(*CLAIM.unpack(record.claim)[:4]) if record.claim else Sums()
        is_later = self.is_proven and trail.changed > recorded.index
        return Sums(*trail.sums_at(trail.changed)) if is_later else recorded

    def is_cautious(self) -> bool:
        """Whether this replica shows no outcome before it is sealed, whatever is granted."""
        return bool(self._context.settings.strict_outcomes or self.wary_until or self._replay.record.is_failing)

    def is_settled(self) -> bool:
        """Whether the log has no open grant, and this code is not needed for an unsealed entry under the last one."""
        grant, trail = self.seals.newest_grant(), self.trail
        if grant is None:
            return True
        if grant.is_open or grant != self.seals.grant:
            return False
        if grant.code.id != self.code.id or self.needed is not None or self._standing.has(Status.HELD):
            return True
        return trail.last >= grant.end and trail.verified >= min(trail.changed, grant.end)

    def drain(self) -> None:
        """Drain: execute all that this code has sealed in the log.  The leader may have committed and shown it."""
        stored = self.seals.between(self.seals.scanned, self._raft.log.last_index)
        self._owed = max((seal.sums.index for _, seal in stored if seal.code.id == self.code.id), default=0)
        self.update()

    def next_change(self) -> int:
        """Return the first entry that is not applied and needs a seal, or the first that is not committed."""
        log, last, may_change = self._raft.log, self._raft.applicable(), self._context.core.may_change
        for index in range(max(self.trail.last, log.base_index) + 1, last + 1):
            kind = log.kind_at(index)
            if may_change(kind, log.payload_at(index) if kind == SEAL else b""):
                return index
        return max(last, self.trail.last) + 1

    def is_reserved(self, index: int) -> bool:
        """Whether an unsealed entry is left to other code: a caller may know the outcome that it had there."""
        grant = self.seals.grant
        is_foreign = grant.code.id != self.code.id and grant.start < index < grant.end
        return is_foreign and self._applier.on_disk < index <= self._raft.applicable()

    # -- the rules ---------------------------------------------------------------------------------------------------

    def doubt(self, first: int) -> None:
        """The entries from `first` on were executed without a grant: the state waits for their seal."""
        if self.is_proven:
            self.is_proven, self._proven = False, first - 1

    def check_use(self) -> None:
        """After a job: a grant does not cover outcomes that depend on a part of the code which it does not name."""
        if not self.identity.is_covered(self.seals.grant.code):
            self.trail.is_granted = False

    def update(self) -> None:
        """Read the committed SEAL entries, compare the state with them, and set the status and the limit."""
        raft, trail, seals, standing = self._raft, self.trail, self.seals, self._standing
        was_granted = trail.is_granted
        if trail.last >= raft.log.base_index:  # Else a snapshot is about to replace the state.
            seals.scan(raft.applicable(), trail.verified)
            trail.proof = min(seals.last, seals.scanned)
            if not trail.verified and 0 < seals.first <= trail.last:
                self._begin()
            if trail.verified:
                self._verify()
            trail.limit = self._limit()
        is_unproven = not self.is_proven and self.needed is None
        waits = trail.limit <= trail.last < raft.applicable() and not self._skips.holds_at(trail.last + 1)
        standing.change(Status.VERIFYING, is_unproven and bool(seals.pending))
        standing.change(Status.UNSEALED, is_unproven and not seals.pending)
        standing.change(Status.WAITING, waits)
        if not (was_granted and trail.is_granted):
            self._context.touch()
        if self.is_proven:
            self.on_proven()

    def _begin(self) -> None:
        self.trail.begin(self.seals.first)
        self.trail.unknown = self._applier.on_disk
        self._applier.set_sealed(True)
        self._context.touch()
        if self._applier.changed and self.code.id != STABLE and self._context.settings.snapshot_entries:
            self._compaction.pin(self.seals.first)  # No seal would tell other code the outcomes of earlier entries.
        self.on_first_seal()

    def _verify(self) -> None:
        trail, seals = self.trail, self.seals
        if seals.waived > max(self._waived, trail.verified):
            self._waived = seals.waived
            self._replay.forget_outcomes(seals.waived)
            self._absolve()
            self.doubt(trail.verified + 1)
        while seals.pending and seals.pending[0].sums.index <= trail.last and self.needed is None:
            seal = seals.pending[0]
            if seal.sums.index <= trail.verified or self._matches(seal):
                seals.pending.popleft()
        if self.needed is None and max(trail.changed, seals.waived) <= trail.verified:
            self.is_proven = True

    def _matches(self, seal: Seal) -> bool:
        """Match: go on from the seal, or differ."""
        trail, sealed = self.trail, seal.sums
        own, first = Sums(*trail.sums_at(sealed.index)), trail.verified + 1
        authors = {self.author(first).id, self.author(sealed.index).id}
        results, orders, digest = (a != b and min(a, b) >= 0 for a, b in zip(own[1:], sealed[1:], strict=True))
        orders = orders and STABLE not in authors
        if self._context.settings.strict_outcomes:
            differs = results or orders
        elif authors == {seal.code.id}:  # Equal code may vary in its results, as long as the states are equal.
            is_state = self._applier.abilities.tracks and self._context.settings.digest_entries > 0
            differs = results and (is_state or first <= self.seals.waived)
        else:
            differs = results or (orders and not self.seals.is_unordered)
        # A former leader may be past the index, with no digest of its state there.
        is_unchecked = own.digest < 0 <= sealed.digest and not self.is_proven and trail.unknown < sealed.index
        if differs or digest or (is_unchecked and bool(trail.digests) and authors != {seal.code.id}):
            if authors == {seal.code.id}:
                self._replay.forget_outcomes()
            entry = self._replay.first_difference(first, trail.results[: sealed.index + 1 - first])
            self.differ(entry or first, entry or sealed.index, seal.code, own, sealed)
            return False
        if results and self.variation is None:
            self.variation = f"equal code gave other results in {entries_named(first, sealed.index)}"
            text = "group %s: %s, so the state machine is not deterministic; see the setting strict_outcomes"
            _logger.warning(text, self._context.group, self.variation)
        if orders and not results and not self.is_unordered:
            self.is_unordered = True
            self._context.touch()
        if seal.code.id == self.code.id and sealed.index > self._inherited[0]:
            self._own_seal = sealed.index
        trail.accept(*sealed[:3])
        return True

    def differ(self, first: int, last: int, code: Code, *sums: Sums) -> None:
        """An entry from `first` to `last` has had another outcome here than with `code`: the state must be replaced."""
        context, trail = self._context, self.trail
        # The loaded state may end with unsealed entries that earlier code executed.
        author = self.author(last if self.author(first).id == code.id else first)
        is_edited = code.id != author.id
        self.needed, self._proven, self.is_proven = code, 0 if self.is_proven else self._proven, False
        trail.limit, trail.is_granted = 0, False
        if not is_edited:
            self.wary_until = self._raft.now + _WARY_TIMEOUTS * 1000 * context.settings.election_timeout_ms
        self._compaction.abandon_after(self.proven())
        if self._applier.abilities.on_disk:  # Its state is not replayed, so a restart would not find this again.
            self._replay.record.set_diverged(max(trail.last, self._applier.on_disk))
        elif not is_edited:  # A restart would show the state under its grant, until it learns of the seal.
            self._replay.record.set_diverged(trail.proof)
        other = f"than with {code.label}" if is_edited else "than it had before, with equal code"
        entry = f"entry {last}" if first == last else f"an entry from {first} to {last}"
        cause = f"{entry} has another outcome with {author.label} {other}"
        found, expected = [pack("<3I", *(max(0, value) for value in each[1:])) for each in sums] or (b"", b"")
        self._divergences.add(Divergence(self._raft.id, last, found, expected, cause, is_edited))
        self._standing.change(Status.HEALING, True, lambda: Diverged(f"{self._divergences.own}; it copies a state"))
        context.touch()

    def _absolve(self) -> None:
        self.needed = None
        self._divergences.known.pop(self._raft.id, None)
        self._replay.record.set_diverged(0)
        for status in (Status.OUTVOTED, Status.DIVERGED, Status.HEALING):
            self._standing.change(status, False)

    def _limit(self) -> int:
        """Return the last entry that may be executed, and set `Trail.is_granted`."""
        raft, trail, seals, grant = self._raft, self.trail, self.seals, self.seals.grant
        if self.needed is not None:
            return 0
        if not trail.verified:
            trail.is_granted = True
            return seals.first or NEVER
        change = self.next_change()
        trail.is_granted = self.is_proven and change > grant.start and self.has_grant()
        following = seals.pending[0].code if seals.pending else grant.code if self.is_reserved(change) else seals.code
        is_foreign = following.id != self.code.id
        if is_foreign and self.is_proven and self._own_seal == trail.verified:
            self._compaction.keep(trail.changed)  # Keep: the code that can go on from here may not get here.
        if seals.pending:
            return seals.pending[0].sums.index
        if self._compaction.is_keeping():  # The next entry may be the reason why this code was replaced.
            trail.is_granted = False
            return change - 1
        if trail.is_granted:
            return NEVER
        if change <= self._owed:
            return self._owed
        may_go_on = trail.changed == trail.verified or trail.changed < seals.waived or trail.last == self.continues_at
        if raft.role != LEADER or self.executes_in != raft.term or not may_go_on or self.is_reserved(change):
            return change - 1
        is_before = grant.code.id != self.code.id and change < grant.end and grant.start < grant.end
        return max(grant.start, self._applier.on_disk) if is_before else NEVER

    def has_grant(self) -> bool:
        """Whether this replica's code has an open grant, and may use it."""
        grant, log = self.seals.grant, self._raft.log
        if not grant.is_open or grant.code.id != self.code.id or self.is_cautious():
            return False
        if not self.identity.is_covered(grant.code):
            return False
        return not any(at > grant.start and log.term_at(at) == term for at, term in self._revoked)
