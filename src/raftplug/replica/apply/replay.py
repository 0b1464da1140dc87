"""The replay of the log after a restart, checked against the record of outcomes.

A restarted replica rebuilds its state by applying the log again, perhaps with edited code.  To notice if that changes
what callers were told, each replica keeps a *record of outcomes* on its disk: a checksum for each applied entry.

The recorded entries are committed, so a replica applies them again without a leader.  Until it has, its status is
REPLAYING, and it shows its state to no read and makes no snapshot: the state is older than one that it has served, and
a later entry may yet show that edited code has changed it.  If the record may be incomplete, as after a power failure,
reads wait until a leader has settled the rest of the log.

The record also notes at which entry the machine stopped, so that an operator can have that entry skipped.  A *chain*
is the log's running checksum at an index.  It shows whether a part of the record is about this very log.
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
_TRANSITIONS: Final = (TRANSITION, SESSION_TRANSITION)
_CHANGING: Final = (*_TRANSITIONS, TICK)  # The kinds of entries that may change the state.
_REQUEST_ID: Final = slice(8, 24)  # The session and the sequence number in the payload of a SESSION_TRANSITION.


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
    base = log.base_index
    chain_at = log.checksum_at
    is_of_other_log = record.last >= base and chain_at(record.last) != record.chain
    awaits_repair = log.last_index < record.last <= repairs_to  # The recorded entries will come back.
    if is_of_other_log and not awaits_repair:
        record.clear()
    record.trim(base)
    record.marks = {index: chain for index, chain in record.marks.items() if index > base and chain_at(index) == chain}
    if record.stop is not None and (record.stop.last <= base or chain_at(record.stop.last) != record.stop.chain):
        record.stop = None


class Replay:
    """Record one replica's outcomes, compare replayed ones with the record, and say when the replay is over.

    It runs in the loop's thread.

    Args:
        context: what the parts of a replica share.
        applier: has the state machine.
        stored: the content of the storage.

    Attributes:
        record: this group's record of outcomes.
        until: the last entry that was recorded before the start; no snapshot is made of an earlier state.
        careful: the first and the last index of entries that are applied one at a time, so that a stop names one.
    """

    def __init__(self, context: Context, applier: Applier, stored: StoredGroup) -> None:
        raft = context.raft
        log = raft.log
        outcomes = context.environment.outcomes  # None if the node keeps no record; one in memory stands in then.
        record = (outcomes or context.core.Outcomes(OutcomeFile(), None)).of(context.group)
        repairs_to, repair_term = stored.repair or (0, 0)
        tie_to_log(record, log, repairs_to)
        self.record = record
        self.until = record.last
        self._group = context.group
        self._raft = raft
        self._results = context.results
        self._replica_status = context.replica_status
        self._applier = applier
        self._accepts = bool(context.settings.accept_changed_outcomes)
        self._resume_at = raft.now + 1000 * _ALONE_TIMEOUTS * context.settings.election_timeout_ms

        # How much of the log is known to be committed.  A log that has lost its end may hold entries that a leader had
        # replaced, so the record counts only if its chain fits.
        self._committed = record.last if log.checksum_at(record.last) == record.chain else 0
        if self._committed and record.claim and not repairs_to:
            # The SEAL entries that permitted those outcomes come later in the log, and the replay needs them too.
            *_sums, proof = CLAIM.unpack(record.claim)
            self._committed = max(record.last, min(proof, log.last_index))
            raft.resume(record.diverged)  # If a seal has shown this state to be wrong, find that again at once.

        # No state after this index was served before the restart, and no entry of a later term than this.
        self._served = max(record.last, log.base_index)
        self._served_term = max(log.last_term, repair_term)
        if outcomes is not None and not record.is_complete:
            # Any entry of the log may have been applied without a record.
            changes = (index for index in range(log.last_index, self._served, -1) if log.kind_at(index) in _CHANGING)
            self._served = max(repairs_to, next(changes, self._served))

        self.careful = (0, 0)
        has_crashed = outcomes is not None and (record.is_complete or record.last) and not outcomes.was_closed
        if record.stop is not None:
            self.careful = (record.stop.first, record.stop.last)
        elif has_crashed and not applier.has_fixed_cost:
            # An entry of the job after the last recorded one may have ended the process.
            done = max(record.last, log.base_index)
            self.careful = (done + 1, min(log.last_index, done + JOB_ENTRIES))

    def resume(self) -> None:
        """Apply the recorded entries without waiting for a leader to say that they are committed."""
        self._raft.resume(self._committed)

    def deadline(self) -> int:
        """Return when `resume` is due if no read asks for it earlier, µs."""
        return self._resume_at if self._raft.commit < self._committed else NEVER

    def is_over(self) -> bool:
        """Return whether `take` has nothing to do from now on but to append to the record."""
        record = self.record
        is_behind = self._replica_status.has(Status.REPLAYING)
        return self._applier.applied >= record.last and record.is_complete and not is_behind and not record.stop

    def catch_up(self, applied: int) -> None:
        """End the status REPLAYING if the state at `applied` is as new as any that this replica has served."""
        has_reached = max(applied, self._applier.on_disk) >= self._served
        # The entries up to `_served` may never be committed.  An entry of a later term follows all that were.
        if has_reached or self._raft.log.term_at(applied) > self._served_term:
            self._replica_status.change(Status.REPLAYING, False)
            if not self.record.is_complete and self._applier.on_disk <= applied:
                self.record.is_complete = True
                self.record.save()

    def expose(self, index: int) -> None:
        """Record that reads may see the effects of entries up to `index`, whose job failed before they were recorded.

        Otherwise a restart could serve an older state than those reads have seen.
        """
        self._served = max(self._served, index)
        self.record.is_complete = False
        self.record.save()

    def rewind(self, applied: int) -> None:
        """Replay as after a restart, because an earlier state has replaced that at `applied`."""
        self.until = self.record.last
        self._served = max(self._served, self.until, applied)
        self._served_term = self._raft.log.last_term
        self._replica_status.change(Status.REPLAYING, True)

    def needs_leader(self) -> bool:
        """Return whether the replay cannot end with only the entries that are known to be committed."""
        lacks_seal = self._replica_status.has(Status.WAITING) and self._raft.leader is None
        lacks_entries = max(self._raft.commit, self._committed) < self._served
        return self._replica_status.has(Status.REPLAYING) and (lacks_entries or lacks_seal)

    def take(self, first: int, last: int, chain: int, checksums: array[int], claim: bytes) -> None:
        """Compare the outcomes of the entries from `first` to `last` with the record, and add the new ones to it.

        `chain` is the log's checksum at `last`, and `claim` is `Trail.claim` of the state there.

        Raises:
            MachineFailed: an outcome differs from the recorded one.
        """
        record = self.record
        if first <= record.last:
            self._compare(first, checksums)
            checksums = checksums[record.last + 1 - first :]
            first = record.last + 1
        if first <= last:
            record.append(first, last, chain, checksums, claim)
        if record.stop is not None and record.stop.last <= last:
            record.stop = None  # The machine has got past the entries at which it stopped.
            record.save()
        self.catch_up(last)

    def first_difference(self, first: int, checksums: array[int]) -> int:
        """Return the first entry from `first` on whose checksum is not the recorded one; 0 if there is none."""
        record = self.record
        start = record.first()
        # The entries in [low, high) are both recorded and executed.  A machine does not execute what its disk has.
        low = max(first, start, self._applier.on_disk + 1)
        high = min(first + len(checksums), record.last + 1)
        found = checksums[low - first : high - first]
        recorded = record.checksums[low - start : high - start]
        if low >= high or found == recorded:
            return 0
        return next(low + offset for offset, checksum in enumerate(found) if checksum != recorded[offset])

    def _compare(self, first: int, checksums: array[int]) -> None:
        """Stop if a replayed outcome is not the recorded one, unless the operator accepts that.

        This concerns only entries from before the group's first seal.  At a later one, the replica copies a state.
        """
        if self._applier.abilities.on_disk:
            return
        index = self.first_difference(first, checksums)
        if not index:
            return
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
        """Return whether this process has applied the log from its start, and every transition in it has failed."""
        log = self._raft.log
        failures = self._results.failures
        if not failures or log.base_index:
            return False
        transitions: set[object] = set()
        for index in range(1, applied + 1):
            ((kind, _, payload),) = log.entries(index, index + 1)
            if kind == TRANSITION:
                transitions.add(index)
            elif kind == SESSION_TRANSITION:
                transitions.add(payload[_REQUEST_ID])  # A repeated request was executed once, so it counts once.
            if len(transitions) > failures:
                return False
        return bool(transitions)

    def forget_outcomes(self, last: int = NEVER) -> None:
        """Forget the checksums up to `last`: they are wrong or waived, so a replay need not repeat them."""
        if self.record.checksums and self.record.first() <= last:
            self.record.trim(min(last, self.record.last))
            self.record.rewrite()

    def note_stop(self) -> tuple[int, int] | None:
        """Record which entries the state machine is applying, if any, and return the first and the last index."""
        running = self._applier.running()
        if running is None:
            return None
        first, last = running
        chain = self._raft.log.checksum_at(last)
        if chain >= 0:  # Else a snapshot has replaced that part of the log.
            self.record.stop = StoppedAt(first, last, chain)
            self.record.save()
        return running

    def name_entry(self, error: BaseException) -> None:
        """Add the entry on which the state machine raised, and the way past it, to the error that stops the replica."""
        running = self.note_stop()
        if running is None:
            return
        first, last = running
        log = self._raft.log
        text = f"it stopped at {entries_named(first, last)} of group {self._group}"
        if first < last:
            text += "; the next start applies them one at a time, and names the entry"
        elif first > self.record.last and log.term_at(first) >= 0 and log.kind_at(first) in _TRANSITIONS:
            text += "; if it stops every replica, `raftplug skip` gets past it"
        if type(error) is MachineFailed:
            error.args = (f"{error}; {text}",)
        elif is_a(error, Exception):
            error.add_note(text)
