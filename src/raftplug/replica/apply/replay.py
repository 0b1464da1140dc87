"""The replay of the log after a restart, checked against the record of outcomes.

The recorded entries are committed, so a replica applies them again without a leader.  Until it has, it shows its state
to no read and makes no snapshot: the state is older than one that it served, and a later entry may yet show that edited
code has changed it.  If the record may be incomplete, reads wait until a leader has settled the rest of the log.
"""

from __future__ import annotations

import logging
from array import array
from typing import Any, Final

from raftplug._base.constants import CLAIM, JOB_ENTRIES, NEVER, SESSION_TRANSITION, TICK, TRANSITION
from raftplug._base.statuses import Status
from raftplug._util.foreign import is_a, type_name
from raftplug.errors import MachineFailed
from raftplug.replica.apply.applier import Applier
from raftplug.replica.environment import Context
from raftplug.storage.interface import StoredGroup
from raftplug.storage.outcome_file import OutcomeFile
from raftplug.storage.outcomes import GroupOutcomes, StoppedAt

_logger = logging.getLogger("raftplug")
_ALONE_TIMEOUTS: Final = 3  # Election timeouts after the start at which a replica waits for a leader no longer.
_CHANGING: Final = (TRANSITION, SESSION_TRANSITION, TICK)


def entries_named(first: int, last: int) -> str:
    """Return "entry 7", or "entries 7 to 9"."""
    return f"entry {first}" if first == last else f"entries {first} to {last}"


def tie_to_log(record: GroupOutcomes, log: Any, repairs_to: int) -> None:
    """Drop the parts of a record that are about another log, or about entries that a snapshot covers.

    Args:
        record: as it was read.
        log: the `Log` of its group.
        repairs_to: the index up to which a leader restores the log; 0 if it is whole.
    """
    base, end, chain_at = log.base_index, log.last_index, log.checksum_at
    if record.last >= base and chain_at(record.last) != record.chain and not end < record.last <= repairs_to:
        record.clear()
    record.trim(base)
    record.marks = {index: chain for index, chain in record.marks.items() if index > base and chain_at(index) == chain}
    if record.stop is not None and (record.stop.last <= base or chain_at(record.stop.last) != record.stop.chain):
        record.stop = None


class Replay:
    """Compares and records the outcomes of one replica.  The loop's thread calls all of it.

    Args:
        context: see `Context`.
        applier: the state machine.
        stored: the content of the storage.

    Attributes:
        record: of this group.
        until: the last entry that was recorded before the start; no snapshot is made of an earlier state.
        careful: the entries from the first to the last index are applied one at a time, so that a stop names one.
    """

    def __init__(self, context: Context, applier: Applier, stored: StoredGroup) -> None:
        raft, log, outcomes = context.raft, context.raft.log, context.environment.outcomes
        self.record = record = (outcomes or context.core.Outcomes(OutcomeFile(), None)).of(context.group)
        self._group = context.group
        self._raft = raft
        self._results = context.results
        self._applier = applier
        self._accepts = bool(context.settings.accept_changed_outcomes)
        bound, term = stored.repair or (0, 0)
        tie_to_log(record, log, bound)
        self.until = record.last
        # A log that lost its end may hold entries that a leader had replaced.
        self._committed = record.last if log.checksum_at(record.last) == record.chain else 0
        if self._committed and record.claim and not bound:
            self._committed = max(record.last, min(CLAIM.unpack(record.claim)[-1], log.last_index))
            raft.resume(record.diverged)
        self._resume_at = raft.now + 1000 * _ALONE_TIMEOUTS * context.settings.election_timeout_ms
        self._served = max(record.last, log.base_index)  # No later state was served.
        self._served_term = max(log.last_term, term)  # No entry of a later term was.
        if outcomes is not None and not record.is_complete:
            changing = (at for at in range(log.last_index, self._served, -1) if log.kind_at(at) in _CHANGING)
            self._served = max(bound, next(changing, self._served))
        self._standing = context.standing
        self.careful = (0, 0) if record.stop is None else record.stop[:2]
        has_crashed = outcomes is not None and (record.is_complete or record.last) and not outcomes.was_closed
        if has_crashed and record.stop is None and not applier.has_fixed_cost:  # An entry may have ended the process.
            done = max(record.last, log.base_index)
            self.careful = done + 1, min(log.last_index, done + JOB_ENTRIES)

    def resume(self) -> None:
        """Apply the recorded entries without waiting for a leader to say that they are committed."""
        self._raft.resume(self._committed)

    def deadline(self) -> int:
        """When `resume` is due if no read asks for it: µs."""
        return self._resume_at if self._raft.commit < self._committed else NEVER

    def is_over(self) -> bool:
        """Whether `take` has nothing to do from now on but to append to the record."""
        record, is_behind = self.record, self._standing.has(Status.REPLAYING)
        return self._applier.applied >= record.last and record.is_complete and not is_behind and not record.stop

    def catch_up(self, applied: int) -> None:
        """End REPLAYING if that is due: the state is that at `applied`."""
        if max(applied, self._applier.on_disk) >= self._served or self._raft.log.term_at(applied) > self._served_term:
            self._standing.change(Status.REPLAYING, False)
            if not self.record.is_complete and self._applier.on_disk <= applied:
                self.record.is_complete = True
                self.record.save()

    def expose(self, index: int) -> None:
        """Reads may see the effects of entries up to `index` that are not recorded, because their job failed."""
        self._served = max(self._served, index)
        self.record.is_complete = False
        self.record.save()

    def rewind(self, applied: int) -> None:
        """The state at `applied` was replaced by an earlier one: replay as after a restart."""
        self.until = self.record.last
        self._served, self._served_term = max(self._served, self.until, applied), self._raft.log.last_term
        self._standing.change(Status.REPLAYING, True)

    def needs_leader(self) -> bool:
        """Whether the entries that are known to be committed do not suffice to catch up."""
        lacks_seal = self._standing.has(Status.WAITING) and self._raft.leader is None
        lacks_entries = max(self._raft.commit, self._committed) < self._served
        return self._standing.has(Status.REPLAYING) and (lacks_entries or lacks_seal)

    def take(self, first: int, last: int, chain: int, checksums: array[int], claim: bytes) -> None:
        """The entries from `first` to `last` were applied: compare those that were before, and record the others.

        `chain` is the log's checksum at `last`.

        Raises:
            MachineFailed: an outcome differs from the recorded one.
        """
        record = self.record
        if first <= record.last:
            self._compare(first, checksums)
            first, checksums = record.last + 1, checksums[record.last + 1 - first :]
        if first <= last:
            record.append(first, last, chain, checksums, claim)
        if record.stop is not None and record.stop.last <= last:
            record.stop = None
            record.save()
        self.catch_up(last)

    def first_difference(self, first: int, checksums: array[int]) -> int:
        """Return the first entry from `first` on whose checksum is not the recorded one; 0 if there is none."""
        record = self.record
        start = record.first()
        low, high = max(first, start, self._applier.on_disk + 1), min(first + len(checksums), record.last + 1)
        found, recorded = checksums[low - first : high - first], record.checksums[low - start : high - start]
        if low >= high or found == recorded:
            return 0
        return next(low + at for at, each in enumerate(found) if each != recorded[at])

    def _compare(self, first: int, checksums: array[int]) -> None:
        """Compare entries from before the group's first seal."""
        if not self._applier.abilities.on_disk and (index := self.first_difference(first, checksums)):
            text = f"entry {index} has another outcome with this {type_name(self._applier.machine)} than it had before"
            if not self._accepts:
                raise MachineFailed(
                    f"group {self._group}: {text}, so the replay would change what was acknowledged; nothing was "
                    "changed. Start this node with the previous code, stop it cleanly, which leaves a snapshot, and "
                    "then install the new code. A machine without snapshots must keep the old behaviour for logged "
                    "entries. To keep the new outcomes instead, start once with the setting accept_changed_outcomes"
                )
            _logger.warning("group %s: %s; accept_changed_outcomes accepts this and later ones", self._group, text)
            self.forget_outcomes()

    def has_failed_throughout(self, applied: int) -> bool:
        """Whether this process has applied the log from its start, and every transition in it has failed."""
        log, failures, seen = self._raft.log, self._results.failures, set[object]()
        for index in range(1, applied + 1) if failures and not log.base_index else ():
            ((kind, _, payload),) = log.entries(index, index + 1)
            if kind in (TRANSITION, SESSION_TRANSITION):
                seen.add(index if kind == TRANSITION else payload[8:24])  # Session and sequence: a retry counts once.
                if len(seen) > failures:
                    return False
        return bool(seen)

    def forget_outcomes(self, last: int = NEVER) -> None:
        """Forget the checksums up to `last`: they are wrong or waived, so a replay need not repeat them."""
        if self.record.checksums and self.record.first() <= last:
            self.record.trim(min(last, self.record.last))
            self.record.rewrite()

    def note_stop(self) -> tuple[int, int] | None:
        """Record which entries the state machine is applying, if any, and return the first and the last index."""
        running = self._applier.running()
        if running is not None and (chain := self._raft.log.checksum_at(running[1])) >= 0:
            self.record.stop = StoppedAt(*running, chain)
            self.record.save()
        return running

    def name_entry(self, error: BaseException) -> None:
        """Add the entry on which the state machine raised, and the way past it, to the error that stops the replica."""
        running = self.note_stop()
        if running is None:
            return
        (first, last), log = running, self._raft.log
        text = f"it stopped at {entries_named(first, last)} of group {self._group}"
        if first < last:
            text += "; the next start applies them one at a time, and names the entry"
        elif first > self.record.last and log.term_at(first) >= 0 and log.kind_at(first) in _CHANGING[:2]:
            text += "; if it stops every replica, `raftplug skip` gets past it"
        if type(error) is MachineFailed:
            error.args = (f"{error}; {text}",)
        elif is_a(error, Exception):
            error.add_note(text)
