"""The applier: runs a state machine on committed entries, in the order of the log, each once.

It knows no log, no rules and no network: its owner, the driver, hands it entries and gets what became of them.  So its
work may be done in the event loop or in another thread, as long as it is done by one at a time.
"""

import logging
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from hashlib import blake2b
from typing import Any, Final, NoReturn
from zlib import crc32

import msgpack

from raftplug import codec
from raftplug._base.constants import (
    CONFIGURATION,
    FAILED,
    HIGHEST,
    NEVER,
    NOOP,
    OK,
    SEAL,
    SESSION_CLOSE,
    SESSION_OPEN,
    SESSION_TRANSITION,
    TICK,
    TRANSITION,
    UNDER_WAY,
    UNKNOWN,
)
from raftplug._base.ids import Name
from raftplug._base.protocol import FENCES, SUPPORTED, Protocol, StateLimits
from raftplug._base.settings import Settings
from raftplug._machine.adapters import MigrationFailed, attached
from raftplug._machine.apply_context import ApplyContext, Tick, Topic, shape_in
from raftplug._machine.state_machine import Abilities, Snapshot, TransitionState, abilities
from raftplug._util.foreign import described, is_interrupt, log_raised, short, text_of, type_name
from raftplug.core import _cy as cython
from raftplug.errors import (
    InvalidTransition,
    MachineFailed,
    MalformedMessage,
    RaftplugError,
    TransitionFailed,
    WrongDirectory,
)
from raftplug.storage.interface import PLAIN, STREAM, WITNESS

if not cython.compiled:
    from raftplug.core import Sessions, as_reply, decode, decode_bounds, decode_open, decode_transition, encode
    from raftplug.replica.apply.checksums import checksum_of
    from raftplug.replica.apply.pace import Pace
    from raftplug.replica.apply.results import Encoded, Results
    from raftplug.replica.apply.trail import may_change
    from raftplug.storage.snapshot_format import Reader

_logger = logging.getLogger("raftplug")
_RUN_ENTRIES: Final = 1_024
_STRETCH_ENTRIES: Final = 64
_FEWEST_EXPECTED: Final = 4  # So many requests for keyed objects are worth reading their rows together.
_EXPECTED_READS: Final = 16
_LONG_RUN_US: Final = 50_000
_DIGEST_BYTES: Final = 16
_MACHINE_DIGEST_BYTES: Final = 64
_DIGEST_SHARE: Final = 30  # Digests that no seal waits for take one part in so many of the time …
_DIGEST_CREDIT_US: Final = 2_000_000  # … averaged over this.
_NOT_MIGRATED: Final = 12  # Part of the checksum of a tick whose version did not take effect.

Outcome = tuple[int, Any]
"""The outcome of one entry: OK, FAILED or, for a session's entry, why it was not executed; and the machine's return
value, or TransitionFailed if it raised, or for a session's entry the value of the reply."""

_OTHER_MACHINE: Final = (
    "the stored data is unchanged; start this node with the state machine that made the snapshot, or correct this one"
)
_UNDECIDED: Final[Outcome] = (UNKNOWN, None)  # It is in the run.
_DONE: Final[Outcome] = (OK, None)

Query = Callable[[Any], Any]
"""A read: looks at the state machine, changes nothing, and returns what it found."""


@cython.final
@cython.cclass
@cython.infer_types(True)
class Applier:
    """A state machine with its table of sessions, as of the entry `applied`.

    Args:
        group: the group's name, for messages to people.
        machine: the state machine.
        settings: the limits.
        clock: monotonic time in µs.
        noop_transition: transition that the machine gets for a leader's no-op; None: it gets none.
        core: the namespace of one of the two cores.
        results: makes a result of what the machine returns or raises.
        pace: measures what the machine does.

    Attributes:
        applied: index of the last entry that the state holds.
        digests: (index, digest) of the state there, until the owner takes them out.
        told: (transition's id, state) that the machine received, likewise.
        problem: the machine's fault, for `status`; None while none is known.
        deadline: index of an entry, and the logged time at which something expires in the state there, µs; NEVER if
            nothing does.
        alarm: the wall clock at which a timer of a `Replicated` class expires there, µs; NEVER if none is ahead.
        checksums: of the outcome of each entry that `apply` took last.
        orders: with `has_orders`, the CRC-32 of each of those results that is a list or a dict, or a tracked machine's.
        changed: index of the last entry since the last load that needs a seal.
        digest: the CRC-32 of the machine's digest after `apply`; -1 if none was taken.
        is_sealed: whether the group seals its outcomes; then `digests` has CRC-32s, by the value of `changed`.
        used_parts: see `Identity.used`.  A job that adds one is sealed before it is shown, so it needs a digest.
        is_checked: whether the next job's outcomes are compared with a seal, or sealed, before they are shown.
        failed_migration: why the machine's version has not taken effect; None unless its migration raised.
        loaded: index of the snapshot that was loaded last.
        skipped: index of an entry that fails without a call of the machine; it must be the only one of its job.
        code, author: the ids of this replica's code, and of that which decides the next job's outcomes; the second is
            empty if any code may.  Only the author's shape takes effect, at the latest before its first call.
        shape: of a `Replicated` class, for `Tick.with_shape`; None if the machine has none.
        lacks_shape: whether the state needs that entry.
        first_shape: index of the group's first one, until the owner resets it.
    """

    machine: Any = cython.declare(object, visibility="readonly")
    abilities: Abilities = cython.declare(object, visibility="readonly")
    sessions: Sessions = cython.declare(object, visibility="readonly")
    applied: int = cython.declare(cython.longlong, visibility="readonly")
    digests: list[tuple[int, Any]] = cython.declare(list, visibility="readonly")
    told: list[tuple[Any, TransitionState]] = cython.declare(list, visibility="readonly")
    problem: str | None = cython.declare(object, visibility="readonly")
    deadline: tuple[int, int] = cython.declare(object, visibility="readonly")
    alarm: int = cython.declare(cython.longlong, visibility="readonly")
    ticks: int = cython.declare(cython.longlong, visibility="readonly")
    on_disk: int = cython.declare(cython.longlong, visibility="readonly")
    pace: Pace = cython.declare(Pace, visibility="readonly")
    budget_us: int = cython.declare(cython.longlong, visibility="readonly")
    size: int = cython.declare(cython.longlong, visibility="readonly")
    most_at_once: int = cython.declare(cython.longlong, visibility="readonly")
    has_fixed_cost: bool = cython.declare(cython.bint, visibility="readonly")
    checksums: "array[int]" = cython.declare(object, visibility="readonly")
    loaded: int = cython.declare(cython.longlong, visibility="readonly")
    skipped: int = cython.declare(cython.longlong, visibility="public")
    orders: "array[int]" = cython.declare(object, visibility="readonly")
    changed: int = cython.declare(cython.longlong, visibility="readonly")
    digest: int = cython.declare(cython.longlong, visibility="readonly")
    has_orders: bool = cython.declare(cython.bint, visibility="public")
    is_sealed: bool = cython.declare(cython.bint, visibility="readonly")
    used_parts: Any = cython.declare(object, visibility="public")
    is_checked: bool = cython.declare(cython.bint, visibility="public")
    failed_migration: str | None = cython.declare(object, visibility="readonly")
    code: bytes = cython.declare(object, visibility="public")
    author: bytes = cython.declare(object, visibility="public")
    shape: bytes | None = cython.declare(object, visibility="readonly")
    lacks_shape: bool = cython.declare(cython.bint, visibility="readonly")
    first_shape: int = cython.declare(cython.longlong, visibility="public")
    _largest_shape: int
    _needs_shape: cython.bint  # Whether this code's calls would miss something of it.
    _digest_at: cython.longlong  # When the next optional digest may be taken.
    _zero: Any
    _author: str
    _take_effects: Any
    _raised: list[int]
    _tracks: cython.bint
    _has_time: cython.bint
    _is_keyed: cython.bint
    _transition: Any
    _run_first: cython.longlong
    _run_end: cython.longlong
    _batch: tuple[int, int] | None
    _fixed_us: cython.longlong
    _batched: cython.longlong
    _group: Name
    _clock: Callable[[], int]
    _batches: cython.bint
    _execute: Callable[..., None]
    _noop_transition: Any
    _digest_entries: cython.longlong
    _outcomes: list[Outcome]
    _run: list[tuple[int, Any, tuple[int, int] | None]]
    _first: cython.longlong
    _context: ApplyContext
    _outside: BaseException | None
    _results: Results
    _encoders: tuple[Callable[..., Encoded], Callable[..., Encoded]]
    _wanted: cython.bint

    def __init__(
        self,
        *,
        group: Name,
        machine: Any,
        settings: Settings,
        clock: Callable[[], int],
        core: Any,
        results: Results,
        noop_transition: Any = None,
        pace: Pace | None = None,
    ) -> None:
        self.abilities = abilities(machine)
        self.machine = attached(machine)
        self._results = results
        self.sessions = core.Sessions()
        self.applied = 0
        self.digests = []
        self.told = []
        self.problem = None
        self.deadline, self.alarm = (0, NEVER), NEVER
        self.ticks = 0
        """How many ticks are among the entries that were applied since the start."""
        self.on_disk = 0
        """Index of the last entry that a machine with a disk of its own had at the start: it is given none up to it."""
        self._group = group
        self._clock = clock
        self.pace = pace or Pace(clock, NEVER)
        self._execute, self._batches = core.execute, self.abilities.batches
        self._noop_transition = noop_transition
        self.budget_us = settings.apply_budget_us
        self._digest_entries = settings.digest_entries if self.abilities.has_digest else 0
        # Entries between two looks at the clock, at once if the machine takes batches: as many as a turn has time for.
        self.size = 16 if self._batches else 1
        self.has_fixed_cost = self._batches or self.abilities.on_disk
        """Whether each run may have a cost that does not depend on its length, such as a commit."""
        self.most_at_once = _RUN_ENTRIES if self.has_fixed_cost else _STRETCH_ENTRIES
        self._fixed_us = 0  # That cost: the shortest run since the last one with a single transition.
        self._batched = 0  # Transitions in the batches of this run.
        self._outcomes = []  # Of the entries that are being applied.
        self._run = []  # Where the outcome goes, transition, session's.
        self._first = 0  # The index of the first of them.
        self._context = ApplyContext()
        self._outside = None  # The exception that is handled around the job.
        # They make the result that is kept, from a value and from an exception.
        self._encoders = results.encoded, results.encoded_exception
        self._wanted = True  # Whether a caller waits for the results of this job.
        self.checksums, self.orders, self._zero = array("I"), array("I"), array("I", [0])
        self.loaded = self.skipped = self.changed = self._digest_at = 0
        self.digest, self.failed_migration, self._author = -1, None, ""
        self.has_orders = self.is_checked = False
        self.used_parts = ()
        self._raised = []  # The positions of the job's entries on which the machine raised.
        self._tracks, self._has_time = self.abilities.tracks, self.abilities.has_time
        self._is_keyed = self.abilities.is_keyed
        self._transition = None  # The machine's method, during a job.
        self._run_first = self._run_end = 0  # The indexes of the present run are in [first, end); 0 between jobs.
        self._batch = None  # The first and the last index of the batch that the machine has.
        self.code, self.author, self.first_shape = bytes(8), b"", 0
        self.shape = None
        self._largest_shape = settings.max_transition_bytes
        self.lacks_shape = self._needs_shape = False
        self.set_sealed(False)

    def set_sealed(self, is_sealed: bool) -> None:
        """Say whether the next entry follows the group's first SEAL entry.  Earlier ones keep their old checksums."""
        self.is_sealed = is_sealed
        if self._tracks:
            self._take_effects = self.machine.effects_for(is_sealed, self.sessions.protocol.version)
            self._take_effects()  # Those of a load belong to no entry.
            self.shape = self.machine.own_shape(self._largest_shape)  # It depends on the protocol.
            self._compare_shapes()

    def _compare_shapes(self) -> None:
        self.lacks_shape = self.machine.lacks_shape()
        self._needs_shape = self.lacks_shape and self.machine.has_shape() and self.machine.lacks_shape(False)

    # ---------------------------------------------------------------- entries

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
        """Apply the entries from index `first` on, one run of them at least, until the clock says `until`.

        Args:
            first: the index after `applied`.
            entries: kind, term and payload of each.
            until: microseconds; what is left is not touched.
            tell: whether the machine, or an observer, wants to know of each.
            wanted: whether a caller in this process waits for the result of an entry that belongs to no session.
            decoded: stands for the payloads, if `takes_decoded` and not `tell`: see `execute`.

        Raises:
            BaseException: the replica must stop, see `results`; MachineFailed where `apply_batch` failed.
        """
        outcomes = self._outcomes = []
        self._first, self._wanted = first, wanted
        results = self._results
        outside = self._outside = results.handled()
        abilities = self.abilities
        machine = self._apply_one
        self._transition = self.machine.apply_at if self._has_time else self.machine.apply_transition
        self._batch = None
        del self._raised[:]
        self.checksums, self.digest = self._zero * len(entries), -1
        if self.has_orders:
            self.orders = self._zero * len(entries)
        kept = failed = None
        if outside is None:  # The usual case.
            kept, failed = results.local if wanted else None, results.failure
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
        count = len(entries)
        while done < count and (not done or began < until):
            end = min(done + self.size, count)
            if self._digest_entries:  # Taken at the same indexes everywhere: no run reaches beyond one.
                end = min(end, done + self._digest_entries - self.applied % self._digest_entries)
            self._run_first, self._run_end = first + done, first + end
            if self._is_keyed and end - done >= _FEWEST_EXPECTED:
                self.machine.expect(map(_transition_in, entries[done:end]))
            if self._batches or first + done <= self.on_disk or first == self.skipped:
                for kind, _, payload in entries[done:end]:
                    outcomes.append(self._take(first + len(outcomes), kind, payload))
            else:  # The shortest way, for what there is most of.
                self._execute(first, entries, done, end, machine, decode, kept, failed, self._take, outcomes, decoded)
            if self._run:
                self._execute_run()
            self.applied = first + end - 1
            self._find_change(entries, done, end)
            if abilities.on_disk and self.applied > self.on_disk:
                self._set_applied_index(self.applied)
            if tell:
                for index, (kind, term, payload) in enumerate(entries[done:end], first + done):
                    self.tell(index, kind, term, payload, TransitionState.Applied)
            if self._digest_entries and self.applied % self._digest_entries == 0:
                self._take_digest(self.applied)
            now = self.pace.did(end - done)
            self._adapt(now - began, end - done)
            began, done = now, end
        if abilities.has_deadlines:
            self._look_at_deadlines()
        if self._digest_entries and self.is_sealed and self.changed >= first:
            self._end_with_digest(began)
        self._run_first, self._outcomes = 0, []
        self._end_checksums(outcomes)
        return outcomes

    @cython.cfunc
    def _find_change(self, entries: list[tuple[int, int, bytes]], low: cython.longlong, at: cython.longlong) -> None:
        """Set `changed` after the entries at the positions in [low, at)."""
        while at > low:
            at -= 1
            kind, _, payload = entries[at]
            if may_change(kind, payload):
                self.changed = self._first + at
                return

    @cython.cfunc
    def _end_checksums(self, outcomes: list[Outcome]) -> None:
        checksums = self.checksums
        while self._raised:
            at = self._raised.pop()
            failed = outcomes[at][1]
            checksums[at] ^= self._results.checksum_of_error(failed[0] if type(failed) is list else failed.kind)
        if len(checksums) > len(outcomes):
            del checksums[len(outcomes) :], self.orders[len(outcomes) :]

    @cython.cfunc
    def _note(self, at: cython.longlong, value: Any, has_raised: cython.bint) -> None:
        """Add a call of the machine to the checksum of the entry at position `at`."""
        checksums = self.checksums
        if has_raised:
            self._raised.append(at)
        elif value is not None:
            is_apart: cython.bint = self._tracks and self.is_sealed  # Then `checksums` stands for the state alone.
            if not is_apart:
                checksums[at] ^= checksum_of(value)
            if self.has_orders and (is_apart or isinstance(value, (list, dict, tuple))):
                try:
                    self.orders[at] = crc32(encode(value))
                except InvalidTransition:  # Its caller gets that error.
                    pass
        if self._tracks:
            checksums[at] = (31 * checksums[at] + self._take_effects()) & 0xFFFFFFFF

    def running(self) -> tuple[int, int] | None:
        """The first and the last index of the entries that the machine is applying, or stopped at.  Any thread."""
        first, end, batch, index = self._run_first, self._run_end, self._batch, self._first + len(self._outcomes)
        if not first:
            return None
        return batch or ((index, index) if first <= index < end else (first, end - 1))

    @cython.cfunc
    def _adapt(self, took_us: cython.longlong, count: cython.longlong) -> None:
        """A run of `count` entries took so long, µs: the next one may be longer, or must be shorter."""
        budget_us: cython.longlong = self.budget_us
        if self.has_fixed_cost:
            transitions, self._batched = self._batched if self._batches else count, 0
            if transitions == 1 or (transitions and took_us < self._fixed_us):
                self._fixed_us = took_us
            if count >= self.size:  # A shorter run saves none of the fixed cost, so only the rest counts.
                took_us -= self._fixed_us
                budget_us = max(budget_us, min(4 * self._fixed_us, _LONG_RUN_US), self._fixed_us // 2)
            elif took_us > budget_us:
                return  # A short run may take as long as a full one.
        if took_us > budget_us:
            self.size = max(1, self.size // 2)
        elif self.size < self.most_at_once and took_us < budget_us // 4:
            self.size = min(self.most_at_once, 2 * self.size)

    @cython.ccall
    def takes_decoded(self, count: cython.longlong) -> cython.bint:
        """Whether to decode the next `count` entries in advance: the job needs no payloads, and has time for most."""
        return not self._batches and self.applied >= self.on_disk and count <= 16 * self.size

    def pass_over(self, index: int) -> None:
        """Count the entries up to `index` as applied: a witness has no state."""
        self.applied = index

    def _take(self, index: cython.longlong, kind: cython.longlong, payload: bytes) -> Outcome:
        """Decide on an entry: a transition for the machine may join the run, every other entry is done here.

        One that cannot be decoded fails, on every replica; no caller waits for it.
        """
        able, sessions = self.abilities, self.sessions
        try:
            if index <= self.on_disk:
                return self._take_again(index, kind, payload)
            if index == self.skipped:
                return self._take_skipped(index, kind, payload)
            if kind == SESSION_TRANSITION and not able.batches:
                return sessions.execute(payload, self._apply_one, self._has_time, decode, *self._encoders)
            if kind == SESSION_TRANSITION:
                time_us, session, sequence, below, transition = decode_transition(payload)
                known = sessions.admit(session, sequence, below, time_us)
                if known is UNDER_WAY:  # A repetition within the run.
                    self._execute_run()
                    known = sessions.admit(session, sequence, below, time_us)
                return self._join(transition, (session, sequence)) if known is None else sessions.reply(session, known)
            return self._take_other(index, kind, payload)
        except MalformedMessage as error:
            return FAILED, ["MalformedEntry", str(error)]

    @cython.cfunc
    def _take_other(self, index: int, kind: cython.longlong, payload: bytes) -> Outcome:
        if kind == TRANSITION:
            return self._join(payload, None)
        if kind == SESSION_OPEN:
            self._execute_run()  # It may end a session that is in the run.
            return OK, self.sessions.open(index, *decode_open(payload), decode_bounds(payload))
        if kind == SESSION_CLOSE:
            self._execute_run()
            self.sessions.close(int.from_bytes(payload, "little"))
        if kind == TICK:
            self._take_tick(index, payload)
        if kind == CONFIGURATION and payload in FENCES:
            self._execute_run()  # By the rules before.
            self.sessions.protocol = self.sessions.protocol.after(Protocol(FENCES[payload]))
            self.set_sealed(self.is_sealed)
        if kind == SEAL and self._digest_entries and self.is_sealed and may_change(kind, payload):
            self._execute_run()
            self.changed = index
            self._take_digest(index)
        if kind == NOOP and self._votes_often():  # After each election.
            self._take_digest(index)
        if kind == NOOP and self._noop_transition is not None:
            return self._join(encode(self._noop_transition), None)
        return _DONE

    @cython.cfunc
    def _take_tick(self, index: int, payload: bytes) -> None:
        """Logged time passes: the machine expires what is due, before it applies what follows."""
        self._execute_run()  # With the time before.
        context, able = self._context, self.abilities
        version, epoch, second = context.version, context.epoch, context.time_us // 10**6
        self._note_tick(payload)
        if self._tracks and (logged := shape_in(payload)) is not None and self.author in (b"", logged[0]):
            self._reshape(index, logged[1])
        if context.version > version and "upgraded" in able.hears_of:
            if self._needs_shape and self.author in (b"", self.code):
                self._reshape(index, b"")
            self._upgrade(index, version)
            if self._tracks:
                self._compare_shapes()
        if context.epoch > epoch and "restored" in able.hears_of:
            self._call("restored", index)
        if able.has_deadlines and self._next_deadline() <= context.time_us:
            if self._needs_shape and self.author == self.code:
                self._reshape(index, b"")
            self._call("tick", index)
        # While there are writes, such replicas are compared every second: a majority is still right when one is edited.
        if self._votes_often() and (context.version, context.time_us // 10**6) != (version, second):
            self._take_digest(index)

    @cython.cfunc
    def _votes_often(self) -> cython.bint:
        return self._tracks and self._digest_entries > 0 and not self.is_sealed

    def _reshape(self, index: int, shape: bytes) -> None:
        """Give the machine the shape in an entry; if that is empty, its own."""
        had_shape, self._context.index = self.machine.has_shape(), index
        with self._guarded("reshape"):
            self.machine.reshape(shape, self._context)
        self.checksums[index - self._first] ^= self._take_effects()  # In any order with `_keep_version`.
        self._compare_shapes()
        if self.machine.has_shape() and not had_shape:
            self.first_shape = index

    def _upgrade(self, index: int, before: int) -> None:
        """Call `upgraded`.  A failed migration stops a member of release 0.3.0, so beside one it stops all."""
        try:
            self._call("upgraded", index)
            self.failed_migration = None
        except MachineFailed as error:
            if not (self.is_sealed and type(error.__cause__) is MigrationFailed):
                raise
            if self.failed_migration is None:
                log_raised(_logger, error.__cause__, "group %s: the migration failed and changed nothing", self._group)
            self.failed_migration = text_of(error.__cause__)
            self._keep_version(before)

    def _keep_version(self, version: int) -> None:
        """Undo the increase of the version by the present tick."""
        self.sessions.tick = self.sessions.tick._replace(version=version)
        self._context.set_tick(self.sessions.tick)
        self.checksums[len(self._outcomes)] ^= _NOT_MIGRATED

    def _call(self, method: str, index: int) -> None:
        self._context.index, self._context.client = index, 0
        with self._guarded(method):
            self._note(index - self._first, getattr(self.machine, method)(self._context), False)

    @cython.cfunc
    def _note_tick(self, payload: bytes) -> None:
        """Take over the content of a TICK entry, without a call of the machine."""
        entry = Protocol.in_tick(payload)
        if entry is not None:
            self.sessions.protocol = self.sessions.protocol.after(entry)
            self.sessions.state_limits = StateLimits.in_tick(payload) or self.sessions.state_limits
            self._set_protocol(self.sessions.protocol, self.sessions.state_limits)
            return
        self.ticks += 1
        tick = self.sessions.take_tick(Tick.decode(payload))
        if self.is_checked and self._tracks and tick.version > self.abilities.version:
            self._keep_version(self._context.version)  # The seal shows whether the migration has failed elsewhere.
        elif self._has_time:
            self._set_tick(tick)

    def _set_protocol(self, protocol: Protocol, limits: StateLimits) -> None:
        if protocol.version > SUPPORTED:
            raise MachineFailed(
                f"group {self._group} uses protocol version {protocol.version}, and this release is too old for it "
                f"(version {SUPPORTED}): upgrade raftplug, and start this node again"
            )
        self._context.epoch = protocol.epoch
        self._context.max_state_bytes, self._context.history_bytes = limits

    def _set_tick(self, tick: Tick) -> None:
        if tick.version > self.abilities.version:
            shown, name = self.abilities.shown_version, type_name(self.machine)
            raise MachineFailed(
                f"group {self._group}: it applies at version {shown(tick.version)}, and {name} here has "
                f"version {shown(self.abilities.version)}: install the plugin's new version, and start this node again"
            )
        self._context.set_tick(tick)

    def _next_deadline(self) -> int:
        try:  # Not `_guarded`, which costs more than most calls of `due`.
            due = self.machine.due()
            alarm = self.machine.alarm() if self._tracks else None
        except BaseException as raised:
            self._fail("due", raised)
        if alarm is not None and alarm <= self._context.wall_us:
            alarm, due = None, self._context.time_us
        self.alarm = NEVER if alarm is None else alarm
        if due is None:
            return NEVER
        if type(due) is not int:
            text = f"due of {type_name(self.machine)} returned {short(due)}: it must return microseconds or None"
            raise MachineFailed(f"group {self._group}: {text}")
        return due

    @cython.cfunc
    def _look_at_deadlines(self) -> None:
        if self.abilities.has_deadlines:
            self.deadline = self.applied, self._next_deadline()

    @cython.ccall
    def take_touched(self) -> dict[Topic, None]:
        """The topics that transitions have touched since the last call."""
        return self._context.take_touched()

    def _apply_one(self, transition: Any, client: int = 0) -> Any:
        """Apply the transition of the entry whose outcome comes next."""
        at: cython.longlong = len(self._outcomes)
        if self._needs_shape and self.author == self.code:  # The entry is older than this code's shape entry.
            self._reshape(self._first + at, b"")
        try:
            if self._has_time:
                context = self._context
                context.index, context.client = self._first + at, client
                value = self._transition(transition, context)
            else:
                value = self._transition(transition)
        except Exception:
            self._note(at, None, True)
            raise
        self._note(at, value, False)
        return value

    def _take_skipped(self, index: int, kind: int, payload: bytes) -> Outcome:
        """An entry that the group has decided to skip: it fails, and the machine does not see it."""
        once = None
        self.checksums[0] = self._results.SKIPPED
        if kind == SESSION_TRANSITION:
            time_us, session, sequence, below, _ = decode_transition(payload)
            known, once = self.sessions.admit(session, sequence, below, time_us), (session, sequence)
            if known is not None:
                return self.sessions.reply(session, known)
        text = f"entry {index} was not executed: an operator had it skipped"
        return self._settle_failed(once, TransitionFailed("EntrySkipped", text))

    def _take_again(self, index: int, kind: int, payload: bytes) -> Outcome:
        """An entry that the machine has on its disk: of what came of it only that it was executed is known."""
        if kind == SESSION_TRANSITION:
            time_us, session, sequence, below, _ = decode_transition(payload)
            known = self.sessions.admit(session, sequence, below, time_us)
            if known is None:
                self.sessions.record(session, sequence, UNKNOWN, b"")
            return self.sessions.reply(session, known or (UNKNOWN, b""))
        if kind in (SESSION_OPEN, SESSION_CLOSE, CONFIGURATION):
            return self._take_other(index, kind, payload)
        if kind == TICK:
            self._note_tick(payload)
        return _DONE

    def _join(self, encoded: bytes, once: tuple[int, int] | None) -> Outcome:
        try:
            transition = decode(encoded)
        except MalformedMessage as raised:
            self._execute_run()  # Results are recorded in the order of the log.
            return self._settle_failed(once, self._results.failure(raised, self._outside))
        if self.abilities.batches:
            self._run.append((len(self._outcomes), transition, once))
            return _UNDECIDED
        try:
            value = self._apply_one(transition)
        except Exception as raised:
            return self._settle_failed(once, self._results.failure(raised, self._outside))
        return self._settle(once, value)

    def _execute_run(self) -> None:
        run, self._run = self._run, []
        if run:
            self._batched += len(run)
            if self.abilities.has_time:
                context, first = self._context, self._first
                context.indexes = [first + at for at, _, _ in run]
                context.clients = [once[0] if once else 0 for _, _, once in run]
                context.index, context.client = context.indexes[-1], 0
            self._batch = self._first + run[0][0], self._first + run[-1][0]
            results = self._apply_batch([transition for _, transition, _ in run])
            for (at, _, once), result in zip(run, results, strict=True):
                has_raised = issubclass(type(result), BaseException)
                self._note(at, result, has_raised)
                if has_raised:
                    self._outcomes[at] = self._settle_failed(once, self._results.failure(result, self._outside))
                else:
                    self._outcomes[at] = self._settle(once, result)
            self._batch = None

    def _apply_batch(self, transitions: list[Any]) -> list[Any]:
        """Batch boundaries differ between replicas, so an exception from apply_batch cannot become a result."""
        count, name = len(transitions), type_name(self.machine)
        method = "apply_batch_at" if self.abilities.has_time else "apply_batch"
        try:
            if self.abilities.has_time:
                results = self.machine.apply_batch_at(transitions, self._context)
            else:
                results = self.machine.apply_batch(transitions)
        except Exception as raised:
            if self._results.stops(raised, self._outside):
                raise
            raise MachineFailed(
                f"group {self._group}: {method} of {name} raised {type_name(raised)}: {text_of(raised)}; how "
                "much of the batch was applied is unknown: it must return a transition's exception as its result"
            ) from raised
        if type(results) is not list or len(results) != count:
            found = f"{len(results)} results" if type(results) is list else type_name(results)
            raise MachineFailed(
                f"group {self._group}: {method} of {name} returned {found} for {count} transitions: it must return "
                "a list of as many results"
            )
        return results

    def _settle(self, once: tuple[int, int] | None, value: Any) -> Outcome:
        """An entry was executed and gave `value`."""
        if once is None:
            return self._results.local(value, self._outside) if self._wanted else _DONE
        return self._keep(once, self._results.encoded(value, self._outside))

    def _settle_failed(self, once: tuple[int, int] | None, failed: TransitionFailed) -> Outcome:
        """An entry was executed, and the machine raised."""
        return (FAILED, failed) if once is None else self._keep(once, self._results.encoded_failure(failed))

    def _keep(self, once: tuple[int, int], result: Encoded) -> Outcome:
        """The result of a session's entry is kept, so that it is never executed again."""
        self.sessions.record(once[0], once[1], result[0], result[1])
        return as_reply(result)

    # ------------------------------------------------------------------ reads

    def look(
        self, looks: Sequence[Query], until: int, queries: Sequence[bytes] = ()
    ) -> list[tuple[Any, BaseException | None]]:
        """Answer reads, one at least, until the clock says `until`: the value or the exception of each.

        `queries` has the encoded query of each, as far as it is known.
        """
        found: list[tuple[Any, BaseException | None]] = []
        for look in looks:
            at: cython.longlong = len(found)
            try:
                if self._is_keyed and not at % _EXPECTED_READS and len(queries) >= at + _FEWEST_EXPECTED:
                    self.machine.expect(map(_decoded_or_none, queries[at : at + _EXPECTED_READS]))
                found.append((look(self.machine), None))
            except BaseException as raised:  # A read changes nothing: whatever it raises is its answer.
                if is_interrupt(raised):
                    raise
                found.append((None, raised))
            if self.pace.did() >= until:
                break
        return found

    # -------------------------------------------------------------- snapshots

    def start(self, last: int) -> None:
        """Ask a machine with a disk of its own how far it is.  `last` is the end of the log.

        Raises:
            WrongDirectory: it is ahead of the log: one of the two is of another node, or older.
            MachineFailed: it returned no index.
        """
        if not self.abilities.on_disk:
            return
        name = type_name(self.machine)
        with self._guarded("applied_index"):
            found = self.machine.applied_index()
        if type(found) is not int or found < 0:
            raise MachineFailed(
                f"group {self._group}: applied_index of {name} returned {short(found)}, which is not an index"
            )
        if found > last:
            raise WrongDirectory(
                f"group {self._group}: {name} has applied entry {found} already, and the log here ends at {last}: "
                "one of the two is older than the other, or another node's"
            )
        self.on_disk = found
        self._look_at_deadlines()

    def rewind(self, sessions: Any) -> None:
        """The machine was emptied: forget all entries, and what a job that failed left.  `sessions` is a new table."""
        self.sessions, self._context, self.deadline = sessions, ApplyContext(), (0, NEVER)
        self.alarm = NEVER
        self.applied = self.loaded = self.on_disk = self.changed = self._run_first = self._batched = 0
        self._outcomes, self._run, self._batch = [], [], None
        del self.digests[:]
        self.set_sealed(False)

    def is_ahead(self) -> bool:
        """Whether the machine has, on its disk, entries that were not taken again yet: its state is not that here."""
        return self.applied < self.on_disk

    def capture(self, index: int, term: int) -> tuple[int, Iterator[bytes]]:
        """The state as it is now, for a snapshot: of what kind it is, and its bytes, to be made later.

        Raises:
            Exception: whatever the machine raises.
        """
        if self.abilities.streams and (stream := self.machine.stream_snapshot(index, term)) is not None:
            return STREAM, iter(stream)
        snapshot = self.machine.create_snapshot(index, term)
        if (snapshot.last_included_index, snapshot.last_included_term) != (index, term):
            raise ValueError("create_snapshot must keep the index and the term that it was given")
        return PLAIN, codec.encode_in_parts(snapshot.data)

    def initial_snapshot(self) -> tuple[int, int, bytes] | None:
        """Index, term and encoded data of the snapshot that the machine keeps by itself, if it has one, and takes it.

        Raises:
            MachineFailed: it raised, or what it returned is none.
        """
        if not (self.abilities.initial_snapshot and self.abilities.takes_plain):
            return None
        with self._guarded("get_snapshot"):
            own = self.machine.get_snapshot()
            if own is None:
                return None
            index, term = own.last_included_index, own.last_included_term
            if type(index) is not int or type(term) is not int or not 0 < index <= HIGHEST or not 0 <= term <= HIGHEST:
                raise ValueError(f"index {short(index)} and term {short(term)} do not identify a snapshot")
            data = codec.encode(own.data, codec.SNAPSHOT_DEPTH)
        with self._guarded("set_snapshot"):
            self.machine.set_snapshot(own)
        self.applied = index
        self._look_at_deadlines()
        return index, term, data

    def load(self, reader: Reader) -> None:
        """Replace machine and sessions by those of a snapshot.

        Raises:
            MachineFailed: the machine raised, or takes no such snapshot.
            MalformedMessage: it is damaged, or holds no state.
        """
        index, term = reader.snapshot.index, reader.snapshot.term
        if reader.kind == WITNESS:
            raise MalformedMessage("a witness's snapshot, which holds no state")
        self._set_protocol(reader.sessions.protocol, reader.sessions.state_limits)
        if self.abilities.has_time:
            self._set_tick(reader.sessions.tick)
        self._author = f", made by {reader.author}" if reader.author else ""
        if index <= self.on_disk:
            pass  # The machine has all of it.
        elif reader.kind == STREAM:
            if not self.abilities.streams:
                raise MalformedMessage("a streamed snapshot, but the state machine has no load_snapshot")
            damage: list[RaftplugError] = []
            try:
                with self._guarded("load_snapshot", index):
                    self.machine.load_snapshot(index, term, _noticing(reader.stream(), damage))
            except MachineFailed:
                if damage:  # The machine's input is damaged: that is no fault of the machine.
                    raise damage[0] from None
                raise
        elif self.abilities.takes_plain:
            snapshot = Snapshot(index, term, reader.data())
            with self._guarded("set_snapshot", index):
                self.machine.set_snapshot(snapshot)
        else:
            name = type_name(self.machine)
            text = f"{name} has no set_snapshot, and the snapshot at {index} needs it: {_OTHER_MACHINE}"
            raise MachineFailed(f"group {self._group}: {text}")
        if self.abilities.on_disk and index > self.on_disk:
            self._set_applied_index(index)
        self.sessions = reader.sessions
        self.set_sealed(reader.agreement is not None)
        self.applied = index
        self.loaded, self.changed = index, 0
        if self.sessions.tick.version >= self.abilities.version:
            self.failed_migration = None
        self._look_at_deadlines()

    def _set_applied_index(self, index: int) -> None:
        with self._guarded("set_applied_index"):
            self.machine.set_applied_index(index)

    @contextmanager
    def _guarded(self, method: str, at: int | None = None) -> Iterator[None]:
        """Any exception of a machine's method here stops the replica: MachineFailed says which, and what to do.

        Args:
            method: its name.
            at: index of the snapshot that it was given, if it was given one.
        """
        try:
            yield
        except BaseException as raised:
            self._fail(method, raised, at)

    def _fail(self, method: str, raised: BaseException, at: int | None = None) -> NoReturn:
        if is_interrupt(raised):
            raise raised
        verb = "failed:" if at is not None and issubclass(type(raised), RaftplugError) else "raised"
        what = f"{method} of {type_name(self.machine)} {verb} {described(raised)}"
        advice = "correct the machine, and start this node again"
        if at is not None:
            what, advice = f"{what}, for the snapshot at {at}{self._author}", _OTHER_MACHINE
        raise MachineFailed(f"group {self._group}: {what}: {advice}") from raised

    # ---------------------------------------------------------------- digests

    @cython.cfunc
    def _end_with_digest(self, now: cython.longlong) -> None:
        """Set `digest`, if a seal needs it or other code may have to reproduce this state, and there is time."""
        if self.is_checked or self.used_parts or (self.has_orders and not self._tracks and now >= self._digest_at):
            digest = self._machine_digest()
            if digest is not None:
                self.digest = crc32(digest)
            if not self.is_checked:
                self._digest_at = max(self._digest_at, now - _DIGEST_CREDIT_US) + _DIGEST_SHARE * (self._clock() - now)

    @cython.cfunc
    def _machine_digest(self) -> Any:
        """The machine's digest, or None; a machine that fails to give one is not asked again."""
        if self.applied < self.on_disk:
            return None
        try:
            digest = self.machine.digest()
            if type(digest) is not bytes or len(digest) > _MACHINE_DIGEST_BYTES:
                raise ValueError(f"digest must return at most {_MACHINE_DIGEST_BYTES} bytes")
        except Exception as raised:
            if self._results.is_exhausted(raised):
                raise
            self._digest_entries = 0
            self.problem = f"the state machine has no digest: {type_name(raised)}: {text_of(raised)}"
            _logger.error("group %s: %s", self._group, self.problem)
            return None
        return digest

    def _take_digest(self, index: int) -> None:
        """Add to `digests`; for the vote, one of machine and sessions."""
        digest = self._machine_digest()
        if digest is None:
            return
        if self.is_sealed:
            self.digests.append((self.changed, crc32(digest)))
            return
        # Of what a machine has on its disk, not every replica knows the results: see `_take_again`.
        # A tracked machine's digest covers its changes, and an edit may reword its errors.
        with_results = not (self.abilities.on_disk or self._tracks)
        state = msgpack.packb([digest, self.sessions.snapshot(with_results=with_results)])
        self.digests.append((index, blake2b(state, digest_size=_DIGEST_BYTES).digest()))

    # -------------------------------------------------------------- observers

    def tell(self, index: int, kind: int, term: int, payload: bytes, state: TransitionState) -> None:
        """Pass the state of the transition in an entry, if there is one, to the machine."""
        if kind == NOOP and self._noop_transition is not None:
            transition = self._noop_transition
        elif kind in (TRANSITION, SESSION_TRANSITION):
            try:
                transition = decode(payload if kind == TRANSITION else decode_transition(payload)[4])
            except MalformedMessage:
                return
        else:
            return
        self.tell_of(transition, (term, index), state)

    def tell_all(self, notes: Sequence[tuple[int, int, int, bytes, TransitionState]]) -> None:
        """Pass several states to the machine, in their order."""
        for note in notes:
            self.tell(*note)

    def tell_of(self, transition: Any, default: Any, state: TransitionState) -> None:
        """Pass the state of a transition, whose id is `default` unless the machine has another one for it.

        An exception of the machine is only logged.
        """
        try:
            identity = self.machine.get_id(transition) if self.abilities.has_ids else None
            identity = default if identity is None else identity
            if self.abilities.observes_states:
                self.machine.register_transition_state(identity, state)
        except BaseException as raised:
            if is_interrupt(raised):
                raise
            log_raised(_logger, raised, "group %s: register_transition_state, or get_id, raised", self._group)
            return
        self.told.append((identity, state))


def _transition_in(entry: tuple[int, int, bytes]) -> Any:
    """The transition in an entry, or None."""
    kind, _, payload = entry
    try:
        if kind == SESSION_TRANSITION:
            return decode(decode_transition(payload)[4])
        return decode(payload) if kind == TRANSITION else None
    except MalformedMessage:
        return None


def _decoded_or_none(query: bytes) -> Any:
    return _transition_in((TRANSITION, 0, query))


def _noticing(pieces: Iterator[bytes], damage: list[RaftplugError]) -> Iterator[bytes]:
    """Pass on pieces, and notice why there are no more of them: the machine may raise something else for it."""
    try:
        yield from pieces
    except RaftplugError as error:
        damage.append(error)
        raise
