"""Reports how often each method of a `Replicated` class returned or raised during the checks.

A method that always raises is deterministic, so it passes every comparison of replicas.  These reports reveal such
methods.  They only warn and never fail, because a public method that changes the state may be a helper for replicated
methods.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final

from raftplug import codec
from raftplug.base.constants import FAILED, SESSION_TRANSITION, TRANSITION
from raftplug.classes.calls import CALL, FIND, TYPED, call_in
from raftplug.classes.indexes.declaration import index_names
from raftplug.classes.indexes.search import IndexNotReady
from raftplug.classes.keyed.machine import KeyedMachine
from raftplug.classes.machine import ReplicatedMachine
from raftplug.errors import QueryFailed, ReadOnlyState, TransitionFailed
from raftplug.inspection.faults import place_of
from raftplug.inspection.foreign import text_of, type_name
from raftplug.machine.failures import describe, error_of
from raftplug.replica.apply.results import call_query
from raftplug.testing.kits import Seen
from raftplug.testing.kits.calls import call_of
from raftplug.testing.kits.history import transition_of
from raftplug.testing.kits.replica import Entry, Replica

_MAX_KINDS: Final = 3
# Even correct methods raise these for random arguments.
_OF_RANDOM_ARGUMENTS: Final = ("KeyError", "IndexError", "ValueError")


@dataclass
class Tally:
    """Counts the outcomes of the calls of one method.

    Attributes:
        calls: the number of calls.
        raised: the number of exceptions, by class name.
        first: the first exception of each class.
    """

    calls: int = 0
    raised: Counter[str] = field(default_factory=Counter)
    first: dict[str, TransitionFailed | QueryFailed] = field(default_factory=dict)

    def add(self, error: TransitionFailed | QueryFailed | None) -> None:
        self.calls += 1
        if error is not None:
            self.raised[error.kind] += 1
            self.first.setdefault(error.kind, error)

    def seen(self, noun: str) -> Seen:
        """Summarize the calls in one line.  `noun` is the word to use for them, such as "writes"."""
        if not self.calls:
            return Seen("not checked: no example calls it")
        returned = self.calls - self.raised.total()
        text = f"{returned} of {self.calls} {noun} returned"
        if read_only := self.first.get(ReadOnlyState.__name__):
            return Seen(f"{text}; {self.raised[read_only.kind]} raised {read_only}", is_warning=True)
        for kind, count in self.raised.most_common(_MAX_KINDS):
            error = self.first[kind]
            text += f"; {count} raised {error if error.place or not returned else kind}"
        has_bug = any(error.place and kind not in _OF_RANDOM_ARGUMENTS for kind, error in self.first.items())
        return Seen(text, is_warning=has_bug and not returned)


def method_names(machine: Any) -> list[str]:
    """Return the names of the callable methods of a `Replicated` class; empty for any other state machine."""
    if not isinstance(machine, ReplicatedMachine):
        return []
    return [*machine.state.definition.writes, *machine.state.definition.reads]


def indexes(machine: Any) -> tuple[str, ...]:
    """Return the names of the indexes of keyed objects; empty for any other state machine."""
    return index_names(type(machine.subject)) if isinstance(machine, KeyedMachine) else ()


def survey_index(replica: Replica, entries: list[Entry], name: str) -> Seen:
    """Apply a log to keyed objects, search the index `name` after each write, and report the first error."""
    count = {FIND: {"index": name, "count": True}}
    for _ in _outcomes(replica, entries):
        error = _failure_of(replica.machine, count)
        if error is not None and error.kind != IndexNotReady.__name__:
            return Seen(error.message, is_warning=True)
    return Seen("every object could be indexed after every write")


def survey(replica: Replica, entries: list[Entry], random: Random) -> dict[str, Seen]:
    """Apply a log to a `Replicated` class, call each read method after each write, and return a report per method."""
    machine = replica.machine
    definition = machine.state.definition
    tallies = {name: Tally() for name in method_names(machine)}
    is_keyed = isinstance(machine, KeyedMachine)
    for transition, error in _outcomes(replica, entries):
        try:
            key = transition["key"] if is_keyed else None
            name, arguments, _ = call_in(
                transition["call"] if is_keyed else transition, definition.writes, (CALL, TYPED)
            )
        except (KeyError, TypeError, ValueError):  # The log contains malformed requests on purpose.
            continue
        if is_keyed and not (key and type(key) is str):
            continue
        tallies[name].add(error)
        for read in definition.reads:
            if call := _example_read(machine, read, arguments, random):
                tallies[read].add(_failure_of(machine, {"key": key, "call": call} if is_keyed else call))
    return {name: tally.seen("writes" if name in definition.writes else "reads") for name, tally in tallies.items()}


def _outcomes(replica: Replica, entries: list[Entry]) -> Iterator[tuple[Any, TransitionFailed | None]]:
    """Apply a log, and yield each transition with its error, or with None if it succeeded."""
    for entry in entries:
        kind, term, _ = entry
        if kind not in (TRANSITION, SESSION_TRANSITION):
            replica.apply([entry])
            continue
        transition = transition_of(entry)
        # Apply it outside a session, because a session's cached error omits the file and line of a bug.
        without_session = (TRANSITION, term, codec.encode(transition))
        ((code, value),) = replica.applier.apply(replica.applier.applied + 1, [without_session], 1, tell=False)
        if code == FAILED and type(value) is list:
            value = error_of(TransitionFailed, value)
        yield transition, value if isinstance(value, TransitionFailed) else None


def _example_read(machine: ReplicatedMachine, name: str, written: list[Any], random: Random) -> Any:
    """Return a call of the read method `name`, or None if no arguments can be generated from its annotations.

    The call often reuses arguments of the last write, `written`, because those refer to things that exist.
    """
    try:
        call = call_of(machine, name, random)
    except Exception:  # This may be exactly why the class provides its own examples.
        return None
    if type(call) is list:
        for position, value in enumerate(call[1:], 1):
            if type(value) in (str, int):
                call[position] = random.choice([value, *(each for each in written if type(each) is type(value))])
    return call


def _failure_of(machine: ReplicatedMachine, query: Any) -> QueryFailed | None:
    try:
        call_query(machine, codec.encode(query))
    except Exception as raised:
        error = describe(QueryFailed(type_name(raised), text_of(raised)), raised)
        if isinstance(raised, ReadOnlyState):
            error.place = error.place or place_of(raised)
        return error
    return None
