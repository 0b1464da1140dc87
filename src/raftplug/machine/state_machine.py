"""`StateMachine`, the base class for plugin authors.

A state machine receives the same transitions in the same order on every replica, and must reach the same state.  So it
must not depend on anything outside the transition: no clocks, random numbers, files or sockets, and no iteration over a
set.  A state machine that needs time or randomness implements `apply_at`, which gets them from the log.

The methods are called one at a time, in the *state machine's thread*.  That is normally the node's event loop thread,
but while the state machine is slow, it is a dedicated thread.  The event loop then runs concurrently, and keeps sending
heartbeats, replicating and writing.  A state machine needs no locks, unless the application's threads read it too.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction
from typing import Any, ClassVar

from raftplug.base.protocol import NO_MACHINE_VERSION
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import described, short, short_name, type_name
from raftplug.machine.adapters import Adapter, driven
from raftplug.machine.apply_context import ApplyContext, Topic, check_topic


class TransitionAbandonedReason(enum.Enum):
    """Why a transition was abandoned."""

    NotLeader = "NotLeader"
    """It was proposed at a replica that is not the leader."""
    ConflictWithLeader = "ConflictWithLeader"
    """A later leader replaced it in the log before it was committed."""

    def __repr__(self) -> str:
        return f"TransitionAbandonedReason.{self.name}"


@dataclass(frozen=True, slots=True, repr=False)
class TransitionState:
    """The progress of a transition: `Queued`, `Committed`, `Applied` or `Abandoned(reason)`.

    Compare with `==`, or match::

        match state:
            case TransitionState.Applied: ...
            case TransitionState.Abandoned(reason): ...
    """

    name: str
    """The name of the state: "Queued", "Committed", "Applied" or "Abandoned"."""

    Queued: ClassVar[TransitionState]
    """The leader has appended the transition to its log."""
    Committed: ClassVar[TransitionState]
    """The transition is durable on a quorum.  Only the leader reports this state."""
    Applied: ClassVar[TransitionState]
    """The state machine has applied the transition.  Every replica reports this state, in log order."""
    Abandoned: ClassVar[type[AbandonedState]]
    """The transition will not be applied at this index; `reason` says why."""

    def __repr__(self) -> str:
        return f"TransitionState.{self.name}"


@dataclass(frozen=True, slots=True, repr=False, init=False)
class AbandonedState(TransitionState):
    """The class of `TransitionState.Abandoned(reason)`.

    Attributes:
        reason: why the transition was abandoned.
    """

    reason: TransitionAbandonedReason
    __match_args__ = ("reason",)

    def __init__(self, reason: TransitionAbandonedReason) -> None:
        if not isinstance(reason, TransitionAbandonedReason):
            raise InvalidArgument(f"the reason must be a TransitionAbandonedReason, not {short(reason)}")
        object.__setattr__(self, "name", "Abandoned")
        object.__setattr__(self, "reason", reason)

    def __repr__(self) -> str:
        return f"TransitionState.Abandoned({self.reason.name})"


TransitionState.Queued = TransitionState("Queued")
TransitionState.Committed = TransitionState("Committed")
TransitionState.Applied = TransitionState("Applied")
TransitionState.Abandoned = AbandonedState


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state after applying the entry at `last_included_index`.  It replaces all entries up to that index.

    Attributes:
        last_included_index: the index of the last entry that `data` covers.
        last_included_term: the term of that entry.
        data: the state as plain data (None, bool, int, float, str, bytes, list, dict).
    """

    last_included_index: int
    last_included_term: int
    data: Any


class NotOverridden(InvalidArgument, NotImplementedError):
    """Raised by a `StateMachine` method that is called although the subclass does not implement it."""


class Wait:
    """Returned by `StateMachine.query` to make a blocking query wait for a change.

    `Client.wait` and `Node.wait_async` run the query again when a transition touches one of the topics (see
    `ApplyContext.touch`), when a snapshot is installed, and at their deadline.  `read` does not wait.

    Args:
        topics: the topics to wait for, each a str or bytes.  The query's answer must change only when a transition
            touches one of them.
        prefixes: also wake the query for any topic that starts with one of these.
        answer: the plain data to return when there is no more waiting: to `read`, and at the deadline.

    Attributes:
        topics (tuple[str | bytes, ...]): the topics that were passed.
        prefixes (tuple[str | bytes, ...]): the prefixes that were passed.
        answer: the answer that was passed.

    Raises:
        InvalidArgument: no topic or prefix was given, or one of them is neither str nor bytes.
    """

    __slots__ = ("answer", "prefixes", "topics")

    def __init__(self, *topics: Topic, prefixes: Sequence[Topic] = (), answer: Any = None) -> None:
        if isinstance(prefixes, str | bytes):
            raise InvalidArgument(f"prefixes must be a list, such as [{short(prefixes)}]")
        if not topics and not prefixes:
            raise InvalidArgument("a Wait needs a topic or a prefix: without one the query would never be asked again")
        self.topics = tuple(map(check_topic, topics))
        self.prefixes = tuple(map(check_topic, prefixes))
        self.answer = answer

    def __repr__(self) -> str:
        topics = "".join(f"{topic!r}, " for topic in self.topics)
        return f"Wait({topics}prefixes={list(self.prefixes)!r}, answer={short(self.answer)})"


class StateMachine:
    """Base class of a deterministic state machine.  Only `apply_transition` or `apply_at` is required.

    Subclassing is optional: any object with these methods is accepted, and a missing method counts as not overridden.
    The following optional hooks are not defined on this class.

    If the state machine's factory requires `node_id`, `group`, `directory` or `options`, the state machine may define
    `close()`.  The node calls it once, after all other calls.

    To report sizes in `status`, define `state_sizes()`, which returns `{"state": bytes, "history": bytes}`.  To report
    problems there, define `state_problems()`, which returns `raftplug.problems.Problem`s.  The event loop calls these
    two, possibly while another method is running, so they must only read counters.  For the metrics and the status
    page, define `state_gauges()`, which yields `raftplug.Gauge`s and is called in the same way as `query`.

    A state machine that keeps its own files may define `verify_state_files()` to check all of them on disk.  Like
    `stream_snapshot`, it must return quickly with an iterator, which another thread runs while transitions are applied.
    Each step should check at most about a megabyte, and yield the number of bytes that it has read.  To report
    corruption, raise `StateDamaged`, from this or any other method.  The node runs the check for each snapshot and each
    scrub, and when replicas with the same code diverge.

    To declare a typical load for `raftplug bench`, define the static method `__raftplug_load__(number)`, which returns
    the transition with that number.  A new state machine receives transitions 0, 1, 2, … in order, and must accept all.

    A client key with the `read` right may send any query.  If some queries have side effects or expose uncommitted
    data, define `query_needs_write(request)` and return True for those.  The event loop calls it, possibly while
    another method is running.

    A state machine that can serve reads during a write may define `query_while_busy(request, backlog)`.  It then always
    runs in a dedicated thread.  The event loop calls `query_while_busy` for each query that is waiting for a call that
    has run for more than 10 ms.  `backlog` lists the (index, transition) pairs that the answer must reflect, or is None
    if they are unknown.  The method must not block.  It returns what `query` would, or `NotImplemented` to decline and
    leave the query waiting.  If the state machine also defines `progress_while_busy()`, a long call does not cause a
    leadership transfer as long as the value that this method returns keeps changing.

    The optional attribute `last_change_query` can shorten the backlog.  It is a query request, which `query_while_busy`
    must answer with the index of the last transition whose change may be visible, and `query` must answer with None.
    The leader sends it to all other replicas.  If they all return an index, the leader calls `query_while_busy` again
    for a declined query, with a backlog that ends at the highest of those indexes.

    In a group with one voter, leases would expire while Redis is unreachable.  To extend them, define
    `offline_transition()`, which returns a transition to propose, or None.  The node calls it twice a second during
    the outage, possibly while another method is running.

    Replicas compare a fingerprint of the state machine's code.  It covers the state machine's module, the application
    modules that it imports, the contents of the libraries that those import, and Python's minor version.  If the code
    depends on them, it also covers the processor's floating-point arithmetic, the time zone data, and `python -O`.
    These optional attributes adjust the fingerprint:

    - `stable_transitions = True`, in the class body, declares that logged transitions keep their meaning in all
      versions of the state machine and of Python.  All versions with the same `code_version` then count as the same
      code, and a write takes one commit instead of two.  So declare it only if no result depends on the host.  A
      subclass that defines any method or attribute does not inherit the declaration.
    - `code_version`, a str on the class or the instance, becomes part of the fingerprint.  Change it whenever something
      else that affects results changes, such as a data file or an option.
    - `code_parts` and `used_parts` are for dependencies that affect only some transitions.  `code_parts` is a dict that
      maps each part's name (an identifier) to a str value, and `used_parts` is a set of names.  Add a part's name to
      the set no later than in the first call whose outcome depends on that part, and never replace the set.  From then
      on, the part's value is included in the fingerprint for the whole group.  If `code_version` equals a part's value,
      it counts only as that part.  A used part without a value stands for code that may differ between hosts, so
      responses then wait for a second commit, despite `stable_transitions`.
    """

    version: int = 1
    """The version of a state machine with `apply_at`.  Increase it whenever you add a new kind of transition.

    A group applies entries at `ApplyContext.version`, the lowest `version` among its members.  The state machine must
    reject transitions that need a later version than that, and must keep the meaning of old transitions.
    """

    def apply_transition(self, transition: Any) -> Any:
        """Apply `transition` and return its result; both are plain data.

        Called in the state machine's thread, in log order, once per committed transition since the last snapshot.

        An exception becomes the transition's result, and must be the same on every replica.  So raise it before you
        change the state, and base it only on the transition and the state.  Some exceptions stop the replica instead:
        an OSError with an errno, SQLite's storage errors, `LocalFailure`, and any that do not derive from `Exception`.
        After MemoryError, RecursionError or SystemExit, the group skips the call if it can undo its changes.  A
        `ZoneInfoNotFoundError`, and the OSError for a timestamp out of range, are ordinary results.
        """
        raise NotOverridden(f"{type_name(self)} applies nothing: write apply_transition or apply_at")

    def apply_at(self, transition: Any, at: ApplyContext) -> Any:
        """Apply `transition` with access to logged time.  If defined, it is called instead of `apply_transition`.

        Called in the state machine's thread.

        Args:
            transition: the transition, as plain data.
            at: provides the time, randomness, the proposer's session, and `touch`; see `ApplyContext`.
        """
        raise NotOverridden(f"{type_name(self)} sees no time: write apply_at")

    def apply_batch(self, transitions: list[Any]) -> list[Any]:
        """Apply `transitions` in order, and return one result for each.  Define it if batches are faster.

        Called in the state machine's thread, instead of `apply_transition`, with the transitions committed so far.
        Batch boundaries differ between replicas, so the state and the results must be the same as if each transition
        were applied separately.

        If a transition fails, put the exception object into the list as its result, and continue with the next one.
        If `apply_batch` itself raises, the replica stops, since it cannot know how much of the batch was applied.  It
        also stops if the return value is not a list of the same length, or contains an exception that would stop the
        replica if `apply_transition` raised it.
        """
        raise NotOverridden(f"{type_name(self)} does not implement apply_batch")

    def apply_batch_at(self, transitions: list[Any], at: ApplyContext) -> list[Any]:
        """Like `apply_batch`, for state machines with `apply_at`.

        Called in the state machine's thread.  The time is the same for the whole batch.  For the values of each
        individual transition, use `at.indexes`, `at.clients` and `at.random(position)`.
        """
        raise NotOverridden(f"{type_name(self)} does not implement apply_batch_at")

    def due(self) -> int | None:
        """Return the logged time of the next deadline, in µs, or None if there is none.

        Called frequently in the state machine's thread, so keep deadlines in a heap or cache the value.  The result
        must depend only on the state.  Any real number, such as a float, is accepted and rounded up.
        """
        raise NotOverridden(f"{type_name(self)} has no deadlines: implement due and tick")

    def tick(self, at: ApplyContext) -> None:
        """Process the deadlines up to `at.time_us`, at most 1,000 per call.

        If `due` still returns a time in the past, `tick` is called again immediately.  Called in the state machine's
        thread, at the same indexes on every replica.  An exception stops the replica.
        """
        raise NotOverridden(f"{type_name(self)} has no deadlines: implement due and tick")

    def upgraded(self, at: ApplyContext) -> None:
        """Handle an increase of `at.version`.  From this entry on, every member can read the new snapshot layout.

        Only for state machines with `apply_at`.  Called in the state machine's thread, at the same index on every
        replica, but not when a snapshot is loaded.  An exception stops the replica.
        """

    def restored(self, at: ApplyContext) -> None:
        """Handle a restore or recovery.  Increase each counter that clients remember to at least `at.serial`.

        Only for state machines with `apply_at`.  Called in the same way as `upgraded`, before any new transition.
        """

    def digest(self) -> bytes:
        """Return a hash of the state, of up to 64 bytes.  Equal states must have equal digests.

        Called in the state machine's thread, after every batch of writes that takes a second commit, as is the default
        (see `Settings.strict_outcomes`).  Otherwise it is called every `Settings.digest_entries` entries, and also
        after most batches as long as it is fast.  A replica whose digest differs from the logged one copies another
        replica's state.  To keep this call fast, update the digest incrementally as the state changes.
        """
        raise NotOverridden(f"{type_name(self)} does not implement digest")

    def register_transition_state(self, transition_id: Any, state: TransitionState) -> None:
        """Receive a notification about a transition's progress on this replica.  Must not block.

        Called in the state machine's thread, between other method calls.  An exception is logged and otherwise ignored.

        Args:
            transition_id: the result of `get_id`, or else the (term, index) of the proposal.
            state: the new state; see `TransitionState` for which replicas report which states.
        """

    def get_pending_transitions(self) -> list[Any]:
        """Return the transitions to propose.  Each must be returned only once.

        `Replica` calls this when it is woken up, in the replica's thread, which is also the state machine's thread.  A
        `Node` never calls it; use `Node.propose` instead.
        """
        return []

    def get_snapshot(self) -> Snapshot | None:
        """Return the snapshot to start from, or None.

        Called once at startup, before any other method that reads the state, and only if the storage is empty.  The
        group's log begins with this snapshot, so all initial members must return the same one.

        Never called unless the state machine also defines `set_snapshot`, and can create snapshots.
        """
        return None

    def create_snapshot(self, last_included_index: int, last_included_term: int) -> Snapshot:
        """Return the current state as a `Snapshot` with this index and term.

        Called in the state machine's thread.  Later transitions must not modify the returned data, so copy every list
        and dict that they change.  The event loop encodes and stores the data later, possibly while another thread is
        applying transitions.

        Without this method and `set_snapshot`, the log is never compacted, and a lagging replica receives every entry.

        Raises:
            NotOverridden: the state machine does not support snapshots.
        """
        raise NotOverridden(f"{type_name(self)} makes no snapshots: implement create_snapshot and set_snapshot")

    def set_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the whole state with `snapshot.data`.  Called in the state machine's thread.

        Raises:
            NotOverridden: the state machine does not support snapshots.
        """
        raise NotOverridden(f"{type_name(self)} takes no snapshots: implement create_snapshot and set_snapshot")

    def stream_snapshot(self, last_included_index: int, last_included_term: int) -> Iterator[bytes] | None:
        """Return the current state as an iterator of byte strings of any size.  Use this for large states.

        Called in the state machine's thread, instead of `create_snapshot`.  The call itself must capture the state, and
        must be fast.  The iterator is consumed later, a few parts at a time, while transitions are applied, possibly
        concurrently.  Those transitions must not affect the parts.  The iterator may block, and may run in any thread.

        Do not write this method as a generator function, which would capture nothing when it is called.  Capture the
        state first, and then return a generator.

        Return None to have `create_snapshot` called instead.  Do that until `upgraded` indicates that every member can
        load streamed snapshots.

        Raises:
            NotOverridden: the state machine does not support streamed snapshots.
        """
        raise NotOverridden(f"{type_name(self)} does not stream snapshots: implement stream_snapshot and load_snapshot")

    def load_snapshot(self, last_included_index: int, last_included_term: int, pieces: Iterator[bytes]) -> None:
        """Replace the whole state with the bytes that `stream_snapshot` has produced, on this or another replica.

        Called in the state machine's thread.  The bytes may be split differently than they were produced.  Process one
        piece at a time, so that they are not all in memory at once.  Snapshots made by `create_snapshot` still go to
        `set_snapshot`.

        Raises:
            NotOverridden: the state machine does not support streamed snapshots.
        """
        raise NotOverridden(f"{type_name(self)} does not stream snapshots: implement stream_snapshot and load_snapshot")

    def applied_index(self) -> int:
        """Return the last index from `set_applied_index` that is durable, or 0 if there is none.

        For state machines that persist their own state, such as a database.  Called once, at startup.  The state
        machine then receives only later transitions, and a stored snapshot at or below this index is not loaded again.
        Snapshots are still taken, for other replicas.
        """
        raise NotOverridden(f"{type_name(self)} stores no applied index: implement applied_index and set_applied_index")

    def set_applied_index(self, index: int) -> None:
        """Record that all transitions up to `index` have been applied, or that a snapshot at `index` has been loaded.

        Called frequently in the state machine's thread.  Store the index in the same transaction as the state: all
        changes since the last call must become durable together with `index`, or not at all.  The commit may happen
        later and cover several calls, since raftplug keeps the entries that it may have to apply again.
        """
        raise NotOverridden(f"{type_name(self)} stores no applied index: implement applied_index and set_applied_index")

    def get_id(self, transition: Any) -> Any:
        """Return the id of `transition`, or None to use the pair (term, index).

        Called in the state machine's thread.
        """
        return None

    def query(self, request: Any) -> Any:
        """Answer a read without changing the state.  The request and the answer are plain data.

        Called in the state machine's thread, between transitions.  Return a `Wait` to make a blocking query wait for a
        change.

        A slow query can capture the state that it needs and return a new `concurrent.futures.Future` for the answer.
        Transitions are then applied while another thread computes the answer, and the future is cancelled if the caller
        gives up.  Without a future, a slow query blocks writes: once it has run for eight election timeouts, a leader
        transfers its leadership as soon as an entry is waiting.

        To reject an oversized answer before building it, raise an exception whose class is named `ResponseTooLarge`.
        `Client.read` then raises TooLarge with that exception's message.

        Raises:
            NotOverridden: the state machine does not support queries.
        """
        raise NotOverridden(f"{type_name(self)} answers no queries: write query, or read with a function")


@dataclass(frozen=True, slots=True)
class Abilities:
    """Which optional methods a state machine implements.  Call a method only if the corresponding field is true."""

    snapshots: bool
    """Has both `create_snapshot` and `set_snapshot`, or both `stream_snapshot` and `load_snapshot`."""
    initial_snapshot: bool
    """Has `get_snapshot`."""
    observes_states: bool
    """Has `register_transition_state`."""
    has_pending: bool
    """Has `get_pending_transitions`."""
    has_ids: bool
    """Has `get_id`."""
    has_query: bool
    """Has `query`."""
    batches: bool = False
    """Has `apply_batch`, or `apply_batch_at` in the case of a state machine with `apply_at`."""
    has_time: bool = False
    """Has `apply_at`."""
    has_deadlines: bool = False
    """Has both `due` and `tick`."""
    has_digest: bool = False
    """Has `digest`."""
    streams: bool = False
    """Has both `stream_snapshot` and `load_snapshot`."""
    takes_plain: bool = field(default=False, compare=False)
    """Has `set_snapshot`, with or without `create_snapshot`."""
    version: int = 1
    """The state machine's `version` if it has `apply_at`, or else 1."""
    on_disk: bool = False
    """Has both `applied_index` and `set_applied_index`."""
    hears_of: tuple[str, ...] = ()
    """Which of the methods `upgraded` and `restored` it has.  Empty unless it also has `apply_at`."""
    tracks: bool = False
    """Has `take_effects`, which returns a 32-bit checksum of the changes since its last call.  Only the adapter of a
    `Replicated` class has that method."""
    is_keyed: bool = False
    """Is the adapter of keyed objects, which has `checkpoint` and `last_checkpoint`."""
    verifies_files: bool = False
    """Has `verify_state_files`."""

    def shown_version(self, version: int) -> int:
        """Convert a group's version to the one shown to users.  A `Replicated` class logs its own version plus one."""
        return max(1, version - self.tracks)


def abilities(machine: object) -> Abilities:
    """Inspect which methods a state machine implements.  It does not have to be a subclass of `StateMachine`.

    Raises:
        InvalidArgument: `machine` has neither `apply_transition` nor `apply_at`; or one of its methods is a coroutine
            function or a generator function, so that calling it would do nothing.
    """
    if isinstance(machine, type):
        name = short_name(machine)
        raise InvalidArgument(f"{name} is a class: give a state machine, {name}()")
    machine = driven(machine)
    has_time = _has(machine, "apply_at")
    if not has_time and not _has(machine, "apply_transition"):
        raise InvalidArgument(f"{type_name(machine)} is not a state machine: it has no method apply_transition")
    _check_methods(machine, has_time)
    has_deadlines = _has(machine, "due") and _has(machine, "tick")
    if has_deadlines and not has_time:
        raise InvalidArgument(
            f"{type_name(machine)} has due and tick, which are never called without apply_at: "
            "implement apply_at, or rename them"
        )
    streams = _has(machine, "stream_snapshot") and _has(machine, "load_snapshot")
    return Abilities(
        snapshots=streams or (_has(machine, "create_snapshot") and _has(machine, "set_snapshot")),
        initial_snapshot=_has(machine, "get_snapshot"),
        observes_states=_has(machine, "register_transition_state"),
        has_pending=_has(machine, "get_pending_transitions"),
        has_ids=_has(machine, "get_id"),
        has_query=_has(machine, "query"),
        batches=_has(machine, "apply_batch_at" if has_time else "apply_batch"),
        has_time=has_time,
        has_deadlines=has_deadlines,
        version=_version(machine) if has_time else 1,
        has_digest=_has(machine, "digest"),
        streams=streams,
        takes_plain=_has(machine, "set_snapshot"),
        on_disk=keeps_index(machine),
        hears_of=tuple(each for each in ("upgraded", "restored") if has_time and _has(machine, each)),
        tracks=issubclass(type(machine), Adapter) and hasattr(type(machine), "take_effects"),
        is_keyed=issubclass(type(machine), Adapter) and hasattr(type(machine), "last_checkpoint"),
        verifies_files=callable(getattr(type(machine), "verify_state_files", None)),
    )


def keeps_index(machine: object) -> bool:
    """Return whether a state machine, or a state machine class, persists its applied index."""
    return _has(machine, "applied_index") and _has(machine, "set_applied_index")


def _check_methods(machine: object, has_time: bool) -> None:
    name = type_name(machine)
    for each in _METHODS:
        if not has_time and each in ("apply_batch_at", "due", "tick", "upgraded", "restored"):
            continue  # Never called without `apply_at`, so the state machine may use the name for something else.
        method = _method(machine, each)
        if getattr(method, "__func__", None) is getattr(StateMachine, each):
            continue
        found = [method, getattr(type(method), "__call__", None)]  # noqa: B004  (It is looked at.)
        if any(iscoroutinefunction(one) or isasyncgenfunction(one) for one in found):
            raise InvalidArgument(f"{name}.{each} is async: write a plain method, since it is never awaited")
        if each != "get_pending_transitions" and any(isgeneratorfunction(one) for one in found):
            raise InvalidArgument(
                f"{name}.{each} is a generator function, so calling it does nothing: remove its yield"
                + (", return an iterator" if each == "stream_snapshot" else "")
            )


def _version(machine: object) -> int:
    version = getattr(machine, "version", 1)
    if type(version) is not int or not 1 <= version < NO_MACHINE_VERSION:
        raise InvalidArgument(f"version of {type_name(machine)} must be a positive integer, not {short(version)}")
    return version


def _method(machine: object, name: str) -> object:
    try:
        return getattr(machine, name, None)
    except Exception as error:
        raise InvalidArgument(f"cannot inspect {type_name(machine)}.{name}: {described(error)}") from error


def _has(machine: object, name: str) -> bool:
    method = _method(machine, name)
    return callable(method) and getattr(method, "__func__", method) is not getattr(StateMachine, name)


_METHODS = tuple(name for name, value in vars(StateMachine).items() if callable(value) and not name.startswith("_"))
