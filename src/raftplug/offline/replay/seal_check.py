"""Decides whether a replay has reproduced the group's original outcomes; see docs/internals/agreement.md.

A seal also names the code that decided its outcomes.  This module uses a replica's `Seals` and `Trail`, but is stricter
than its `Verifier`.  A replica may give a state the benefit of the doubt, since a later digest would expose a wrong
state, and another member has the right one.  A replay gets no such second chance.
"""

from __future__ import annotations

from typing import Any

from raftplug import core
from raftplug.base.constants import NEVER, SEAL
from raftplug.machine.fingerprint import STABLE, Code
from raftplug.machine.identity import Identity
from raftplug.offline.replay.span import Span
from raftplug.replica.agreement.entries import Seal, Sums, are_unequal
from raftplug.replica.agreement.seals import NO_CODE, Seals
from raftplug.replica.apply.replay import entries_named
from raftplug.storage.snapshot_format import Reader


class NotReproduced(Exception):
    """The replay cannot prove that it has reproduced the outcomes that `code` decided.  The message says why."""

    def __init__(self, code: Code, text: str) -> None:
        super().__init__(text)
        self.code = code


class SealCheck:
    """Compares a replay's outcomes with the archived seals, the log entries that record agreed outcome checksums.

    Args:
        span: supplies the seals.
        start: the snapshot that the replay begins with.
        identity: identifies the code that runs the replay.
        accepts_changes: whether the operator accepts outcomes that differ from the original ones.

    Attributes:
        trail: the replay's running checksums; the caller appends each job's checksums.
        confirmed: the last index at which the state is known to equal the original state.
        own_seal: the last confirmed index that the replaying code sealed in the original run.  The next code took over
            exactly that state, so its replay can start there.
        doubt: why the state after `confirmed` may differ from the original; None if nothing suggests that.
        precedes_migration: whether this code has run an entry after `confirmed` while its `migrate` was pending.
    """

    def __init__(self, span: Span, start: Reader, identity: Identity, accepts_changes: bool) -> None:
        index = start.snapshot.index
        self.trail = core.Trail(identity.code.id != STABLE)
        self.confirmed = index
        self.own_seal = index
        self.doubt: NotReproduced | None = None
        self.precedes_migration = False
        self._span = span
        self._identity = identity
        self._accepts_changes = accepts_changes
        self._unread = (each for each in span.seal_entries() if each[0] > index)
        self._window = core.Log()  # Holds only the entry that `Seals` is to read next.
        self._seals = Seals(self._window, identity.read)
        if start.agreement is not None:
            _, id, label, checksums, seals, *_ = start.agreement
            self.trail.load(index, checksums)
            self._seals.load(seals)
            self._seals.code = identity.read(id, label)
        self.start_author = self._seals.code
        self._read_next_seal()
        # Consume seals of entries that the snapshot already contains.  Those are not replayed, so they need no code.
        while (seal := self.next_seal) is not None and seal.sums.index <= index:
            self._seals.pending.popleft()
            self.trail.accept(seal.sums.index, seal.sums.results, seal.sums.orders)
            self._read_next_seal()

    def plain(self) -> list[Any] | None:
        """Return the agreement data to store in a snapshot of the current state, in the format of `Verifier.plain`."""
        if not self.trail.verified:
            return None
        return [True, *self._identity.code.plain(), self.trail.plain(), self._seals.plain()]

    @property
    def next_seal(self) -> Seal | None:
        """The seal that covers the next entry; None if the archive ends before it."""
        return self._seals.pending[0] if self._seals.pending else None

    def _read_next_seal(self) -> None:
        while not self._seals.pending and (found := next(self._unread, None)):
            position, payload = found
            self._window.reset(position - 1, 0, 0)
            self._window.append(1, SEAL, payload)
            self._seals.scan(position, self.trail.verified)

    def limit(self) -> int:
        """Return the last index that the next job may include, so that it ends where checksums can be compared."""
        if not self.trail.verified:
            return self._seals.first or NEVER  # The checksums begin at the group's first SEAL entry.
        return NEVER if self.next_seal is None else self.next_seal.sums.index

    def author(self, index: int) -> Code:
        """Return the code that originally decided entry `index`, as far as the archive shows.

        The entry must come after the last matched seal.
        """
        if self.next_seal is not None:
            return self.next_seal.code
        grant = self._seals.grant
        return grant.code if index < grant.end else self._seals.code

    def schema_author(self, index: int) -> bytes:
        """Return the id of the code whose schema takes effect at an entry, or empty bytes if any code's may.

        This implements the rule Author in agreement.md.
        """
        author = self.author(index).id
        is_given_up = index < self._seals.waived or (self.doubt is not None and index < self._span.waived)
        return b"" if author == STABLE or is_given_up else author

    def is_own(self, code: Code) -> bool:
        """Return whether the replaying code counts as `code`.

        It does if they are equal, if no code was recorded, or if the state machine declares that its outcomes are the
        same with any code.
        """
        return code == NO_CODE or self._identity.code.id in (code.id, STABLE)

    def note_unmigrated(self, index: int) -> None:
        """Note that entry `index` has run while this code's `migrate` was pending.

        If different code decided that entry, changed outcomes are no longer accepted, even with `accepts_changes`
        (rule Migrate in agreement.md).
        """
        if index > self._span.waived and not self.is_own(self.author(index)):
            self.precedes_migration = True

    def reach_limit(self, tracks_changes: bool) -> None:
        """Compare the state at index `limit()` with the seal for that index, and read the next seal.

        `tracks_changes` is true if each outcome's checksum also covers its changes to the state.

        Raises:
            NotReproduced: the state does not match the seal.
        """
        if not self.trail.verified:
            self.trail.begin(self._seals.first)
            return
        seal = self._seals.pending.popleft()
        sealed = seal.sums
        own = Sums(*self.trail.sums_at(sealed.index))
        entries = entries_named(self.trail.verified + 1, sealed.index)
        if self._differs(own, seal):
            if self.doubt is None and self._follows_waiver(seal):
                self.own_seal = 0  # The next code did not take over this state; it re-executed the earlier entries.
            self._suspect(seal.code, f"the outcome of {entries} differs from the original one")
            # A mismatch before the waiver is tolerated: the group gave up that seal, so a later seal decides.
            if sealed.index >= self._span.waived:
                self._refuse_doubt()
            self.trail.accept(sealed.index, own.results, own.orders)
        else:
            if self._shows_state(own, seal, tracks_changes):
                self.doubt = None
            elif not self.is_own(seal.code):
                self._suspect(
                    seal.code,
                    f"that code determined the outcome of {entries}, and no digest proves that other code reaches the "
                    "same state",
                )
            self.trail.accept(sealed.index, sealed.results, sealed.orders)
        if self.doubt is None:
            self.precedes_migration = False
            self.confirmed = min(sealed.index, self._span.target)
            if self.is_own(seal.code) and sealed.index <= self._span.target:
                self.own_seal = sealed.index
        self._read_next_seal()

    def _follows_waiver(self, seal: Seal) -> bool:
        """Return whether `seal` is the first to cover the waiver, the entry at which earlier seals were given up."""
        return bool(self.trail.verified < self._span.waived <= seal.sums.index)

    def _differs(self, own: Sums, seal: Seal) -> bool:
        sealed = seal.sums
        order_counts = not (self.is_own(seal.code) or self._seals.is_unordered)
        other_order = order_counts and are_unequal(own.orders, sealed.orders)
        return other_order or are_unequal(own.results, sealed.results) or are_unequal(own.digest, sealed.digest)

    def _shows_state(self, own: Sums, seal: Seal, tracks_changes: bool) -> bool:
        """Return whether a matching seal proves that the state is the original, whichever code ran earlier entries."""
        sealed = seal.sums
        if tracks_changes and min(own.results, sealed.results) >= 0:
            return True
        if self._follows_waiver(seal) and self.is_own(seal.code):
            return True  # The leader, too, executed the waived entries with this code.
        # A digest taken after the target proves nothing: the entries in between, such as a mistaken write that the
        # restore is meant to undo, may have overwritten the difference.
        return min(own.digest, sealed.digest) > 0 and sealed.index <= self._span.target

    def finish(self, changed: int) -> None:
        """Raise NotReproduced unless the state at the target is the original.

        `changed` is the index of the last entry that changed that state.
        """
        if changed > self.trail.verified and not self.is_own(author := self.author(changed)):
            self._suspect(
                author,
                f"that code determined the outcome of entry {changed}, and the archive ends before the seal that "
                "records this outcome",
            )
        self._refuse_doubt()

    def _suspect(self, code: Code, text: str) -> None:
        # Keep the first doubt, since it may be the cause of all later ones.
        self.doubt = self.doubt or NotReproduced(code, text)

    def _refuse_doubt(self) -> None:
        if self.doubt is not None and (self.precedes_migration or not self._accepts_changes):
            raise self.doubt
