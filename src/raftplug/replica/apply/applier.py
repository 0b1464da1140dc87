"""The applier: runs a state machine on committed entries, in the order of the log, each once.

It knows no log, no Raft and no network: its owner hands it entries, and gets the *outcome* of each, a code and a value.
So its work may be done in the event loop or in another thread, as long as it is done by one at a time.

One call of `apply` is a *job*.  A job consists of *runs*, between which the clock is read, so that it ends within its
budget.  `Applier` divides a job into runs, keeps track of how far the state has got, and passes each entry on:

    a transition, with or without a session    `TransitionApplier` calls the machine
    a TICK                                     `TickApplier` advances the logged time and the machine's version
    the schema in a TICK                       `SchemaApplier` changes the attributes of a `Replicated` class
    the opening or the end of a session        `Sessions`, the table that is a part of the replicated state

Replicas compare what they compute: see `raftplug.replica.agreement`.  For that, a job leaves a checksum of each outcome
(`OutcomeChecksums`), and at certain indexes a digest of the whole state (`Digester`).
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final
from zlib import crc32

from raftplug._base.constants import (
    CONFIGURATION,
    FAILED,
    NEVER,
    NOOP,
    OK,
    SEAL,
    SESSION_CLOSE,
    SESSION_OPEN,
    SESSION_TRANSITION,
    SLOW_US,
    TICK,
    TRANSITION,
    UNKNOWN,
)
from raftplug._base.ids import Name
from raftplug._base.protocol import FENCES, Protocol
from raftplug._base.settings import Settings, short_budget_us
from raftplug._machine.adapters import attached
from raftplug._machine.apply_context import Topic
from raftplug._machine.state_machine import Abilities, TransitionState, abilities
from raftplug._util.foreign import is_interrupt
from raftplug.core import _cy as cython
from raftplug.core.trimmed import Trim
from raftplug.errors import MalformedMessage
from raftplug.storage.interface import WITNESS

if not cython.compiled:
    from raftplug.core import Sessions, decode, decode_bounds, decode_open, decode_transition, encode
    from raftplug.replica.apply.digester import Digester
    from raftplug.replica.apply.machine_snapshots import MachineSnapshots, OwnSnapshot
    from raftplug.replica.apply.outcome_checksums import OutcomeChecksums
    from raftplug.replica.apply.pace import Pace
    from raftplug.replica.apply.results import Results
    from raftplug.replica.apply.run_length import RunLength
    from raftplug.replica.apply.schema_applier import SchemaApplier
    from raftplug.replica.apply.state_listener import StateListener
    from raftplug.replica.apply.tick_applier import TickApplier
    from raftplug.replica.apply.trail import may_change
    from raftplug.replica.apply.transition_applier import NO_RESULT, Outcome, TransitionApplier
    from raftplug.storage.snapshot_format import Reader

_logger = logging.getLogger("raftplug")
_MIN_PREFETCH: Final = 4  # So many requests for keyed objects are worth reading their rows together.
_READS_PER_PREFETCH: Final = 16
_RUNS_DECODED_AHEAD: Final = 16
_MAX_RUN_WEIGHT: Final = 8  # A run that computes as long as so many slow calls is slow.
_VOTE_DIGEST_INTERVAL_US: Final = 1_000_000  # Of logged time: see `_votes_often`.

Query = Callable[[Any], Any]
"""A read: a function that gets the state machine, changes nothing, and returns what it found."""


@cython.final
@cython.cclass
@cython.infer_types(True)
class Applier:
    """Keep a state machine and its table of sessions at the entry `applied`, and advance both through the log.

    Args:
        group: the group's name, for messages to people.
        machine: the state machine.
        settings: the limits.
        clock: monotonic time in µs.
        core: the namespace of one of the two cores.
        results: makes a result of what the machine returns or raises.
        snapshots: the class `MachineSnapshots`.  Compiled code must not import it, or every client would load it.
        noop_transition: the transition that the machine gets for a leader's no-op; None if it gets none.
        pace: measures what the machine does.

    Attributes:
        applied: the index of the last entry that the state holds.
        loaded: the index of the snapshot that was loaded last.
        on_disk: the last entry that a machine with a disk of its own had at the start.  It gets only later ones.
        changed: the last entry since the last load whose outcome depends on the code, so that it needs a seal.
        budget_us, short_budget_us: how long a job may take in a turn, and in a turn in which reads wait.
        has_fixed_cost: whether each run may have a cost that does not depend on its length, such as a commit.

        is_sealed: whether the group seals its outcomes.  Then `digests` has CRC-32s, by the value of `changed`.
        digest: the CRC-32 of the machine's digest after the last job; -1 if none was taken.
        digests: index and digest of the states that all replicas compare, until the owner takes them out.

        is_checked: whether the next job's outcomes are sealed, or compared with a seal, before they are shown.
        used_parts: the optional parts of its code that the machine has used.  A job that adds one is sealed before it
            is shown, so it needs a digest.
        skipped: the index of an entry that fails without a call of the machine.  It must be the only one of its job.
    """

    machine: Any = cython.declare(object, visibility="readonly")
    abilities: Abilities = cython.declare(object, visibility="readonly")
    sessions: Sessions = cython.declare(object, visibility="readonly")

    # The parts that do the work.
    ticks: TickApplier = cython.declare(TickApplier, visibility="readonly")
    schemas: SchemaApplier = cython.declare(SchemaApplier, visibility="readonly")
    checksums: OutcomeChecksums = cython.declare(OutcomeChecksums, visibility="readonly")
    listener: StateListener = cython.declare(StateListener, visibility="readonly")
    pace: Pace = cython.declare(Pace, visibility="readonly")
    run_length: RunLength = cython.declare(RunLength, visibility="readonly")
    _transitions: TransitionApplier
    _digester: Digester
    _snapshots: MachineSnapshots

    # How far the state has got.
    applied: int = cython.declare(cython.longlong, visibility="readonly")
    loaded: int = cython.declare(cython.longlong, visibility="readonly")
    on_disk: int = cython.declare(cython.longlong, visibility="readonly")
    changed: int = cython.declare(cython.longlong, visibility="readonly")

    # For the comparison of replicas.
    is_sealed: bool = cython.declare(cython.bint, visibility="readonly")
    digest: int = cython.declare(cython.longlong, visibility="readonly")
    digests: list[tuple[int, Any]] = cython.declare(list, visibility="readonly")

    # What the owner sets before a job.
    is_checked: bool = cython.declare(cython.bint, visibility="public")
    used_parts: Any = cython.declare(object, visibility="public")
    skipped: int = cython.declare(cython.longlong, visibility="public")

    # Fixed at the start.
    budget_us: int = cython.declare(cython.longlong, visibility="readonly")
    short_budget_us: int = cython.declare(cython.longlong, visibility="readonly")
    has_fixed_cost: bool = cython.declare(cython.bint, visibility="readonly")
    _group: Name
    _clock: Callable[[], int]
    _noop_transition: Any
    _max_run_weight: cython.longlong
    _tracks: cython.bint  # These three are copies of `abilities`, which compiled code reads faster.
    _is_keyed: cython.bint
    _batches: cython.bint

    # The present run, whose indexes are in [first, end).  The first is 0 between jobs.
    _run_first: cython.longlong
    _run_end: cython.longlong

    def __init__(
        self,
        *,
        group: Name,
        machine: Any,
        settings: Settings,
        clock: Callable[[], int],
        core: Any,
        results: Results,
        snapshots: Callable[[Name, Any, Abilities], Any],
        noop_transition: Any = None,
        pace: Pace | None = None,
    ) -> None:
        self.abilities = abilities(machine)
        self.machine = attached(machine)
        self.sessions = core.Sessions()

        self.budget_us = settings.apply_budget_us
        self.short_budget_us = short_budget_us(settings)
        self.has_fixed_cost = self.abilities.batches or self.abilities.on_disk
        self._group = group
        self._clock = clock
        self._noop_transition = noop_transition
        # A run that merely fills a large budget is not slow.
        self._max_run_weight = _MAX_RUN_WEIGHT + self.short_budget_us // SLOW_US
        self._tracks = self.abilities.tracks
        self._is_keyed = self.abilities.is_keyed
        self._batches = self.abilities.batches

        self._snapshots = snapshots(group, self.machine, self.abilities)
        guard = self._snapshots.guard
        self.checksums = OutcomeChecksums(results)
        self.schemas = SchemaApplier(
            machine=self.machine, guard=guard, checksums=self.checksums, max_bytes=settings.max_transition_bytes
        )
        self.ticks = TickApplier(
            group=group,
            machine=self.machine,
            abilities=self.abilities,
            guard=guard,
            checksums=self.checksums,
            schemas=self.schemas,
        )
        self._transitions = TransitionApplier(
            abilities=self.abilities,
            results=results,
            guard=guard,
            checksums=self.checksums,
            schemas=self.schemas,
            execute=core.execute,
        )
        digest_interval = settings.digest_entries if self.abilities.has_digest else 0
        self._digester = Digester(group, self.machine, digest_interval, clock, results)
        # A run cannot be interrupted, so it must fit into the short budget of a turn with reads.
        self.run_length = RunLength(self.short_budget_us, self._batches, self.has_fixed_cost)
        self.listener = StateListener(group, self.machine, self.abilities, noop_transition)
        self.pace = pace or Pace(clock, NEVER)

        self.applied = 0
        self.loaded = 0
        self.on_disk = 0
        self.changed = 0
        self.digest = -1
        self.digests = self._digester.taken
        self.is_checked = False
        self.used_parts = ()
        self.skipped = 0
        self._run_first = 0
        self._run_end = 0
        self.set_sealed(False)

    @property
    def problem(self) -> str | None:
        """Why the machine gives no digests, for `status`; None unless it has failed to."""
        return self._digester.problem

    def set_sealed(self, is_sealed: bool) -> None:
        """Say whether the next entry follows the group's first SEAL entry.

        Earlier entries keep the kind of checksum that they had, since a replay compares it with the recorded one.
        """
        self.is_sealed = is_sealed
        if self._tracks:
            take_effects = self.machine.effects_for(is_sealed, self.sessions.protocol.version)
            self.checksums.track_effects(take_effects, is_sealed)
            self.schemas.read_own()

    # ------------------------------------------------------------------- jobs

    @cython.ccall
    def apply(
        self,
        first: cython.longlong,
        entries: list[tuple[int, int, bytes]],
        until: cython.longlong,
        tell: cython.bint,
        wanted: cython.bint = True,
        decoded: Any = None,
    ) -> list[Outcome]:
        """Apply entries, one run at least, until the clock says `until`.  Return the outcomes of those applied.

        Args:
            first: the index of the first entry, which follows `applied`.
            entries: kind, term and payload of each.
            until: the time after which no run begins, µs.
            tell: whether the machine, or a hook, wants to know when each transition is applied.
            wanted: whether a caller in this process waits for the result of an entry that belongs to no session.
            decoded: the transitions, decoded in advance, in place of the payloads.  Only if `takes_decoded` allows
                that, and not with `tell`.

        Raises:
            BaseException: the replica must stop, see `results`; MachineFailed where `apply_batch` failed.
        """
        count = len(entries)
        self.digest = -1
        self.checksums.begin_job(first, count)
        self._transitions.begin_job(first, self.machine, self.sessions, self.ticks.context, wanted)

        # `start` and `end` are positions, which count the entries of the job from 0.
        began: cython.longlong = self._clock()
        start: cython.longlong = 0
        while start < count and (start == 0 or began < until):
            end: cython.longlong = self._begin_run(first, entries, start)
            self._apply_run(first, entries, start, end, decoded)
            self._end_run(first, entries, start, end, tell)
            began = self._measure_run(began, end - start)
            start = end

        self.ticks.update_deadline(self.applied)
        if self._digester.interval and self.is_sealed and self.changed >= first:
            self._end_with_digest(began)
        self._run_first = 0
        outcomes = self._transitions.end_job()
        self.checksums.end_job(outcomes)
        return outcomes

    @cython.cfunc
    def _begin_run(
        self, first: cython.longlong, entries: list[tuple[int, int, bytes]], start: cython.longlong
    ) -> cython.longlong:
        """Begin a run at the position `start`, and return the position after its last entry."""
        end: cython.longlong = min(start + self.run_length.entries, len(entries))
        interval: cython.longlong = self._digester.interval
        if interval:  # All replicas must take their digests at the same indexes, so no run reaches beyond one.
            end = min(end, start + interval - self.applied % interval)
        self._run_first = first + start
        self._run_end = first + end
        if self._is_keyed and end - start >= _MIN_PREFETCH:
            self.machine.expect(map(_transition_in, entries[start:end]))
        return end

    @cython.cfunc
    def _apply_run(
        self,
        first: cython.longlong,
        entries: list[tuple[int, int, bytes]],
        start: cython.longlong,
        end: cython.longlong,
        decoded: Any,
    ) -> None:
        """Apply the entries at the positions in [start, end)."""
        # The fast path calls the machine for each transition, so it is only right if none is queued or left out.
        may_leave_out: cython.bint = first + start <= self.on_disk or first == self.skipped
        if not (self._batches or may_leave_out):
            self._transitions.apply_run(entries, start, end, self._apply_entry, decoded)
            return
        outcomes = self._transitions.outcomes
        for kind, _, payload in entries[start:end]:
            outcomes.append(self._apply_entry(first + len(outcomes), kind, payload))
        self._transitions.flush_batch()

    @cython.cfunc
    def _end_run(
        self,
        first: cython.longlong,
        entries: list[tuple[int, int, bytes]],
        start: cython.longlong,
        end: cython.longlong,
        tell: cython.bint,
    ) -> None:
        """Count the entries at the positions in [start, end) as applied, and do what follows from that."""
        self.applied = first + end - 1
        self._find_last_change(first, entries, start, end)
        if self.has_fixed_cost and self.abilities.on_disk and self.applied > self.on_disk:
            self._set_applied_index(self.applied)
        if tell:
            for index, (kind, term, payload) in enumerate(entries[start:end], first + start):
                self.listener.tell_of_entry(index, kind, term, payload, TransitionState.Applied)
        interval: cython.longlong = self._digester.interval
        if interval and self.applied % interval == 0:
            self._take_digest(self.applied)

    @cython.cfunc
    def _find_last_change(
        self,
        first: cython.longlong,
        entries: list[tuple[int, int, bytes]],
        start: cython.longlong,
        end: cython.longlong,
    ) -> None:
        """Move `changed` to the last entry that needs a seal, if there is one at the positions in [start, end)."""
        position: cython.longlong = end
        while position > start:
            position -= 1
            kind, _, payload = entries[position]
            if may_change(kind, payload):
                self.changed = first + position
                return

    @cython.cfunc
    def _measure_run(self, began: cython.longlong, count: cython.longlong) -> cython.longlong:
        """Tell `pace` and `run_length` of a run of `count` entries, and return the time.

        A run is slow if its entries are slow on average.  That alone would hide one slow call among many fast ones, so
        the allowance is bounded, except for a machine with a fixed cost, whose runs are long on purpose.
        """
        weight: cython.longlong = count if self.has_fixed_cost else min(count, self._max_run_weight)
        calls: cython.longlong = 1 if self._batches else count
        now: cython.longlong = self.pace.did(weight, calls)
        transitions: cython.longlong = self._transitions.take_batched_count() if self._batches else count
        self.run_length.adapt(now - began, count, transitions)
        return now

    def running(self) -> tuple[int, int] | None:
        """Return the first and the last index of the entries that the machine is applying, or has stopped at.

        Any thread may call it, so it reads each attribute once.
        """
        first = self._run_first
        end = self._run_end
        present: tuple[int, int] = self._transitions.running()
        if not first:
            return None
        if first <= present[0] < end:
            return present
        return first, end - 1  # The work at the end of a run, such as a commit, belongs to all its entries.

    @cython.ccall
    def takes_decoded(self, count: cython.longlong) -> cython.bint:
        """Return whether to decode the next `count` entries in advance.

        The job must not need their payloads, and should have time for most of them, or the decoding is wasted.
        """
        has_time_for_most: cython.bint = count <= _RUNS_DECODED_AHEAD * self.run_length.entries
        return not self._batches and self.applied >= self.on_disk and has_time_for_most

    def pass_over(self, index: int) -> None:
        """Count the entries up to `index` as applied, on a replica that has no state, such as a witness."""
        self.applied = index

    @cython.ccall
    def take_touched(self) -> dict[Topic, None]:
        """Return the topics that transitions have touched since the last call.  Waiting queries listen for them."""
        return self.ticks.context.take_touched()

    def tell_all(self, notes: Sequence[tuple[int, int, int, bytes, TransitionState]]) -> None:
        """Pass the states of transitions that `TransitionStates` has collected to the machine, in their order."""
        for index, kind, term, payload, state in notes:
            self.listener.tell_of_entry(index, kind, term, payload, state)

    # ---------------------------------------------------------------- entries

    def _apply_entry(self, index: cython.longlong, kind: cython.longlong, payload: bytes) -> Outcome:
        """Apply one entry of any kind, or queue it for the batch.

        An entry that cannot be decoded fails, on every replica.  To stop instead would stop all of them, at each start.
        """
        try:
            if index <= self.on_disk:
                return self._replay_without_machine(index, kind, payload)
            if index == self.skipped:
                return self._transitions.skip(index, kind, payload)
            if kind == SESSION_TRANSITION:
                return self._transitions.apply_request(payload)
            if kind == TRANSITION:
                return self._transitions.submit(payload, None)
            return self._apply_control_entry(index, kind, payload)
        except MalformedMessage as error:
            return FAILED, ["MalformedEntry", str(error)]

    @cython.cfunc
    def _apply_control_entry(self, index: cython.longlong, kind: cython.longlong, payload: bytes) -> Outcome:
        """Apply an entry that is not a transition."""
        if kind == SESSION_OPEN:
            return OK, self._open_session(index, payload)
        if kind == SESSION_CLOSE:
            self._close_or_trim_session(payload)
        elif kind == TICK:
            self._apply_tick(index, payload)
        elif kind == CONFIGURATION and payload in FENCES:
            # A fence raises the protocol version.  The entries before it keep the earlier rules.
            self._transitions.flush_batch()
            self.sessions.protocol = self.sessions.protocol.after(Protocol(FENCES[payload]))
            self.set_sealed(self.is_sealed)
        elif kind == SEAL and self._digester.interval and self.is_sealed and may_change(kind, payload):
            # A COMPARE or WAIVE entry: no seal covers the entries before it, so the states themselves are compared.
            self._transitions.flush_batch()
            self.changed = index
            self._take_digest(index)
        elif kind == NOOP:
            if self._votes_often():  # After each election.
                self._take_digest(index)
            if self._noop_transition is not None:
                return self._transitions.submit(encode(self._noop_transition), None)
        return NO_RESULT

    @cython.cfunc
    def _open_session(self, index: cython.longlong, payload: bytes) -> Any:
        """Apply a SESSION_OPEN entry, and return the session's id."""
        self._transitions.flush_batch()  # To make room, `open` may end a session that has a queued transition.
        time_us, name = decode_open(payload)
        session = self.sessions.open(index, time_us, name, decode_bounds(payload))
        for evicted in self.sessions.evicted_names:
            _logger.warning(
                "group %s forgets session %r to make room for others, so a request that it repeats would be executed "
                "again: raise max_session_bytes",
                self._group,
                evicted,
            )
        return session

    @cython.cfunc
    def _close_or_trim_session(self, payload: bytes) -> None:
        """Apply a SESSION_CLOSE entry, which has either the id of a session or a `Trim`."""
        self._transitions.flush_batch()
        trim = Trim.in_close(payload)
        if trim is None:
            self.sessions.close(int.from_bytes(payload, "little"))
        else:
            self.sessions.trim(trim)

    @cython.cfunc
    def _apply_tick(self, index: cython.longlong, payload: bytes) -> None:
        """Apply a TICK entry, and take a digest after it if one is due."""
        self._transitions.flush_batch()  # The queued transitions see the time before the tick.
        context = self.ticks.context
        version_before = context.version
        time_before_us = context.time_us
        self.ticks.apply(index, payload, self.sessions, is_checked=self.is_checked, is_sealed=self.is_sealed)
        if self._votes_often():
            is_new_interval = context.time_us // _VOTE_DIGEST_INTERVAL_US != time_before_us // _VOTE_DIGEST_INTERVAL_US
            if is_new_interval or context.version != version_before:
                self._take_digest(index)

    @cython.cfunc
    def _replay_without_machine(self, index: cython.longlong, kind: cython.longlong, payload: bytes) -> Outcome:
        """Replay an entry that the machine already has on its own disk, for the sessions and the logged time only.

        The result is lost.  A request is still recorded as executed, or its repetition would be executed again.
        """
        if kind == SESSION_TRANSITION:
            time_us, session, sequence, below, _ = decode_transition(payload)
            known = self.sessions.admit(session, sequence, below, time_us)
            if known is None:
                self.sessions.record(session, sequence, UNKNOWN, b"")
            return self.sessions.reply(session, known or (UNKNOWN, b""))
        if kind in (SESSION_OPEN, SESSION_CLOSE, CONFIGURATION):
            return self._apply_control_entry(index, kind, payload)
        if kind == TICK:
            self.ticks.record(index, payload, self.sessions, is_checked=self.is_checked)
        return NO_RESULT

    # ---------------------------------------------------------------- digests

    @cython.cfunc
    def _end_with_digest(self, now: cython.longlong) -> None:
        """Set `digest` after a job, if a seal needs it, or if it is useful and there is time."""
        is_needed: cython.bint = self.is_checked or bool(self.used_parts)
        # After a crash, other code may have to reproduce this state, and results alone would not show that it has.
        is_useful: cython.bint = self.checksums.has_orders and not self._tracks
        if is_needed or (is_useful and self._digester.has_time(now)):
            digest = self._machine_digest()
            if digest is not None:
                self.digest = crc32(digest)
            if not self.is_checked:
                self._digester.charge(now)

    @cython.cfunc
    def _machine_digest(self) -> Any:
        """Return the machine's digest of the state at `applied`, or None."""
        if self.applied < self.on_disk:
            return None  # The machine's state is a later one.
        return self._digester.ask_machine()

    def _take_digest(self, index: int) -> None:
        """Add the digest of the state at `index` to `digests`."""
        digest = self._machine_digest()
        if digest is None:
            return
        if self.is_sealed:
            self._digester.add_for_seal(self.changed, digest)
            return
        # The sessions' results are left out where they may differ without harm.  Of what a machine has on its disk, not
        # every replica knows the results: see `_replay_without_machine`.  And an edit of a class may reword its errors.
        with_results = not (self.abilities.on_disk or self._tracks)
        self._digester.add_for_vote(index, digest, self.sessions.snapshot(with_results=with_results))

    @cython.cfunc
    def _votes_often(self) -> cython.bint:
        """Return whether to take additional digests, because a `Replicated` class runs in a group without seals.

        The vote on digests needs a majority with the right state.  So it must find the first edited replica before the
        rollout reaches the next one.
        """
        return self._tracks and self._digester.interval > 0 and not self.is_sealed

    # ------------------------------------------------------------------ reads

    def answer_reads(
        self, reads: Sequence[Query], until: int, queries: Sequence[bytes] = ()
    ) -> list[tuple[Any, BaseException | None]]:
        """Answer reads, one at least, until the clock says `until`.  Return the value or the exception of each.

        `queries` has the encoded query of each read, as far as it is known, so that keyed objects can be prefetched.
        """
        answers: list[tuple[Any, BaseException | None]] = []
        for read in reads:
            position: cython.longlong = len(answers)
            try:
                if self._is_keyed and not position % _READS_PER_PREFETCH and len(queries) >= position + _MIN_PREFETCH:
                    self.machine.expect(map(_decoded_or_none, queries[position : position + _READS_PER_PREFETCH]))
                answers.append((read(self.machine), None))
            except BaseException as raised:  # A read changes nothing: whatever it raises is its answer.
                if is_interrupt(raised):
                    raise
                answers.append((None, raised))
            if self.pace.did() >= until:
                break
        return answers

    # ---------------------------------------------------- starts and snapshots

    def start(self, last: int) -> None:
        """Ask a machine with a disk of its own how far it is.  `last` is the end of the log.

        Raises:
            WrongDirectory: it is ahead of the log: one of the two is of another node, or older.
            MachineFailed: it returned no index.
        """
        if self.abilities.on_disk:
            self.on_disk = self._snapshots.read_applied_index(last)
            self.ticks.update_deadline(self.applied)

    def initial_snapshot(self) -> OwnSnapshot | None:
        """Start from the snapshot that the machine keeps by itself, and return it; None if it has none.

        Raises:
            MachineFailed: the machine raised, or returned something that is no snapshot.
        """
        own = self._snapshots.restore_own()
        if own is not None:
            self.applied = own.last_index
            self.ticks.update_deadline(self.applied)
        return own

    def rewind(self, sessions: Any) -> None:
        """Forget all entries, and what a failed job left, since the machine was emptied.  `sessions` is a new table."""
        self.sessions = sessions
        self.ticks.rewind()
        self._transitions.rewind()
        self.applied = 0
        self.loaded = 0
        self.on_disk = 0
        self.changed = 0
        self._run_first = 0
        del self.digests[:]
        self.set_sealed(False)

    def is_ahead(self) -> bool:
        """Return whether the machine has entries after `applied` on its own disk, so that no snapshot can be made."""
        return self.applied < self.on_disk

    def capture(self, index: int, term: int) -> tuple[int, Iterator[bytes]]:
        """Capture the machine's state for a snapshot.  Return its kind, and its bytes, which are produced lazily.

        Raises:
            Exception: whatever the machine raises.
        """
        return self._snapshots.capture(index, term)

    def load(self, reader: Reader) -> None:
        """Replace the machine's state and the sessions by those of a snapshot.

        Raises:
            MachineFailed: the machine raised, or takes no such snapshot.
            MalformedMessage: the snapshot is damaged, or holds no state.
        """
        index = reader.snapshot.index
        if reader.kind == WITNESS:
            raise MalformedMessage("a witness's snapshot, which holds no state")
        self.ticks.before_load(reader.sessions)  # It refuses a later version, before the machine is touched.
        if index > self.on_disk:  # Else the machine has all of it on its own disk.
            self._snapshots.restore(reader)
            if self.abilities.on_disk:
                self._set_applied_index(index)
        self.sessions = reader.sessions
        self.set_sealed(reader.agreement is not None)
        self.applied = index
        self.loaded = index
        self.changed = 0
        self.ticks.after_load(self.sessions)
        self.ticks.update_deadline(self.applied)

    def _set_applied_index(self, index: int) -> None:
        """Have a machine with a disk of its own store how far it is, so that a restart repeats no entry."""
        try:
            self.machine.set_applied_index(index)
        except BaseException as raised:
            self._snapshots.guard.fail("set_applied_index", raised)


def _transition_in(entry: tuple[int, int, bytes]) -> Any:
    """Return the transition in an entry; None if it has none."""
    kind, _, payload = entry
    try:
        if kind == SESSION_TRANSITION:
            _, _, _, _, encoded = decode_transition(payload)
            return decode(encoded)
        return decode(payload) if kind == TRANSITION else None
    except MalformedMessage:
        return None


def _decoded_or_none(query: bytes) -> Any:
    """Return a decoded query; None if it is malformed."""
    try:
        return decode(query)
    except MalformedMessage:
        return None
