"""The applier: runs a state machine on committed entries, in the order of the log, each once.

It knows no log, no Raft and no network: its owner hands it entries, and gets the *outcome* of each, a code and a value.
So its work may be done in the event loop or in another thread, as long as it is done by one at a time.

One call of `apply` is a *job*.  A job consists of *runs*, between which the clock is read.  By the kind of an entry:

* A transition goes to the machine.  If the machine takes batches, the transitions of a run are queued, and go to it in
  one call.  The queue is flushed before any entry that must see their effects, or that changes how they are applied.
* A session's transition first passes the table of sessions.  A client that repeats a request gets the recorded result,
  and the machine does not see it twice.  That table is a part of the replicated state.
* A TICK advances the logged time, which fires timers.  It may also raise the machine's version, or bring the *schema*
  of a `Replicated` class: its attributes and their defaults, which the stored format calls its shape.

For each entry the applier also computes a checksum of its outcome.  The leader logs these (a *seal*), and the other
replicas compare theirs: see `raftplug.replica.agreement`.

During a rollout replicas run different code, each with an id.  `code` is the id of this replica's.  `author` is that of
the code which *decides* the present entries: the one named in their seal, or this replica's while they have none.  It
is empty (`_ANY_AUTHOR`) if no particular code does.  All replicas must reach the author's state, so only the author's
schema may take effect.  A schema takes effect in two ways:

* A TICK brings it.  It counts if the code that logged it is the author, or if any code may be.
* It is *implied*: an entry comes before the TICK with this code's schema, and the code would miss attributes in the
  state (`_calls_need_schema`).  Then the machine takes its own schema (`_OWN_SCHEMA`) first.  Before a call or a timer
  it does so only as the named author: without one, replicas with different code would each change the state in their
  own way.  Before an upgrade no author need be named, since the migration needs the attributes of the new version.
"""

import logging
from array import array
from collections.abc import Callable, Iterator, Sequence
from functools import partial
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
    UNDER_WAY,
    UNKNOWN,
)
from raftplug._base.ids import Name
from raftplug._base.protocol import FENCES, SUPPORTED, Protocol, StateLimits
from raftplug._base.settings import Settings, short_budget_us
from raftplug._machine.adapters import MigrationFailed, attached
from raftplug._machine.apply_context import ApplyContext, Tick, Topic, shape_in
from raftplug._machine.state_machine import Abilities, TransitionState, abilities
from raftplug._util.foreign import is_interrupt, log_raised, short, text_of, type_name
from raftplug.core import _cy as cython
from raftplug.core.trimmed import Trim
from raftplug.errors import InvalidTransition, MachineFailed, MalformedMessage, TransitionFailed
from raftplug.storage.interface import WITNESS

if not cython.compiled:
    from raftplug.core import Sessions, as_reply, decode, decode_bounds, decode_open, decode_transition, encode
    from raftplug.replica.apply.checksums import checksum_of
    from raftplug.replica.apply.digester import Digester
    from raftplug.replica.apply.guard import MachineGuard
    from raftplug.replica.apply.machine_snapshots import MachineSnapshots, OwnSnapshot
    from raftplug.replica.apply.pace import Pace
    from raftplug.replica.apply.results import Encoded, Results
    from raftplug.replica.apply.run_length import RunLength
    from raftplug.replica.apply.state_listener import StateListener
    from raftplug.replica.apply.trail import may_change
    from raftplug.storage.snapshot_format import Reader

_logger = logging.getLogger("raftplug")
_MIN_PREFETCH: Final = 4  # So many requests for keyed objects are worth reading their rows together.
_READS_PER_PREFETCH: Final = 16
_RUNS_DECODED_AHEAD: Final = 16
_MAX_RUN_WEIGHT: Final = 8  # A run that computes as long as so many slow calls is slow.
_ANY_AUTHOR: Final = b""
_OWN_SCHEMA: Final = b""  # In place of a logged schema: that of this replica's code.
_NOT_MIGRATED: Final = 12  # Part of the checksum of a tick whose version did not take effect.

Outcome = tuple[int, Any]
"""The outcome of one entry: a code and a value.

The code is OK, FAILED or, for a session's entry, the reason why it was not executed.  The value is what the machine
returned, or TransitionFailed if it raised; for a session's entry it is the value of the reply."""

_IN_BATCH: Final[Outcome] = (UNKNOWN, None)  # Stands in for the outcome of a transition until its batch is executed.
_DONE: Final[Outcome] = (OK, None)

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
        deadline: the index of an entry, and the logged time at which something expires in the state there, µs; NEVER
            if nothing does.
        alarm: the wall-clock time at which a timer of a `Replicated` class expires, µs; NEVER if none is ahead.
        ticks: how many ticks were applied since the start.
        failed_migration: why the machine's version has not taken effect; None unless its migration raised.
        size: the number of entries in the next run.
        has_fixed_cost: whether each run may have a cost that does not depend on its length, such as a commit.
        listener: tells the machine the states of transitions.

        checksums: the checksum of each outcome of the last job.
        orders: with `has_orders`, a CRC-32 of each result of the last job that shows the order of its items.
        digest: the CRC-32 of the machine's digest after the last job; -1 if none was taken.
        digests: index and digest of the states that all replicas compare, until the owner takes them out.
        is_sealed: whether the group seals its outcomes.  Then `digests` has CRC-32s, by the value of `changed`.

        is_checked: whether the next job's outcomes are sealed, or compared with a seal, before they are shown.
        used_parts: the optional parts of its code that the machine has used.  A job that adds one is sealed before it
            is shown, so it needs a digest.
        skipped: the index of an entry that fails without a call of the machine.  It must be the only one of its job.
        code: the id of this replica's code.
        author: the id of the code that decides the next job's outcomes; empty if any code may.

        schema: the schema of this code's `Replicated` class, which the leader logs in a tick; None for other machines.
        lacks_schema: whether the state needs that entry.
        first_schema_index: the index at which the state got its first schema, until the owner resets it.
    """

    machine: Any = cython.declare(object, visibility="readonly")
    abilities: Abilities = cython.declare(object, visibility="readonly")
    sessions: Sessions = cython.declare(object, visibility="readonly")
    pace: Pace = cython.declare(Pace, visibility="readonly")
    listener: StateListener = cython.declare(StateListener, visibility="readonly")
    budget_us: int = cython.declare(cython.longlong, visibility="readonly")
    short_budget_us: int = cython.declare(cython.longlong, visibility="readonly")
    applied: int = cython.declare(cython.longlong, visibility="readonly")
    loaded: int = cython.declare(cython.longlong, visibility="readonly")
    on_disk: int = cython.declare(cython.longlong, visibility="readonly")
    changed: int = cython.declare(cython.longlong, visibility="readonly")
    deadline: tuple[int, int] = cython.declare(object, visibility="readonly")
    alarm: int = cython.declare(cython.longlong, visibility="readonly")
    ticks: int = cython.declare(cython.longlong, visibility="readonly")
    failed_migration: str | None = cython.declare(object, visibility="readonly")
    size: int = cython.declare(cython.longlong, visibility="readonly")
    has_fixed_cost: bool = cython.declare(cython.bint, visibility="readonly")

    # What a job leaves for the comparison of replicas.
    checksums: "array[int]" = cython.declare(object, visibility="readonly")
    orders: "array[int]" = cython.declare(object, visibility="readonly")
    digest: int = cython.declare(cython.longlong, visibility="readonly")
    digests: list[tuple[int, Any]] = cython.declare(list, visibility="readonly")
    is_sealed: bool = cython.declare(cython.bint, visibility="readonly")

    # What the owner sets before a job.
    has_orders: bool = cython.declare(cython.bint, visibility="public")
    is_checked: bool = cython.declare(cython.bint, visibility="public")
    used_parts: Any = cython.declare(object, visibility="public")
    skipped: int = cython.declare(cython.longlong, visibility="public")
    code: bytes = cython.declare(object, visibility="public")
    author: bytes = cython.declare(object, visibility="public")

    # The schema of a `Replicated` class.
    schema: bytes | None = cython.declare(object, visibility="readonly")
    lacks_schema: bool = cython.declare(cython.bint, visibility="readonly")
    first_schema_index: int = cython.declare(cython.longlong, visibility="public")
    _max_schema_bytes: int
    _calls_need_schema: cython.bint  # Whether this code's calls would miss an attribute in the state.

    _group: Name
    _clock: Callable[[], int]
    _results: Results
    _guard: MachineGuard
    _snapshots: MachineSnapshots
    _digester: Digester
    _run_length: RunLength
    _max_run_weight: cython.longlong
    _context: ApplyContext
    _execute: Callable[..., None]
    _noop_transition: Any
    _zero_checksum: Any
    _take_effects: (
        Any  # Returns the checksum of what a machine that tracks its changes has changed since the last call.
    )

    # Copies of `abilities`, which compiled code reads faster.
    _tracks: cython.bint
    _has_time: cython.bint
    _is_keyed: cython.bint
    _batches: cython.bint

    # The present job.  A *position* counts its entries from 0.
    _first: cython.longlong  # The index of its first entry.
    _outcomes: list[Outcome]  # Those so far, so the length is the position of the present entry.
    _raised: list[int]  # The positions at which the machine raised.
    _wanted: cython.bint  # Whether a caller in this process waits for the results.
    _outside: BaseException | None  # The exception that is being handled around the job, if any.
    _transition: Any  # The machine's method that applies one transition.
    _encoders: tuple[Callable[..., Encoded], Callable[..., Encoded]]  # For a session: of a value, and of an exception.

    # The present run, whose indexes are in [first, end).  The first is 0 between jobs.
    _run_first: cython.longlong
    _run_end: cython.longlong
    _queued: list[tuple[int, Any, tuple[int, int] | None]]  # For the next batch: position, transition and request.
    _batch: tuple[int, int] | None  # The first and the last index of the batch that the machine is executing.
    _batched: cython.longlong  # How many transitions the batches of this run had.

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
        self._tracks = self.abilities.tracks
        self._has_time = self.abilities.has_time
        self._is_keyed = self.abilities.is_keyed
        self._batches = self.abilities.batches
        self.budget_us = settings.apply_budget_us
        self.short_budget_us = short_budget_us(settings)
        self.has_fixed_cost = self._batches or self.abilities.on_disk

        self._group = group
        self._clock = clock
        self._results = results
        self._execute = core.execute
        self._noop_transition = noop_transition
        self._context = ApplyContext()
        self._snapshots = snapshots(group, self.machine, self.abilities)
        self._guard = self._snapshots.guard
        digest_interval = settings.digest_entries if self.abilities.has_digest else 0
        self._digester = Digester(group, self.machine, digest_interval, clock, results)
        # A run cannot be interrupted, so it must fit into the short budget of a turn with reads.
        self._run_length = RunLength(self.short_budget_us, self._batches, self.has_fixed_cost)
        # A run that merely fills a large budget is not slow.
        self._max_run_weight = _MAX_RUN_WEIGHT + self.short_budget_us // SLOW_US
        self.listener = StateListener(group, self.machine, self.abilities, noop_transition)
        self.pace = pace or Pace(clock, NEVER)

        self.applied = self.loaded = self.on_disk = self.changed = 0
        self.deadline = (0, NEVER)
        self.alarm = NEVER
        self.ticks = 0
        self.failed_migration = None
        self.size = self._run_length.entries

        self.checksums = array("I")
        self.orders = array("I")
        self._zero_checksum = array("I", [0])
        self.digest = -1
        self.digests = self._digester.taken

        self.has_orders = False
        self.is_checked = False
        self.used_parts = ()
        self.skipped = 0
        self.code = bytes(8)
        self.author = _ANY_AUTHOR

        self.schema = None
        self.lacks_schema = False
        self.first_schema_index = 0
        self._max_schema_bytes = settings.max_transition_bytes
        self._calls_need_schema = False

        self._first = 0
        self._outcomes = []
        self._raised = []
        self._wanted = True
        self._outside = None
        self._transition = None
        self._encoders = results.encoded, results.encoded_exception
        self._run_first = self._run_end = 0
        self._queued = []
        self._batch = None
        self._batched = 0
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
            self._take_effects = self.machine.effects_for(is_sealed, self.sessions.protocol.version)
            self._take_effects()  # Discard those of a load, which belong to no entry.
            self.schema = self.machine.own_schema(self._max_schema_bytes)  # It depends on the protocol version.
            self._compare_schemas()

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
        self._begin_job(first, count, wanted)
        outcomes = self._outcomes
        apply_one = self._apply_one

        # Python makes an exception that is being handled around this job the context of each that the machine raises.
        # `results` must know it, or it would take it for a cause of the machine's exception.
        results = self._results
        outside = self._outside = results.handled()
        kept = failed = None
        if outside is None:  # The usual case.
            kept = results.local if wanted else None
            failed = results.failure
            self._encoders = results.encoded, results.encoded_exception
        else:
            kept = partial(results.local, outside=outside) if wanted else None
            failed = partial(results.failure, outside=outside)
            self._encoders = (
                partial(results.encoded, outside=outside),
                partial(results.encoded_exception, outside=outside),
            )

        began: cython.longlong = self._clock()
        done: cython.longlong = 0
        end: cython.longlong
        while done < count and (not done or began < until):
            end = self._begin_run(entries, done)
            if self._batches or first + done <= self.on_disk or first == self.skipped:
                for kind, _, payload in entries[done:end]:
                    outcomes.append(self._take(first + len(outcomes), kind, payload))
            else:  # The fast path: a tight loop over plain transitions, which leaves other entries to `_take`.
                # It decodes each transition, passes it to `apply_one`, and appends to `outcomes` what `kept` makes of
                # the value, or `failed` of the exception.
                self._execute(first, entries, done, end, apply_one, decode, kept, failed, self._take, outcomes, decoded)
            self._end_run(entries, done, end, tell)
            now: cython.longlong = self._record_run(end - done)
            self._adapt_run_length(now - began, end - done)
            began = now
            done = end

        self._update_deadline()
        if self._digester.interval and self.is_sealed and self.changed >= first:
            self._end_with_digest(began)
        self._run_first = 0
        self._outcomes = []
        self._end_checksums(outcomes)
        return outcomes

    @cython.cfunc
    def _begin_job(self, first: cython.longlong, count: cython.longlong, wanted: cython.bint) -> None:
        """Reset what belongs to one job, for `count` entries from the index `first` on."""
        self._first = first
        self._wanted = wanted
        self._outcomes = []
        self._transition = self.machine.apply_at if self._has_time else self.machine.apply_transition
        self._batch = None
        del self._raised[:]
        self.digest = -1
        self.checksums = self._zero_checksum * count
        if self.has_orders:
            self.orders = self._zero_checksum * count

    @cython.cfunc
    def _begin_run(self, entries: list[tuple[int, int, bytes]], start: cython.longlong) -> cython.longlong:
        """Begin a run at the position `start`, and return the position after its last entry."""
        end: cython.longlong = min(start + self.size, len(entries))
        interval: cython.longlong = self._digester.interval
        if interval:  # All replicas must take their digests at the same indexes, so no run reaches beyond one.
            end = min(end, start + interval - self.applied % interval)
        self._run_first = self._first + start
        self._run_end = self._first + end
        if self._is_keyed and end - start >= _MIN_PREFETCH:
            self.machine.expect(map(_transition_in, entries[start:end]))
        return end

    @cython.cfunc
    def _end_run(
        self, entries: list[tuple[int, int, bytes]], start: cython.longlong, end: cython.longlong, tell: cython.bint
    ) -> None:
        """Complete the run of the entries at the positions in [start, end)."""
        if self._queued:
            self._flush_batch()
        self.applied = self._first + end - 1
        self._find_last_change(entries, start, end)
        if self.has_fixed_cost and self.abilities.on_disk and self.applied > self.on_disk:
            self._set_applied_index(self.applied)
        if tell:
            for index, (kind, term, payload) in enumerate(entries[start:end], self._first + start):
                self.listener.tell_of_entry(index, kind, term, payload, TransitionState.Applied)
        interval: cython.longlong = self._digester.interval
        if interval and self.applied % interval == 0:
            self._take_digest(self.applied)

    @cython.cfunc
    def _find_last_change(
        self, entries: list[tuple[int, int, bytes]], start: cython.longlong, end: cython.longlong
    ) -> None:
        """Move `changed` to the last entry that needs a seal, if there is one at the positions in [start, end)."""
        position: cython.longlong = end
        while position > start:
            position -= 1
            kind, _, payload = entries[position]
            if may_change(kind, payload):
                self.changed = self._first + position
                return

    @cython.cfunc
    def _record_run(self, count: cython.longlong) -> cython.longlong:
        """Tell `pace` of a run of `count` entries, and return the time.

        A run is slow if its entries are slow on average.  That alone would hide one slow call among many fast ones, so
        the allowance is bounded, except for a machine with a fixed cost, whose runs are long on purpose.
        """
        weight: cython.longlong = count if self.has_fixed_cost else min(count, self._max_run_weight)
        calls: cython.longlong = 1 if self._batches else count
        return self.pace.did(weight, calls)

    @cython.cfunc
    def _adapt_run_length(self, took_us: cython.longlong, count: cython.longlong) -> None:
        """Set `size` after a run of `count` entries."""
        transitions: cython.longlong = self._batched if self._batches else count
        self._batched = 0
        self._run_length.adapt(took_us, count, transitions)
        self.size = self._run_length.entries

    def running(self) -> tuple[int, int] | None:
        """Return the first and the last index of the entries that the machine is applying, or has stopped at.

        Any thread may call it, so it reads each attribute once.
        """
        first = self._run_first
        end = self._run_end
        batch = self._batch
        index = self._first + len(self._outcomes)
        if not first:
            return None
        if batch is not None:
            return batch
        if first <= index < end:
            return index, index
        return first, end - 1  # The work at the end of a run, such as a commit, belongs to all its entries.

    @cython.ccall
    def takes_decoded(self, count: cython.longlong) -> cython.bint:
        """Return whether to decode the next `count` entries in advance.

        The job must not need their payloads, and should have time for most of them, or the decoding is wasted.
        """
        return not self._batches and self.applied >= self.on_disk and count <= _RUNS_DECODED_AHEAD * self.size

    def pass_over(self, index: int) -> None:
        """Count the entries up to `index` as applied, on a replica that has no state, such as a witness."""
        self.applied = index

    @cython.ccall
    def take_touched(self) -> dict[Topic, None]:
        """Return the topics that transitions have touched since the last call.  Waiting queries listen for them."""
        return self._context.take_touched()

    def tell_all(self, notes: Sequence[tuple[int, int, int, bytes, TransitionState]]) -> None:
        """Pass the states of transitions that `TransitionStates` has collected to the machine, in their order."""
        for index, kind, term, payload, state in notes:
            self.listener.tell_of_entry(index, kind, term, payload, state)

    # ---------------------------------------------------------------- entries

    def _take(self, index: cython.longlong, kind: cython.longlong, payload: bytes) -> Outcome:
        """Apply one entry of any kind, or queue it for the batch.

        An entry that cannot be decoded fails, on every replica.  To stop instead would stop all of them, at each start.
        """
        sessions = self.sessions
        try:
            if index <= self.on_disk:
                return self._take_again(index, kind, payload)
            if index == self.skipped:
                return self._take_skipped(index, kind, payload)
            if kind != SESSION_TRANSITION:
                return self._take_other(index, kind, payload)
            if not self._batches:
                return sessions.execute(payload, self._apply_one, self._has_time, decode, *self._encoders)
            time_us, session, sequence, below, transition = decode_transition(payload)
            known = sessions.admit(session, sequence, below, time_us)
            if known is UNDER_WAY:
                # It repeats a request that is still queued.  Execute that, so that its result answers this one too.
                self._flush_batch()
                known = sessions.admit(session, sequence, below, time_us)
            if known is not None:
                return sessions.reply(session, known)
            return self._submit(transition, (session, sequence))
        except MalformedMessage as error:
            return FAILED, ["MalformedEntry", str(error)]

    @cython.cfunc
    def _take_other(self, index: int, kind: cython.longlong, payload: bytes) -> Outcome:
        """Apply an entry that is not a session's transition."""
        if kind == TRANSITION:
            return self._submit(payload, None)
        if kind == SESSION_OPEN:
            self._flush_batch()  # To make room, it may end a session that has a queued transition.
            session = self.sessions.open(index, *decode_open(payload), decode_bounds(payload))
            for name in self.sessions.evicted_names:
                text = "group %s forgets session %r, whose sequences can now run again: raise max_session_bytes"
                _logger.warning(text, self._group, name)
            return OK, session
        if kind == SESSION_CLOSE:
            self._flush_batch()
            trim = Trim.in_close(payload)
            if trim is None:
                self.sessions.close(int.from_bytes(payload, "little"))
            else:
                self.sessions.trim(trim)
        elif kind == TICK:
            self._take_tick(index, payload)
        elif kind == CONFIGURATION and payload in FENCES:
            # A fence raises the protocol version.  The entries before it keep the earlier rules.
            self._flush_batch()
            self.sessions.protocol = self.sessions.protocol.after(Protocol(FENCES[payload]))
            self.set_sealed(self.is_sealed)
        elif kind == SEAL and self._digester.interval and self.is_sealed and may_change(kind, payload):
            # A COMPARE or WAIVE entry: no seal covers the entries before it, so the states themselves are compared.
            self._flush_batch()
            self.changed = index
            self._take_digest(index)
        elif kind == NOOP:
            if self._votes_often():  # After each election.
                self._take_digest(index)
            if self._noop_transition is not None:
                return self._submit(encode(self._noop_transition), None)
        return _DONE

    def _take_skipped(self, index: int, kind: int, payload: bytes) -> Outcome:
        """Fail an entry that the group has decided to skip, without a call of the machine."""
        request = None
        self.checksums[0] = self._results.SKIPPED
        if kind == SESSION_TRANSITION:
            time_us, session, sequence, below, _ = decode_transition(payload)
            known = self.sessions.admit(session, sequence, below, time_us)
            if known is not None:
                return self.sessions.reply(session, known)
            request = (session, sequence)
        text = f"entry {index} was not executed: an operator had it skipped"
        return self._outcome_of_failure(request, TransitionFailed("EntrySkipped", text))

    def _take_again(self, index: int, kind: int, payload: bytes) -> Outcome:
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
            return self._take_other(index, kind, payload)
        if kind == TICK:
            self._read_tick(payload)
        return _DONE

    # ------------------------------------------------------------ transitions

    def _submit(self, encoded: bytes, request: tuple[int, int] | None) -> Outcome:
        """Execute a transition, or queue it if the machine takes batches.

        `request` is its session and its sequence number; None if it belongs to no session.
        """
        try:
            transition = decode(encoded)
        except MalformedMessage as raised:
            self._flush_batch()  # Results are recorded in the order of the log.
            return self._outcome_of_failure(request, self._results.failure(raised, self._outside))
        if self._batches:
            self._queued.append((len(self._outcomes), transition, request))
            return _IN_BATCH
        try:
            value = self._apply_one(transition)
        except Exception as raised:
            return self._outcome_of_failure(request, self._results.failure(raised, self._outside))
        return self._outcome_of_value(request, value)

    def _apply_one(self, transition: Any, client: int = 0) -> Any:
        """Call the machine with the transition of the present entry, and add what it does to the entry's checksum."""
        position: cython.longlong = len(self._outcomes)
        # Rule Imply: this code decides an entry that was logged before its schema, and would miss its own attributes.
        if self._calls_need_schema and self.author == self.code:
            self._change_schema(self._first + position, _OWN_SCHEMA)
        try:
            if self._has_time:
                context = self._context
                context.index = self._first + position
                context.client = client
                value = self._transition(transition, context)
            else:
                value = self._transition(transition)
        except Exception:
            self._add_to_checksum(position, None, True)
            raise
        self._add_to_checksum(position, value, False)
        return value

    def _flush_batch(self) -> None:
        """Execute the queued transitions in one call of the machine, and fill in their outcomes."""
        queued = self._queued
        if not queued:
            return
        self._queued = []
        self._batched += len(queued)
        first: cython.longlong = self._first
        if self._has_time:
            context = self._context
            context.indexes = [first + position for position, _, _ in queued]
            context.clients = [request[0] if request else 0 for _, _, request in queued]
            context.index = context.indexes[-1]
            context.client = 0
        first_position, _, _ = queued[0]
        last_position, _, _ = queued[-1]
        self._batch = first + first_position, first + last_position
        results = self._apply_batch([transition for _, transition, _ in queued])
        for (position, _, request), result in zip(queued, results, strict=True):
            has_raised = issubclass(type(result), BaseException)
            self._add_to_checksum(position, result, has_raised)
            if has_raised:
                failed = self._results.failure(result, self._outside)
                self._outcomes[position] = self._outcome_of_failure(request, failed)
            else:
                self._outcomes[position] = self._outcome_of_value(request, result)
        self._batch = None

    def _apply_batch(self, transitions: list[Any]) -> list[Any]:
        """Call the machine with a batch, and return a value or an exception for each transition.

        Batch boundaries differ between replicas, so an exception of the call as a whole cannot become a result.
        """
        method = "apply_batch_at" if self._has_time else "apply_batch"
        try:
            if self._has_time:
                results = self.machine.apply_batch_at(transitions, self._context)
            else:
                results = self.machine.apply_batch(transitions)
        except Exception as raised:
            if self._results.stops(raised, self._outside):
                raise
            raise self._guard.error(
                f"{method} of {type_name(self.machine)} raised {type_name(raised)}: {text_of(raised)}; how "
                "much of the batch was applied is unknown: it must return a transition's exception as its result"
            ) from raised
        if type(results) is not list or len(results) != len(transitions):
            found = f"{len(results)} results" if type(results) is list else type_name(results)
            raise self._guard.error(
                f"{method} of {type_name(self.machine)} returned {found} for {len(transitions)} transitions: it must "
                "return a list of as many results"
            )
        return results

    def _outcome_of_value(self, request: tuple[int, int] | None, value: Any) -> Outcome:
        """Return the outcome of a transition for which the machine has returned `value`."""
        if request is not None:
            return self._record_result(request, self._results.encoded(value, self._outside))
        if self._wanted:
            return self._results.local(value, self._outside)
        return _DONE

    def _outcome_of_failure(self, request: tuple[int, int] | None, failed: TransitionFailed) -> Outcome:
        """Return the outcome of a transition that has failed."""
        if request is not None:
            return self._record_result(request, self._results.encoded_failure(failed))
        return FAILED, failed

    def _record_result(self, request: tuple[int, int], result: Encoded) -> Outcome:
        """Record the result of a session's request, so that a repetition gets it too.  Return the reply."""
        session, sequence = request
        code, data = result[0], result[1]
        self.sessions.record(session, sequence, code, data)
        return as_reply(result)

    # ------------------------------------------------------ checksums, digests

    @cython.cfunc
    def _add_to_checksum(self, position: cython.longlong, value: Any, has_raised: cython.bint) -> None:
        """Add a call of the machine, which has returned `value` or has raised, to the checksum of an entry."""
        checksums = self.checksums
        if has_raised:
            self._raised.append(position)  # `_end_checksums` adds the kind of error, once the outcome has it.
        elif value is not None:
            # For a machine that tracks its changes, `checksums` stands for the state alone, and `orders` has all
            # results.  So a result that varies between replicas can be told from a state that differs.
            is_kept_apart: cython.bint = self._tracks and self.is_sealed
            if not is_kept_apart:
                checksums[position] ^= checksum_of(value)
            if self.has_orders and (is_kept_apart or isinstance(value, (list, dict, tuple))):
                try:
                    self.orders[position] = crc32(encode(value))
                except InvalidTransition:  # The result is no plain data.  Its caller gets that error.
                    pass
        if self._tracks:
            checksums[position] = (31 * checksums[position] + self._take_effects()) & 0xFFFFFFFF

    @cython.cfunc
    def _end_checksums(self, outcomes: list[Outcome]) -> None:
        """Add the kinds of the job's errors to their checksums, and drop those of entries that were not applied."""
        checksums = self.checksums
        while self._raised:
            position = self._raised.pop()
            _, failed = outcomes[position]
            kind = failed[0] if type(failed) is list else failed.kind  # A session's reply is [kind, message, ...].
            checksums[position] ^= self._results.checksum_of_error(kind)
        if len(checksums) > len(outcomes):
            del checksums[len(outcomes) :]
            del self.orders[len(outcomes) :]

    @cython.cfunc
    def _end_with_digest(self, now: cython.longlong) -> None:
        """Set `digest` after a job, if a seal needs it, or if it is useful and there is time."""
        is_needed: cython.bint = self.is_checked or bool(self.used_parts)
        # After a crash, other code may have to reproduce this state, and results alone would not show that it has.
        is_useful: cython.bint = self.has_orders and not self._tracks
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
        # every replica knows the results: see `_take_again`.  And an edit of a class may reword its errors.
        with_results = not (self.abilities.on_disk or self._tracks)
        self._digester.add_for_vote(index, digest, self.sessions.snapshot(with_results=with_results))

    @cython.cfunc
    def _votes_often(self) -> cython.bint:
        """Return whether to take additional digests, because a `Replicated` class runs in a group without seals.

        The vote on digests needs a majority with the right state.  So it must find the first edited replica before the
        rollout reaches the next one.
        """
        return self._tracks and self._digester.interval > 0 and not self.is_sealed

    # ------------------------------------------- ticks: time, version, schema

    @cython.cfunc
    def _take_tick(self, index: int, payload: bytes) -> None:
        """Apply a TICK entry: take its schema, upgrade the machine, and let it expire what is due."""
        self._flush_batch()  # The queued transitions see the time before the tick.
        context = self._context
        able = self.abilities
        version_before = context.version
        epoch_before = context.epoch
        second_before = context.time_us // 10**6
        self._read_tick(payload)

        logged = shape_in(payload) if self._tracks else None
        if logged is not None:
            # Rule Author: a schema counts only if its code decides this entry.  So a node with edited code that is
            # elected, and hands over at once, leaves nothing in the state.
            logged_by, schema = logged
            if self._may_decide(logged_by):
                self._change_schema(index, schema)
        if context.version > version_before and "upgraded" in able.hears_of:
            if self._calls_need_schema and self._may_decide(self.code):
                self._change_schema(index, _OWN_SCHEMA)
            self._upgrade(index, version_before)
            if self._tracks:
                self._compare_schemas()
        if context.epoch > epoch_before and "restored" in able.hears_of:
            self._notify_machine("restored", index)
        if able.has_deadlines and self._next_deadline() <= context.time_us:
            if self._calls_need_schema and self.author == self.code:
                self._change_schema(index, _OWN_SCHEMA)
            self._notify_machine("tick", index)
        if self._votes_often() and (context.version != version_before or context.time_us // 10**6 != second_before):
            self._take_digest(index)

    @cython.cfunc
    def _may_decide(self, code: bytes) -> cython.bint:
        """Return whether the code with this id is the author of the present entries, or any code may be."""
        return self.author in (_ANY_AUTHOR, code)

    @cython.cfunc
    def _read_tick(self, payload: bytes) -> None:
        """Take over the content of a TICK entry, without a call of the machine."""
        protocol = Protocol.in_tick(payload)
        if protocol is not None:  # Such an entry has the group's protocol version and limits, instead of a time.
            self.sessions.protocol = self.sessions.protocol.after(protocol)
            self.sessions.state_limits = StateLimits.in_tick(payload) or self.sessions.state_limits
            self._set_protocol(self.sessions.protocol, self.sessions.state_limits)
            return
        self.ticks += 1
        tick = self.sessions.take_tick(Tick.decode(payload))
        if self.is_checked and self._tracks and tick.version > self.abilities.version:
            # This code lacks the new version.  It need not stop for that: the migration may have failed on the leader
            # and changed nothing, and the seal will show whether it has.
            self._keep_version(self._context.version)
        elif self._has_time:
            self._set_tick(tick)

    def _set_protocol(self, protocol: Protocol, limits: StateLimits) -> None:
        """Apply later entries by this protocol version and these limits, or stop if this release lacks the version."""
        if protocol.version > SUPPORTED:
            raise MachineFailed(
                f"group {self._group} uses protocol version {protocol.version}, and this release is too old for it "
                f"(version {SUPPORTED}): upgrade raftplug, and start this node again"
            )
        self._context.epoch = protocol.epoch
        self._context.max_state_bytes, self._context.history_bytes = limits

    def _set_tick(self, tick: Tick) -> None:
        """Apply later entries at this time and machine version, or stop if this machine lacks the version."""
        if tick.version > self.abilities.version:
            shown = self.abilities.shown_version
            raise self._guard.error(
                f"it applies at version {shown(tick.version)}, and {type_name(self.machine)} here has "
                f"version {shown(self.abilities.version)}: install the plugin's new version, and start this node again"
            )
        self._context.set_tick(tick)

    def _upgrade(self, index: int, version_before: int) -> None:
        """Call the machine's `upgraded`.  If its migration fails, and has changed nothing, stay at the old version.

        Without seals a member may run release 0.3.0, which stops at a failed migration.  Then this replica stops too.
        """
        try:
            self._notify_machine("upgraded", index)
            self.failed_migration = None
        except MachineFailed as error:
            if not (self.is_sealed and type(error.__cause__) is MigrationFailed):
                raise
            if self.failed_migration is None:
                log_raised(_logger, error.__cause__, "group %s: the migration failed and changed nothing", self._group)
            self.failed_migration = text_of(error.__cause__)
            self._keep_version(version_before)

    def _keep_version(self, version: int) -> None:
        """Undo the present tick's increase of the version, and make its checksum say so."""
        self.sessions.tick = self.sessions.tick._replace(version=version)
        self._context.set_tick(self.sessions.tick)
        self.checksums[len(self._outcomes)] ^= _NOT_MIGRATED

    def _change_schema(self, index: int, schema: bytes) -> None:
        """Give the state a logged schema, as a part of the entry `index`.  An empty one stands for this code's own."""
        had_schema = self.machine.has_schema()
        self._context.index = index
        with self._guard.calling("apply_schema"):
            self.machine.apply_schema(schema, self._context)
        # XOR, because replicas differ in whether this comes before or after `_keep_version`.
        self.checksums[index - self._first] ^= self._take_effects()
        self._compare_schemas()
        if self.machine.has_schema() and not had_schema:
            self.first_schema_index = index

    def _compare_schemas(self) -> None:
        """Note how the state's schema relates to this code's."""
        self.lacks_schema = self.machine.lacks_schema()
        self._calls_need_schema = self.lacks_schema and self.machine.has_schema() and self.machine.lacks_schema(False)

    def _notify_machine(self, method: str, index: int) -> None:
        """Call the machine's `tick`, `upgraded` or `restored` for an entry, and add what it does to the checksum."""
        self._context.index = index
        self._context.client = 0
        try:  # Not `MachineGuard.calling`, which costs more than most ticks.
            value = getattr(self.machine, method)(self._context)
            self._add_to_checksum(index - self._first, value, False)
        except BaseException as raised:
            self._guard.fail(method, raised)

    def _next_deadline(self) -> int:
        """Return the logged time at which the machine next needs a tick, µs, and set `alarm`."""
        try:  # Not `MachineGuard.calling`, which costs more than most calls of `due`.
            due = self.machine.due()
            alarm = self.machine.alarm() if self._tracks else None
        except BaseException as raised:
            self._guard.fail("due", raised)
        if alarm is not None and alarm <= self._context.wall_us:
            # The logged wall clock has passed it already, so it is due now.
            alarm = None
            due = self._context.time_us
        self.alarm = NEVER if alarm is None else alarm
        if due is None:
            return NEVER
        if type(due) is not int:
            text = f"due of {type_name(self.machine)} returned {short(due)}: it must return microseconds or None"
            raise self._guard.error(text)
        return due

    @cython.cfunc
    def _update_deadline(self) -> None:
        if self.abilities.has_deadlines:
            self.deadline = self.applied, self._next_deadline()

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
            self._update_deadline()

    def initial_snapshot(self) -> OwnSnapshot | None:
        """Start from the snapshot that the machine keeps by itself, and return it; None if it has none.

        Raises:
            MachineFailed: the machine raised, or returned something that is no snapshot.
        """
        own = self._snapshots.restore_own()
        if own is not None:
            self.applied = own.last_index
            self._update_deadline()
        return own

    def rewind(self, sessions: Any) -> None:
        """Forget all entries, and what a failed job left, since the machine was emptied.  `sessions` is a new table."""
        self.sessions = sessions
        self._context = ApplyContext()
        self.deadline = (0, NEVER)
        self.alarm = NEVER
        self.applied = self.loaded = self.on_disk = self.changed = 0
        self._outcomes = []
        self._run_first = 0
        self._queued = []
        self._batch = None
        self._batched = 0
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
        # These refuse a snapshot of a later version, before the machine is touched.
        self._set_protocol(reader.sessions.protocol, reader.sessions.state_limits)
        if self._has_time:
            self._set_tick(reader.sessions.tick)
        if index > self.on_disk:  # Else the machine has all of it on its own disk.
            self._snapshots.restore(reader)
            if self.abilities.on_disk:
                self._set_applied_index(index)
        self.sessions = reader.sessions
        self.set_sealed(reader.agreement is not None)
        self.applied = index
        self.loaded = index
        self.changed = 0
        if self.sessions.tick.version >= self.abilities.version:
            self.failed_migration = None
        self._update_deadline()

    def _set_applied_index(self, index: int) -> None:
        """Have a machine with a disk of its own store how far it is, so that a restart repeats no entry."""
        try:
            self.machine.set_applied_index(index)
        except BaseException as raised:
            self._guard.fail("set_applied_index", raised)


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
