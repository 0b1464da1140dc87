"""The jobs of a state machine, one at a time: load a snapshot, answer reads, save its state, apply entries."""

from collections.abc import Callable
from typing import Any

from raftplug._base.constants import (
    CONFIGURATION,
    JOB_ENTRIES,
    LEADER,
    NOOP,
    PUT_OFF_ENTRIES,
    PUT_OFF_US,
    SEAL,
    TRANSITION,
)
from raftplug._base.ids import Name
from raftplug._base.settings import Settings
from raftplug._base.statuses import Status
from raftplug._machine.fingerprint import STABLE
from raftplug.core import _cy as cython
from raftplug.errors import Corrupt, MachineFailed, MalformedMessage
from raftplug.storage.interface import WITNESS

if not cython.compiled:
    from raftplug.core import Meter, Raft
    from raftplug.replica.agreement.agreement import Agreement
    from raftplug.replica.agreement.healing import Healing
    from raftplug.replica.apply.applier import Applier, Outcome
    from raftplug.replica.apply.job import MachineJob
    from raftplug.replica.apply.replay import Replay
    from raftplug.replica.apply.trail import Trail
    from raftplug.replica.apply.transition_states import TransitionStates
    from raftplug.replica.environment import Context
    from raftplug.replica.failure import Failure
    from raftplug.replica.members.membership import Membership
    from raftplug.replica.requests.proposals import Proposals
    from raftplug.replica.requests.reads import Reads
    from raftplug.replica.requests.waits import Waits
    from raftplug.replica.skips import Skips
    from raftplug.replica.snapshots.compaction import Compaction
    from raftplug.replica.snapshots.install import Installer, SnapshotInstall
    from raftplug.replica.standing import Standing
    from raftplug.storage.outcomes import GroupOutcomes
    from raftplug.storage.snapshot_format import Reader

_THREAD_BUDGET_US = cython.declare(cython.longlong, 10_000)  # Of one job in a thread of its own.
_BATCH_BYTES = cython.declare(cython.longlong, 4 << 20)


@cython.final
@cython.cclass
@cython.infer_types(True)
class Execution:
    """Gives the state machine its jobs, and takes their results.  The loop's thread calls all of it.

    Args:
        context: see `Context`.
        applier: the state machine.
        job: runs the jobs.
        membership: says whether this member has a state machine.
        agreement: says what it may execute, and when the outcomes may be shown.
        states, proposals, reads, installer, compaction, waits: have jobs for it, or wait for results.

    Attributes:
        applied: index of the last entry that was applied.
        put_off_at: since when entries that could be executed are left for a later turn, µs; 0 if none are.
        has_query: whether the state machine answers queries.
        drains: whether this replica stops, and stores no more entries of another leader: see `Departure`.
    """

    applied: int = cython.declare(cython.longlong, visibility="readonly")
    put_off_at: int = cython.declare(cython.longlong, visibility="readonly")
    has_query: bool = cython.declare(cython.bint, visibility="readonly")
    drains: bool = cython.declare(cython.bint, visibility="public")
    _healing: Healing
    _failure: Failure
    _new_sessions: Any
    _replay: Replay
    _skips: Skips
    _scanned: cython.longlong  # The log up to there has no decision that `Skips` lacks.
    _sealed: cython.longlong  # Nor has it a SEAL entry up to there that `Verifier` lacks.
    _only_records: cython.bint  # `Replay.is_over`.
    _has_time: cython.bint
    _group: Name
    _raft: Raft
    _settings: Settings
    _clock: Callable[[], int]
    _on_event: Callable[..., None]
    _touch: Callable[[], None]
    _decode_run: Any
    _job_bytes: cython.longlong
    _answer_all: Callable[..., None]
    _writes: Meter
    _applier: Applier
    _job: MachineJob
    _membership: Membership
    _agreement: Agreement
    _trail: Trail
    _recorded: GroupOutcomes
    _held: list[Any]  # The arguments of `_deliver` for the jobs whose outcomes wait for a seal.
    _was_granted: cython.bint  # When the present job began.
    _states: TransitionStates
    _proposals: Proposals
    _reads: Reads
    _waiting_reads: Any
    _ready_reads: Any
    _look_began: cython.longlong
    _writes_until: cython.longlong  # Other jobs come before reads until then, one at least; 0 once that is over.
    _installer: Installer
    _compaction: Compaction
    _waits: Waits
    _standing: Standing

    def __init__(
        self,
        context: Context,
        *,
        applier: Applier,
        job: MachineJob,
        membership: Membership,
        agreement: Agreement,
        states: TransitionStates,
        proposals: Proposals,
        reads: Reads,
        installer: Installer,
        compaction: Compaction,
        waits: Waits,
    ) -> None:
        self.applied = 0
        self.put_off_at = 0
        self._only_records = self.drains = False
        self._scanned = self._sealed = 0
        self.has_query = applier.abilities.has_query
        self._has_time = applier.abilities.has_time
        self._group = context.group
        self._raft = context.raft
        self._settings = context.settings
        self._clock = context.environment.clock
        self._on_event = context.on_event
        self._touch = context.touch
        self._decode_run, self._job_bytes = context.core.decode_run, context.settings.max_append_bytes
        self._answer_all, self._new_sessions = context.core.answer, context.core.Sessions
        self._writes = context.meters["write"]
        self._applier = applier
        self._job = job
        self._membership = membership
        self._agreement, self._trail, self._held, self._was_granted = agreement, agreement.verifier.trail, [], True
        agreement.verifier.on_proven = self._deliver_held
        applier.code = agreement.verifier.code.id
        self._states = states
        self._proposals = proposals
        self._reads, self._waiting_reads, self._ready_reads = reads, reads.waiting, reads.ready
        self._look_began = self._writes_until = 0
        self._installer = installer
        self._compaction = compaction
        self._waits = waits
        self._standing = context.standing

    def start(self, reader: Reader | None, replay: Replay, skips: Skips, failure: Failure, healing: Healing) -> None:
        """Load the stored snapshot, if it is known already whether this member has a state machine.

        Raises:
            Corrupt: it is damaged.
            WrongDirectory: see `Membership.check_witness`.
        """
        self._replay, self._skips, self._failure, self._recorded = replay, skips, failure, replay.record
        self._healing, membership = healing, self._membership
        if reader is not None and reader.kind == WITNESS:
            membership.become(True)
            membership.check_witness(self._raft.configuration)
        membership.learn_whether_witness()
        if reader is not None and self._standing.is_witness is False:
            try:
                healing.load(reader)
                self._agreement.loaded(reader.snapshot.index, reader.agreement)
                healing.check_loaded()
            except MalformedMessage as error:
                text = f"group {self._group!r}: the stored snapshot at {reader.snapshot.index}: {error}"
                raise Corrupt(text) from None
        elif reader is not None:
            self._installer.load_later(reader)
        else:
            self._agreement.loaded(self._applier.applied, None)
        self._agreement.sealer.start()
        self.applied = self._applier.applied
        self._replay.catch_up(self.applied)
        if reader is None and self._applier.abilities.tracks:
            self._compaction.pin(1)  # The state that `__init__` made is in no entry, and an edit may change it.

    def freeze(self) -> None:
        """Apply no more entries after the present job, and make a snapshot of the state."""
        self._standing.change(Status.STOPPING, True)
        self._compaction.want(self.applied)

    def rewind(self) -> None:
        """End a halt: the state machine is empty, and gets the snapshot and the log again."""
        self._applier.rewind(self._new_sessions())
        self._installer.load_again()
        self._replay.rewind(0)
        self._skips.release()
        self.applied, self._only_records, self._held = 0, False, []
        self._agreement.loaded(0, None)

    def _scan(self) -> bool:
        """Take the decisions on marked entries; returns False if one of them stops this replica."""
        try:
            self._skips.scan()
        except MachineFailed as error:
            self._job.stop(error)
        return self._standing.may_vote

    @cython.cfunc
    def _has_entries(self) -> cython.bint:
        return self._raft.applicable() > self.applied and self._standing.may_apply

    @cython.ccall
    def is_behind(self) -> cython.bint:
        """Whether the state machine is behind the commit index by as many bytes as it may be."""
        raft = self._raft
        if self.drains and raft.role != LEADER:
            return True
        if not self._standing.may_apply and self._waits_for_log():
            return False
        if raft.commit <= self.applied or self._standing.is_witness is not False:
            return False  # A new member must receive the entry that makes it a witness, or not.
        low = max(self.applied, raft.log.base_index) + 1
        if low > raft.commit:
            return False
        return bool(raft.log.bytes_between(low, raft.commit + 1) > self._settings.max_unapplied_bytes)

    def _waits_for_log(self) -> bool:
        """Whether a later entry must arrive first: the decision on a held one, a seal, or the last one of a copy."""
        return self._standing.has(Status.HELD) or (self._raft.role != LEADER and self._standing.has(Status.WAITING))

    @cython.ccall
    def has_work(self) -> cython.bint:
        """Whether there is a job, and the state machine has none now."""
        loading = self._installer.loading
        if self._job.since is not None or (loading is not None and self._installer.is_overtaken()):
            return False
        if not self._standing.may_vote:
            return self._failure.is_retry_due() or self._has_reads()
        if self._states.notes or self._has_reads():
            return True
        if self.applied >= self._compaction.due_from and self._is_snapshot_due():
            return True
        is_behind = loading is not None or (self._has_entries() and not self.put_off_at)
        return is_behind and self._standing.is_witness is not None

    @cython.ccall
    def puts_off(self) -> cython.bint:
        """Whether this follower, which has answered an append, leaves what is committed for a later turn.

        The answer wakes the leader, and that its caller: both need a processor now.  The next notice of the commit
        index comes soon, and a whole turn leaves nothing.
        """
        now = self._raft.now
        if self._waiting_reads or self._ready_reads or self._waits.count or self._states.are_wanted():
            return False  # Others wait for what the state machine does.
        if self._raft.applicable() - self.applied >= PUT_OFF_ENTRIES or now - (self.put_off_at or now) >= PUT_OFF_US:
            return False
        self.put_off_at = self.put_off_at or now
        return True

    @cython.ccall
    def turn(self) -> cython.bint:
        """Give the state machine jobs within the time of a turn; the executor may keep one for longer.

        Returns: whether there is another job, and the state machine has none now.
        """
        self.put_off_at = 0
        if self._standing.is_witness is not False:
            if self._standing.is_witness is None:
                self._membership.learn_whether_witness()
            if self._standing.is_witness:
                self._pass_over()
        if not self._standing.may_apply and self._skips.held and self._job.since is None and self._standing.may_vote:
            self._scan()
        if not self.has_work():
            return False
        until: cython.longlong = self._clock()
        until += _THREAD_BUDGET_US if self._job.pace.on_thread else self._applier.budget_us
        until += self._job.pace.slack_us
        while self._begin(until):
            if not self.has_work():
                return False
            if self._clock() >= until:
                return True
        return False

    @cython.cfunc
    def _has_reads(self) -> cython.bint:
        if not self._standing.may_answer:
            return False
        return bool(self._ready_reads or (self._waiting_reads and self._reads.may_look(self.applied)))

    @cython.cfunc
    def _is_turn_of_writes(self) -> cython.bint:
        """After reads, entries and snapshots get as much time as the reads took, so that neither starves the other."""
        if not self._writes_until or self._standing.is_witness is not False:
            return False
        if self._clock() >= self._writes_until:
            self._writes_until = 0
        if self._has_entries():
            return True
        return self.applied >= self._compaction.due_from and self._is_snapshot_due()

    def _pass_over(self) -> None:
        """As a witness, count what is committed as applied, and the snapshot as loaded; no hook is called for it."""
        raft, install = self._raft, self._installer.loading
        self._membership.check_witness(raft.configuration_at(raft.applicable()))
        self._reads.refuse(self._standing.refusal)
        self._waits.refuse(self._standing.refusal)
        self._states.truncated.clear()
        if install is not None:
            self._applier.pass_over(install.snapshot.index)
            self._end_load(install)
        self.applied = max(self.applied, raft.applicable())
        self._applier.pass_over(self.applied)

    def _is_snapshot_due(self) -> bool:
        if not self._compaction.is_due(self.applied):
            return False
        return self._applier.abilities.snapshots or bool(self._standing.is_witness)

    @cython.cfunc
    def _begin(self, until: cython.longlong) -> cython.bint:
        """Begin the next job; returns False if there is none.  A snapshot comes before all that follows it."""
        applier, job, is_witness = self._applier, self._job, self._standing.is_witness
        install = self._installer.loading
        if install is not None and self._installer.is_overtaken():
            return False
        if not self._standing.may_vote:
            if self._failure.is_retry_due():
                self._failure.retry()
            else:
                self._begin_look(until)
        elif install is not None and install.reader is not None and is_witness is False:
            reader = install.reader
            job.run(lambda: self._healing.load(reader), lambda is_taken: self._end_load(install, is_taken))
        elif self._states.notes:
            notes = self._states.take_notes()
            job.run(lambda: applier.tell_all(notes), lambda _: None)
        elif self._has_reads() and not self._is_turn_of_writes():
            self._begin_look(until)
        elif self.applied >= self._compaction.due_from and self._is_snapshot_due():
            self._compaction.begin(self.applied, bool(is_witness))
        elif self._has_entries():
            self._begin_entries(until)
        else:
            return False
        return True

    @cython.cfunc
    def _begin_look(self, until: cython.longlong) -> None:
        self._look_began = self._clock()
        looks = self._reads.refresh_term(self.applied)
        queries = [read.query for read in self._reads.looking]
        self._job.run(lambda: self._applier.look(looks, until, queries), self._end_look)

    @cython.cfunc
    def _begin_entries(self, until: cython.longlong) -> None:
        log = self._raft.log
        first: cython.longlong = self.applied + 1
        end: cython.longlong = min(log.fit(first, self._job_bytes), self._raft.applicable() + 1, first + JOB_ENTRIES)
        if self._applier.has_fixed_cost:
            end = max(end, min(log.fit(first, _BATCH_BYTES), self._raft.applicable() + 1, first + self._applier.size))
        end = self._limit(first, end)
        if end <= first:
            self._agreement.verifier.update()
            return
        self._was_granted = self._trail.is_granted
        self._applier.is_checked = self._applier.is_sealed and (not self._was_granted or end > self._trail.limit)
        if self._applier.shape is not None:
            self._applier.author = self._author(first)
        tell: cython.bint = self._states.are_wanted()
        wanted: cython.bint = len(self._proposals.pending) > 0
        decoded = None
        if self._decode_run is not None and end - first > 1 and not tell and self._applier.takes_decoded(end - first):
            decoded = self._decode_run(log, first, end)
        entries = (
            log.entries(first, end) if decoded is None else [(TRANSITION, log.term_at(first), b"")] * (end - first)
        )
        self._job.run(
            lambda: self._applier.apply(first, entries, until, tell, wanted, decoded),
            lambda outcomes: self._answer(first, entries, outcomes),
        )

    @cython.cfunc
    def _author(self, first: cython.longlong) -> Any:
        """See `Applier.author`: entries without a seal are executed only by the code that decides them."""
        seals = self._agreement.verifier.seals
        author = seals.pending[0].code.id if seals.pending else self._applier.code
        return b"" if author == STABLE or first < seals.waived else author

    @cython.cfunc
    def _limit(self, first: cython.longlong, end: cython.longlong) -> cython.longlong:
        """The end of a job that could take the entries in [first, end): before one that needs a job of its own."""
        raft, skips = self._raft, self._skips
        if self._scanned < raft.commit:
            base: cython.longlong = raft.log.base_index
            if 0 < raft.log._find(NOOP, max(self._scanned, base) + 1) <= raft.commit and not self._scan():
                return first
            self._scanned = raft.commit
        if self._sealed < raft.applicable():
            at: cython.longlong = raft.log._find(SEAL, max(self._sealed, raft.log.base_index) + 1)
            self._sealed = raft.applicable()
            if 0 < at <= self._sealed:
                self._agreement.verifier.update()
        low, high = self._replay.careful
        if first <= high:
            end = min(end, max(first + 1, low))
        return min(self._trail.limit + 1, end if skips.next >= end else skips.reach(first, end))

    @cython.cfunc
    def _answer(self, first: cython.longlong, entries: list[tuple[int, int, bytes]], outcomes: list[Outcome]) -> None:
        """Take the outcomes of the entries from index `first` on: as many were applied as there are outcomes."""
        applier, trail = self._applier, self._trail
        self.applied = applier.applied
        if applier.is_sealed:
            trail.append(applier.checksums, applier.orders, applier.changed, applier.digest)
        else:
            trail.last = self.applied
        if applier.digests:
            self._take_digests()
        if applier.used_parts:
            self._agreement.verifier.check_use()
        if applier.first_shape:  # Edited code would add to an earlier snapshot, and fail the comparison at that entry.
            self._compaction.want(applier.first_shape)
            applier.first_shape = 0
        is_granted: cython.bint = self._was_granted and trail.is_granted
        if is_granted and self.applied < trail.limit:
            self._deliver(first, entries, outcomes, applier.checksums)
        else:  # Hold.
            self._held.append((first, entries, outcomes, applier.checksums))
            if not is_granted and applier.changed >= first:
                self._agreement.verifier.doubt(first)
            if not applier.is_sealed:
                self._deliver_held()
            self._agreement.verifier.update()
        if trail.changed >= trail.alarm:
            self._agreement.sealer.notice()
        if not self._standing.may_apply and self._standing.has(Status.STOPPING):
            self._compaction.want(self.applied)
        if self._has_time:
            touched = self._applier.take_touched()
            if touched and self._waits.count:
                self._waits.touch(touched)

    def _take_digests(self) -> None:
        digests, trail = self._applier.digests, self._trail
        if not self._applier.is_sealed:
            self._touch()
            self._agreement.vote.add(digests)
        elif digests[-1][0] > trail.verified:
            trail.digests.update(digests)
            trail.compared = digests[-1][0]
            self._agreement.sealer.notice()
        digests.clear()

    def _deliver_held(self) -> None:
        while self._held and self._agreement.verifier.is_proven:
            first, entries, outcomes, checksums = self._held.pop(0)
            self._deliver(first, entries, outcomes, checksums)

    @cython.cfunc
    def _deliver(self, first: cython.longlong, entries: list[Any], outcomes: list[Outcome], checksums: Any) -> None:
        """Record the outcomes of a job, then answer their callers.  Raises as `Replay.take`."""
        last: cython.longlong = first + len(outcomes) - 1
        if not self._record(first, last, checksums):
            self._held.insert(0, (first, entries, outcomes, checksums))
            self._agreement.verifier.update()
            return
        usual = not (self._states.truncated or self._proposals.truncated) and self._standing.may_write
        self._writes.now = self._clock() if self._proposals.pending else 0
        self._answer_all(first, entries, outcomes, self._proposals.pending, usual, self.answer_one)
        self._writes.now = 0

    @cython.cfunc
    def _record(self, first: cython.longlong, last: cython.longlong, checksums: Any) -> cython.bint:
        """Returns False if the outcomes must not be shown after all."""
        trail = self._trail
        chain: cython.longlong = max(0, self._raft.log.checksum_at(last))  # A snapshot may have replaced the log.
        claim = trail.claim() if trail.verified else b""
        if self._only_records:
            self._recorded.append(first, last, chain, checksums, claim)
        elif trail.verified and (index := self._replay.first_difference(first, checksums)):
            self._agreement.verifier.differ(index, index, self._agreement.verifier.code)
            return False
        else:
            self._replay.take(first, last, chain, checksums[:0] if first <= self._applier.on_disk else checksums, claim)
            self._only_records = self._replay.is_over() and last >= self._applier.on_disk
        if self._recorded.is_failing and trail.verified < trail.changed >= first:  # A release would miss them.
            self._only_records = False
            self._agreement.verifier.doubt(first)
            return False
        return True

    def answer_one(self, index: int, kind: cython.longlong, term: int, pended: Any, code: int, value: Any) -> None:
        if kind == CONFIGURATION:
            self._touch()
            self._membership.apply(index)
        if index in self._states.truncated:
            self._states.note_replaced(index, term)
        if self._proposals.truncated:
            self._proposals.answer_truncated(index, term, code, value)
        if pended is not None:
            self._proposals.answer(pended[2], pended[0], term, code, value)

    def _end_look(self, found: list[tuple[Any, BaseException | None]]) -> None:
        self._writes_until = max(1, 2 * self._clock() - self._look_began)
        self._reads.end_to_look(found, None if self._standing.may_answer else self._standing.refusal)

    def _end_load(self, install: SnapshotInstall, is_taken: bool = True) -> None:
        """The state machine has taken over a snapshot of another member's, or has no use for a patch."""
        index = install.snapshot.index
        self._touch()
        self._installer.loaded(install)
        if not is_taken:
            return
        if index < self.applied:
            self._replay.rewind(self.applied)
        self.applied, self._only_records, self._held, self._writes_until = index, False, [], 0
        self._replay.catch_up(self.applied)
        self._replay.record.trim(index)
        self._skips.release()
        self._compaction.failed = False
        if install.reader is not None and not self._standing.is_witness:
            self._agreement.loaded(index, install.reader.agreement)
            self._healing.check_loaded()
        self._waits.touch_all()
        self._states.forget(index)
        self._proposals.cover(index)
        if not self._standing.has(Status.UNLOADED):
            self._on_event("raftplug_snapshot", index=index, kind="installed")
