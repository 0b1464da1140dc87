"""Checks a restart's log replay against the outcome record.

A restarted replica rebuilds its state by applying the log again, possibly with different code.  To detect whether that
changes results that callers have already received, each replica keeps an *outcome record* on disk: one checksum for
each applied entry.

Recorded entries are committed, so a replica can replay them without a leader.  Until it has finished, its status is
REPLAYING, and it neither answers reads nor takes snapshots: its state is older than a state that it has already served,
and a later entry may still reveal that a code change has altered the state.  If the record may be incomplete, as after
a power failure, reads wait until a leader has committed or replaced the rest of the log.

The record also stores the entry at which the state machine stopped, so that an operator can have that entry skipped.

A *chain* is the log's running checksum at an index.  It shows whether a part of the record belongs to this exact log.
"""

from __future__ import annotations

import logging
from array import array
from typing import Any, Final

from raftplug.base.constants import CLAIM, JOB_ENTRIES, NEVER, SESSION_TRANSITION, TICK, TRANSITION
from raftplug.base.statuses import Status
from raftplug.errors import MachineFailed
from raftplug.inspection.foreign import is_a, type_name
from raftplug.replica.apply.applier import Applier
from raftplug.replica.environment import Context
from raftplug.storage.interface import StoredGroup
from raftplug.storage.outcome_file import OutcomeFile
from raftplug.storage.outcomes import GroupOutcomes, StoppedAt

_logger = logging.getLogger("raftplug")
_ALONE_TIMEOUTS: Final = 3  # Election timeouts after startup until a replica replays without waiting for a leader.
_TRANSITIONS: Final = (TRANSITION, SESSION_TRANSITION)
_CHANGING: Final = (*_TRANSITIONS, TICK)  # The kinds of entries that may change the state.
_REQUEST_ID: Final = slice(8, 24)  # The session and the sequence number in the payload of a SESSION_TRANSITION.


def entries_named(first: int, last: int) -> str:
    """Return "entry 7", or "entries 7 to 9"."""
    return f"entry {first}" if first == last else f"entries {first} to {last}"


def tie_to_log(record: GroupOutcomes, log: Any, repairs_to: int) -> None:
    """Drop the parts of an outcome record that belong to a different log, or to entries covered by a snapshot.

    Args:
        record: the outcome record, as read from disk.
        log: the group's `Log`.
        repairs_to: the index up to which a leader will restore lost log entries; 0 if the log is intact.
    """
    base = log.base_index
    chain_at = log.checksum_at
    is_of_other_log = record.last >= base and chain_at(record.last) != record.chain
    awaits_repair = log.last_index < record.last <= repairs_to  # The repair will restore the recorded entries.
    if is_of_other_log and not awaits_repair:
        record.clear()
    record.trim(base)
    record.marks = {index: chain for index, chain in record.marks.items() if index > base and chain_at(index) == chain}
    if record.stop is not None and (record.stop.last <= base or chain_at(record.stop.last) != record.stop.chain):
        record.stop = None


class Replay:
    """Records one replica's outcomes, compares replayed outcomes with the record, and tracks when the replay ends.

    Event loop thread only.

    Args:
        context: the objects shared by the parts of a replica.
        applier: holds the state machine.
        stored: the group's data, as read from storage.

    Attributes:
        record: this group's outcome record.
        until: the index of the last entry recorded before startup.  No snapshot is taken of an earlier state.
        careful: the first and last index of a range of entries to apply one at a time, so that if the state machine
            stops there, the responsible entry is known.
    """

    def __init__(self, context: Context, applier: Applier, stored: StoredGroup) -> None:
        raft = context.raft
        log = raft.log
        outcomes = context.environment.outcomes  # None if the node keeps no outcome record; an in-memory one is used.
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

        # `_committed` is the index up to which the log is known to be committed.  Recorded entries were committed, but
        # a log that has lost its latest writes may hold older entries at those indexes, which a leader had replaced.
        # So trust the record only if the log checksum that it stores (`chain`) matches this log.
        self._committed = record.last if log.checksum_at(record.last) == record.chain else 0
        if self._committed and record.claim and not repairs_to:
            # An entry may have been executed only because a later SEAL entry confirmed its outcome.  The replay needs
            # those SEAL entries too, so extend the commit index to `proof`, the recorded index that covers them.
            *_sums, proof = CLAIM.unpack(record.claim)
            self._committed = max(record.last, min(proof, log.last_index))
            # If this replica had diverged from the group, replay that far without delay, to detect it again.
            raft.resume(record.diverged)

        # Upper bounds on the index and the term of any state that was served before the restart.
        self._served = max(record.last, log.base_index)
        self._served_term = max(log.last_term, repair_term)
        if outcomes is not None and not record.is_complete:
            # Any entry in the log may have been applied without being recorded.
            changes = (index for index in range(log.last_index, self._served, -1) if log.kind_at(index) in _CHANGING)
            self._served = max(repairs_to, next(changes, self._served))

        # Choose a range of entries to apply one at a time, so that if one of them fails again, it can be identified.
        self.careful = (0, 0)
        has_crashed = outcomes is not None and (record.is_complete or record.last) and not outcomes.was_closed
        if record.stop is not None:
            self.careful = (record.stop.first, record.stop.last)
        elif has_crashed and not applier.has_fixed_cost:
            # The crash may have been caused by an entry in the first batch whose outcomes were not recorded.
            done = max(record.last, log.base_index)
            self.careful = (done + 1, min(log.last_index, done + JOB_ENTRIES))

    def resume(self) -> None:
        """Restore the commit index from before the restart, so that the replay can run without waiting for a leader."""
        self._raft.resume(self._committed)

    def deadline(self) -> int:
        """Return when to stop waiting for a leader and replay the log without one (`resume`), µs.

        A read may start the replay earlier.  Return NEVER if the commit index has already been restored.
        """
        return self._resume_at if self._raft.commit < self._committed else NEVER

    def is_over(self) -> bool:
        """Return whether the replay is over, so that new outcomes need only be recorded, and no longer compared."""
        record = self.record
        is_behind = self._replica_status.has(Status.REPLAYING)
        return self._applier.applied >= record.last and record.is_complete and not is_behind and not record.stop

    def catch_up(self, applied: int) -> None:
        """End the REPLAYING status, which blocks reads, if the state has caught up with what callers may have seen.

        `applied` is the index of the last applied entry.  `_served` and `_served_term` are upper bounds on the index
        and the term of any state that this replica served before the replay.
        """
        has_reached = max(applied, self._applier.on_disk) >= self._served
        # The state may never reach `_served`, because a new leader may replace uncommitted entries at the log's end.
        # So applying an entry of a later term is also enough: it comes after all the old entries that were committed.
        if has_reached or self._raft.log.term_at(applied) > self._served_term:
            self._replica_status.change(Status.REPLAYING, False)
            if not self.record.is_complete and self._applier.on_disk <= applied:
                self.record.is_complete = True
                self.record.save()

    def expose(self, index: int) -> None:
        """Note that reads may see the effects of entries up to `index`, although the outcome record lacks them.

        That happens when the state machine fails partway through a batch of entries, and still answers stale reads.
        Mark the record as incomplete, so that a later replay blocks reads until it has applied those entries too.
        Otherwise the replica could restart and serve an older state than those reads have seen.
        """
        self._served = max(self._served, index)
        self.record.is_complete = False
        self.record.save()

    def rewind(self, applied: int) -> None:
        """Start replaying as after a restart, because the state at `applied` was replaced with an earlier state."""
        self.until = self.record.last
        self._served = max(self._served, self.until, applied)
        self._served_term = max(self._served_term, self._raft.log.last_term)
        self._replica_status.change(Status.REPLAYING, True)

    def needs_leader(self) -> bool:
        """Return whether the replay cannot finish without a leader.

        There are two such cases.  Callers may have seen entries that this replica does not know to be committed.  Or
        there is no leader, and the next entry still needs a seal.
        """
        lacks_seal = self._replica_status.has(Status.WAITING) and self._raft.leader is None
        lacks_entries = max(self._raft.commit, self._committed) < self._served
        return self._replica_status.has(Status.REPLAYING) and (lacks_entries or lacks_seal)

    def take(self, first: int, last: int, chain: int, checksums: array[int], claim: bytes) -> None:
        """Process the outcome `checksums` of the entries from `first` to `last`, which have just been applied.

        Replayed entries are compared with the outcome record, and new entries are appended to it.  Two more values are
        stored with new entries: `chain`, the running checksum of the log itself at `last`, and `claim`, the packed
        running checksums of the outcomes up to there (see `Trail.claim`).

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
            record.stop = None  # The state machine is past the entries at which it had stopped.
            record.save()
        self.catch_up(last)

    def first_difference(self, first: int, checksums: array[int]) -> int:
        """Return the index of the first entry whose checksum differs from the outcome record; 0 if none does.

        `checksums` has the outcome checksums of consecutive entries, starting at index `first`.
        """
        record = self.record
        start = record.first()
        # The entries in [low, high) were both recorded and executed.  A state machine with its own disk storage does
        # not execute the entries that it has already persisted.
        low = max(first, start, self._applier.on_disk + 1)
        high = min(first + len(checksums), record.last + 1)
        found = checksums[low - first : high - first]
        recorded = record.checksums[low - start : high - start]
        if low >= high or found == recorded:
            return 0
        return next(low + offset for offset, checksum in enumerate(found) if checksum != recorded[offset])

    def _compare(self, first: int, checksums: array[int]) -> None:
        """Raise MachineFailed if a replayed outcome differs from the record, unless `accept_changed_outcomes` is set.

        This applies only to entries before the group's first seal.  If a later entry differs, the replica copies
        another member's state instead.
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
        """Drop the recorded checksums up to index `last`, so that a replay need not reproduce those outcomes.

        Call this if the outcomes turned out to be wrong, or if an operator has accepted that they change.
        """
        if self.record.checksums and self.record.first() <= last:
            self.record.trim(min(last, self.record.last))
            self.record.rewrite()

    def note_stop(self) -> tuple[int, int] | None:
        """Save in the outcome record which entries the state machine is applying, because it is being stopped there.

        The next startup applies those entries one at a time, to identify the one that fails or hangs.

        Returns: their first and last index; None if no entry is being applied.
        """
        running = self._applier.running()
        if running is None:
            return None
        first, last = running
        chain = self._raft.log.checksum_at(last)
        if chain >= 0:  # Otherwise a snapshot has replaced that part of the log.
            self.record.stop = StoppedAt(first, last, chain)
            self.record.save()
        return running

    def is_at_skippable_entry(self) -> bool:
        """Return whether `raftplug skip` accepts an entry that the state machine is applying, or has stopped at.

        That command accepts only transitions that this replica has never executed, and so no timers.
        """
        first, last = self._applier.running() or (0, 0)
        log = self._raft.log
        unexecuted = range(max(first, self.record.last + 1, log.base_index + 1), last + 1)
        return any(log.kind_at(index) in _TRANSITIONS for index in unexecuted)

    def name_entry(self, error: BaseException) -> None:
        """Record the entry on which the state machine raised, and add its index and recovery advice to `error`."""
        running = self.note_stop()
        if running is None:
            return
        first, last = running
        text = f"it stopped at {entries_named(first, last)} of group {self._group}"
        if first < last:
            text += "; the next start applies them one at a time, and names the entry"
        elif self.is_at_skippable_entry():
            text += "; if it stops every replica, `raftplug skip` gets past it"
        if type(error) is MachineFailed:
            error.args = (f"{error}; {text}",)
        elif is_a(error, Exception):
            error.add_note(text)
