"""Calls the state machine with transitions, and converts what it returns or raises into an outcome.

* A transition that belongs to a session (a *request*) is first looked up in the session table, which is part of the
  replicated state.  A client that retries a request gets the recorded result, so the state machine does not see the
  request twice.
* If the state machine takes batches, transitions are queued, and `flush_batch` passes them to it in one call.  The
  owner flushes at the end of a run, and before any entry that must see their effects or changes how they are applied.
* Otherwise each transition is one call.  `apply_run` is the fast path for transitions that belong to no session.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftplug.base.constants import FAILED, OK, SESSION_TRANSITION, UNDER_WAY, UNKNOWN
from raftplug.core import _cy as cython
from raftplug.errors import MalformedMessage, TransitionFailed
from raftplug.inspection.foreign import message_of, type_name
from raftplug.machine.aborts import skip_text
from raftplug.machine.apply_context import ApplyContext
from raftplug.machine.state_machine import Abilities

if not cython.compiled:
    from raftplug.core import Sessions, as_reply, decode, decode_transition
    from raftplug.replica.apply.guard import MachineGuard
    from raftplug.replica.apply.outcome_checksums import OutcomeChecksums
    from raftplug.replica.apply.results import Encoded, Results
    from raftplug.replica.apply.schema_applier import SchemaApplier

    if TYPE_CHECKING:
        from raftplug.machine.optional_hooks import AnyMachine

Outcome = tuple[int, Any]
"""The outcome of one entry: a code and a value.

The code is OK, FAILED or, for a session entry, the reason why it was not executed.  The value is what the state machine
returned, or TransitionFailed if it raised; for a session entry, it is the value of the reply."""

NO_RESULT: Final[Outcome] = (OK, None)
"""The outcome of an entry that has no value, or whose value nobody waits for."""

_IN_BATCH: Final[Outcome] = (UNKNOWN, None)  # Placeholder for a transition's outcome until its batch is executed.


@cython.final
@cython.cclass
@cython.infer_types(True)
class TransitionApplier:
    """Applies the transitions of one job at a time.  A *position* is an offset in the job.

    Args:
        abilities: the state machine's capabilities.
        results: converts what the state machine returns or raises into a result.
        guard: builds the error if a batch fails as a whole.
        checksums: is notified of each call.
        schemas: applies a schema to the state before a call, if necessary.
        execute: the core function that loops over a run of entries.

    Attributes:
        outcomes: the job's outcomes so far, so its length is the position of the current entry.  The owner appends the
            outcome of each entry, whatever its kind, except within `apply_run`.
    """

    outcomes: list[Outcome] = cython.declare(list, visibility="readonly")
    _has_time: cython.bint  # These two are copied from `abilities`, so compiled code reads them faster.
    _batches: cython.bint
    _results: Results
    _guard: MachineGuard
    _checksums: OutcomeChecksums
    _schemas: SchemaApplier
    _execute: Callable[..., None]

    # The current job.
    _first: cython.longlong  # The index of its first entry.
    _machine: "AnyMachine"
    _apply_method: Any  # The state machine's method that applies one transition.
    _sessions: Sessions = cython.declare(object)  # As in `Applier`, it may come from the compiled or the Python core.
    _context: ApplyContext
    _outside: BaseException | None  # The exception that was being handled when the job began, if any.

    # The `results` functions for the current job.  Each converts a return value or an exception.
    _local_result: Callable[[Any], Outcome] | None  # None if no caller in this process waits for the results.
    _local_failure: Callable[[BaseException], TransitionFailed]
    _session_result: Callable[[Any], Encoded]
    _session_failure: Callable[[BaseException], Encoded]

    # Batches.
    _queued: list[tuple[int, Any, tuple[int, int] | None]]  # For the next batch: position, transition and request.
    _batch: Any  # The first and last index of the batch that the state machine is executing, or None.
    _batched: cython.longlong  # How many transitions were executed in batches since `take_batched_count`.

    def __init__(
        self,
        *,
        abilities: Abilities,
        results: Results,
        guard: MachineGuard,
        checksums: OutcomeChecksums,
        schemas: SchemaApplier,
        execute: Callable[..., None],
    ) -> None:
        self._has_time = abilities.has_time
        self._batches = abilities.batches
        self._results = results
        self._guard = guard
        self._checksums = checksums
        self._schemas = schemas
        self._execute = execute
        self._first = 0
        self.rewind()

    @cython.cfunc
    def rewind(self) -> None:
        """Discard anything left over from a failed job."""
        self.outcomes = []
        self._queued = []
        self._batch = None
        self._batched = 0

    # ------------------------------------------------------------------- jobs

    @cython.cfunc
    def begin_job(
        self, first: cython.longlong, machine: Any, sessions: Any, context: ApplyContext, wanted: cython.bint
    ) -> None:
        """Begin a job at the index `first`.  `wanted` says whether a caller in this process waits for the results."""
        self._first = first
        self.outcomes = []
        self._batch = None
        self._machine = machine
        self._apply_method = machine.apply_at if self._has_time else machine.apply_transition
        self._sessions = sessions
        self._context = context

        # The code that calls this method may be inside an `except` block.  Python then makes that unrelated exception
        # the `__context__` of every exception that the state machine raises.  Tell the conversion functions about it,
        # so that they do not mistake it for the cause of the state machine's exceptions.
        results = self._results
        self._outside = results.handled()
        self._local_result = self._knowing_outside(results.local) if wanted else None
        self._local_failure = self._knowing_outside(results.failure)
        self._session_result = self._knowing_outside(results.encoded)
        self._session_failure = self._knowing_outside(results.encoded_exception)

    @cython.cfunc
    def _knowing_outside(self, function: Any) -> Any:
        """Return `function` with its `outside` argument set to the exception that was being handled when the job began.

        `function` converts a state machine's result or exception, and must ignore that unrelated exception.
        """
        return function if self._outside is None else partial(function, outside=self._outside)

    @cython.cfunc
    def end_job(self) -> list[Outcome]:
        """Return the job's outcomes, and drop the references to them and to the session table.

        Loading a snapshot may replace the session table before the next job.
        """
        outcomes = self.outcomes
        self.outcomes = []
        self._sessions = None  # type: ignore[assignment]
        return outcomes

    @cython.cfunc
    def running(self) -> Any:
        """Return the first and last index of the current entry or batch.  Thread-safe."""
        batch = self._batch
        index = self._first + len(self.outcomes)
        return (index, index) if batch is None else batch

    # ------------------------------------------------------------ transitions

    @cython.cfunc
    def apply_run(
        self,
        entries: list[tuple[int, int, bytes]],
        start: cython.longlong,
        end: cython.longlong,
        apply_other: Callable[[int, int, bytes], Outcome],
        decoded: Any,
    ) -> None:
        """Apply the entries at positions [start, end), and append their outcomes.

        Only for state machines that do not take batches.  A tight loop applies the TRANSITION entries, and passes the
        index, kind and payload of any other entry to `apply_other`.  `decoded` holds the transitions if they were
        decoded in advance, and is None otherwise.
        """
        self._execute(
            self._first,
            entries,
            start,
            end,
            self._apply_one,
            decode,
            self._local_result,
            self._local_failure,
            apply_other,
            self.outcomes,
            decoded,
        )

    @cython.cfunc
    def apply_request(self, payload: bytes) -> Outcome:
        """Apply a client session's transition, or queue it if the state machine takes batches.

        A retry of a request that was already executed is not executed again, and gets the recorded result.
        """
        sessions = self._sessions
        if not self._batches:
            return sessions.execute(
                payload, self._apply_one, self._has_time, decode, self._session_result, self._session_failure
            )
        time_us, session, sequence, below, transition = decode_transition(payload)
        known = sessions.admit(session, sequence, below, time_us)
        if known is UNDER_WAY:
            # This is a retry of a request that is still queued.  Execute the batch, so the retry gets the same result.
            self.flush_batch()
            known = sessions.admit(session, sequence, below, time_us)
        if known is not None:
            return sessions.reply(session, known)
        return self.submit(transition, (session, sequence))

    @cython.cfunc
    def submit(self, encoded: bytes, request: tuple[int, int] | None) -> Outcome:
        """Execute a transition, or queue it if the state machine takes batches.

        `request` is the transition's session and sequence number, or None if it belongs to no session.
        """
        try:
            transition = decode(encoded)
        except MalformedMessage as raised:
            self.flush_batch()  # Results must be recorded in log order.
            return self._outcome_of_failure(request, self._local_failure(raised))
        if self._batches:
            self._queued.append((len(self.outcomes), transition, request))
            return _IN_BATCH
        try:
            value = self._apply_one(transition)
        except Exception as raised:
            return self._outcome_of_failure(request, self._local_failure(raised))
        return self._outcome_of_value(request, value)

    @cython.cfunc
    def skip(self, index: cython.longlong, kind: cython.longlong, payload: bytes, cause: str) -> Outcome:
        """Fail an entry that the group skips, without calling the state machine.  See `Applier.skip_cause`."""
        request = None
        self._checksums.set_skipped(index)
        if kind == SESSION_TRANSITION:
            time_us, session, sequence, below, _ = decode_transition(payload)
            known = self._sessions.admit(session, sequence, below, time_us)
            if known is not None:
                return self._sessions.reply(session, known)
            request = (session, sequence)
        text = skip_text(index, cause) if cause else f"entry {index} was not executed: an operator had it skipped"
        return self._outcome_of_failure(request, TransitionFailed("EntrySkipped", text))

    def _apply_one(self, transition: Any, client: int = 0) -> Any:
        """Call the state machine with the current entry's transition, and add the outcome to the entry's checksum."""
        index: cython.longlong = self._first + len(self.outcomes)
        # If the state lacks attributes that this replica's code uses, they may have to be added first.  That is rare,
        # so test the flag here to save a method call.
        if self._schemas.calls_need_own:
            self._schemas.imply_before_call(index, self._context)
        try:
            if self._has_time:
                context = self._context
                context.index = index
                context.client = client
                value = self._apply_method(transition, context)
            else:
                value = self._apply_method(transition)
        except Exception:
            self._checksums.add_call(index, None, has_raised=True)
            raise
        self._checksums.add_call(index, value, has_raised=False)
        return value

    # ---------------------------------------------------------------- batches

    @cython.cfunc
    def flush_batch(self) -> None:
        """Execute the queued transitions in one state machine call, and fill in their outcomes."""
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
        self._batch = (first + first_position, first + last_position)
        results = self._apply_batch([transition for _, transition, _ in queued])
        for (position, _, request), result in zip(queued, results, strict=True):
            has_raised = issubclass(type(result), BaseException)
            self._checksums.add_call(first + position, result, has_raised)
            if has_raised:
                self.outcomes[position] = self._outcome_of_failure(request, self._local_failure(result))
            else:
                self.outcomes[position] = self._outcome_of_value(request, result)
        self._batch = None

    @cython.cfunc
    def _apply_batch(self, transitions: list[Any]) -> list[Any]:
        """Call the state machine with a batch, and return a value or an exception for each transition.

        An exception from the batch call itself stops the replica.  It cannot serve as the transitions' result, because
        replicas split the log into batches differently, and so would fail different transitions.
        """
        machine = self._machine
        method = "apply_batch_at" if self._has_time else "apply_batch"
        try:
            if self._has_time:
                results = machine.apply_batch_at(transitions, self._context)
            else:
                results = machine.apply_batch(transitions)
        except Exception as raised:
            if self._results.stops(raised, self._outside):
                raise
            raise self._guard.error(
                f"{method} of {type_name(machine)} raised {type_name(raised)}: {message_of(raised)}; how "
                "much of the batch was applied is unknown: it must return a transition's exception as its result"
            ) from raised
        if type(results) is not list or len(results) != len(transitions):
            found = f"{len(results)} results" if type(results) is list else type_name(results)
            raise self._guard.error(
                f"{method} of {type_name(machine)} returned {found} for {len(transitions)} transitions: it must "
                "return a list of as many results"
            )
        return results

    @cython.cfunc
    def take_batched_count(self) -> cython.longlong:
        """Return how many transitions were executed in batches since the last call."""
        count: cython.longlong = self._batched
        self._batched = 0
        return count

    # --------------------------------------------------------------- outcomes

    @cython.cfunc
    def _outcome_of_value(self, request: tuple[int, int] | None, value: Any) -> Outcome:
        """Return the outcome of a transition for which the state machine returned `value`.

        `request` is the transition's session and sequence number, or None.  A session's result is recorded for retries.
        Any other result is converted only if a caller in this process waits for it.
        """
        if request is not None:
            return self._record_result(request, self._session_result(value))
        if self._local_result is not None:
            return self._local_result(value)
        return NO_RESULT

    @cython.cfunc
    def _outcome_of_failure(self, request: tuple[int, int] | None, failed: TransitionFailed) -> Outcome:
        """Return the outcome of a transition that has failed.

        `request` is the transition's session and sequence number, or None.  A session's result is recorded for retries.
        """
        if request is not None:
            return self._record_result(request, self._results.encoded_failure(failed))
        return FAILED, failed

    @cython.cfunc
    def _record_result(self, request: tuple[int, int], result: Encoded) -> Outcome:
        """Record the result of a session's request, so that a retry gets the same result.  Return the reply."""
        session, sequence = request
        code = result[0]
        # If a bug in the state machine caused a failure, `result` may have a third element: the bug's source location.
        # It is sent in the reply, but not stored.
        data = result[1]
        self._sessions.record(session, sequence, code, data)
        return as_reply(result)
