"""Generates a random log for a state machine from example transitions and queries."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, Final

from raftplug import codec
from raftplug.base.constants import NEVER, NOOP, SESSION_OPEN, SESSION_TRANSITION, TRANSITION
from raftplug.classes.keyed.machine import KeyedMachine
from raftplug.classes.machine import ReplicatedMachine
from raftplug.core import decode_transition, encode_open, encode_transition
from raftplug.errors import InvalidArgument
from raftplug.inspection.faults import located
from raftplug.inspection.foreign import is_interrupt, short, type_name
from raftplug.machine.adapters import subject_of
from raftplug.testing.kits.calls import example_call
from raftplug.testing.kits.replica import FIRST, TERM, Entry, Replica
from raftplug.testing.kits.sources import watched
from raftplug.typed.machine import TypedMachine

_ENTRIES: Final = 300
_STEPS_US: Final = (0, 1, 1_000, 1_000_000)
_LEAP_US: Final = 600_000_000
_TICKS: Final = 10  # The maximum number of consecutive ticks while a deadline is due.
_WALL_US: Final = 1_700_000_000_000_000
_ODD: Final[tuple[Any, ...]] = (None, True, -1, 0.5, "", "?", b"", [], {}, [None], {"": None})
"""Values used to make malformed requests."""

Next = Callable[[Any, Random], Any]
"""A function that returns an example that suits the current state of the state machine in its first argument."""


@dataclass
class History:
    """A generated log, and what was observed while it was generated.

    Attributes:
        entries: the log.
        queries: the example queries, keyed by the number of entries that precede them.
        sources: the nondeterministic calls that were detected, such as clock reads, each with its file and line.
        problem: why the log ends early; None if it is complete.
    """

    entries: list[Entry] = field(default_factory=list)
    queries: dict[int, list[bytes]] = field(default_factory=dict)
    sources: list[str] = field(default_factory=list)
    problem: str | None = None

    def all_queries(self) -> list[bytes]:
        """Return all queries in order, without duplicates."""
        return list(dict.fromkeys(itertools.chain.from_iterable(self.queries.values())))


def write(make: Callable[[], Any], next_transition: Next, next_query: Next | None, seed: int) -> History:
    """Generate a log as a leader would, with ticks, sessions, and some malformed transitions.

    Args:
        make: creates the state machine.
        next_transition, next_query: return an example transition or query.
        seed: the seed for the random choices.
    """
    history, random = History(), Random(seed)
    replica = Replica(make)
    able, time_us, session = replica.applier.abilities, FIRST, 0

    def append(entry: Entry) -> None:
        history.entries.append(entry)
        with watched(history.sources):
            replica.apply([entry])

    try:
        append((NOOP, TERM, b""))
        # Start with a tick: entries before the first tick are treated as written for a class that does not inherit
        # from `Replicated`.
        if able.tracks:
            append(replica.tick_entry(time_us, _WALL_US))
        while len(history.entries) < _ENTRIES:
            if able.has_time and random.random() < 0.5:
                time_us += random.choice(_STEPS_US)
                if replica.due() < NEVER and random.random() < 0.3:
                    session *= replica.due() - time_us < _LEAP_US  # After a long jump the session has expired: drop it.
                    time_us = max(time_us, replica.due())
                for _ in range(_TICKS):
                    wall_us = _WALL_US + random.randrange(1 << 40)
                    append(replica.tick_entry(time_us, wall_us, random.randbytes(8)))
                    if replica.due() > time_us:
                        break
            if random.random() < 0.1:
                session = FIRST + len(history.entries)
                append((SESSION_OPEN, TERM, encode_open(time_us)))
            if next_query is not None and random.random() < 0.3:
                query = codec.encode(next_query(replica.machine, random))
                history.queries.setdefault(len(history.entries), []).append(query)
            transition = next_transition(replica.machine, random)
            encoded = codec.encode(_damaged(transition, random) if random.random() < 0.15 else transition)
            if session and random.random() < 0.5:
                number = len(history.entries)
                append((SESSION_TRANSITION, TERM, encode_transition(time_us, session, number, number, encoded)))
            else:
                append((TRANSITION, TERM, encoded))
    except BaseException as error:
        if is_interrupt(error) or isinstance(error, InvalidArgument):
            raise
        last = shown(history.entries[-1]) if history.entries else "the start"
        history.problem = f"{located(error)} (after {last})"
    return history


def mistakes(entry: Entry, random: Random) -> list[Entry]:
    """Return two entries that may be refused: this entry's transition repeated, and a malformed version of it.

    The repetition may be invalid in the new state.  Return an empty list if the entry has no transition.
    """
    if entry[0] not in (TRANSITION, SESSION_TRANSITION):
        return []
    transition = transition_of(entry)
    return [(TRANSITION, TERM, codec.encode(each)) for each in (transition, _damaged(transition, random))]


def shown(entry: Entry) -> str:
    """Describe an entry in a few words."""
    if entry[0] in (TRANSITION, SESSION_TRANSITION):
        return f"the transition with value {short(transition_of(entry), 200)}"
    return "a tick" if entry[0] not in (NOOP, SESSION_OPEN) else "an entry without a transition"


def transition_of(entry: Entry) -> Any:
    """Decode the transition of a TRANSITION or SESSION_TRANSITION entry."""
    kind, _, payload = entry
    return codec.decode(payload if kind == TRANSITION else decode_transition(payload)[4])


def examples(given: Any, machine: Any, method: str, keys: int = 3) -> Callable[[], Next]:
    """Turn the examples passed to a kit into a factory of example generators.  Call the factory once per log.

    Args:
        given: a function that takes a `random.Random` and returns an example; a Hypothesis strategy; a list; or None
            to use the state machine's example method.
        machine: the state machine.
        method: the name of its example method, "example_transition" or "example_query".
        keys: the number of keyed objects over which calls without a key are spread.

    Raises:
        InvalidArgument: `given` is none of the above or an empty list, or it is None and the state machine provides no
            examples.
    """
    source = _source(given, machine, method)
    if isinstance(machine, ReplicatedMachine | TypedMachine) and (given is not None or _gives(machine, method)):
        source = partial(_encoded, source)
    return partial(_addressed, source, keys) if isinstance(machine, KeyedMachine) else source


def _encoded(source: Callable[[], Next]) -> Next:
    example = source()
    return lambda machine, random: machine.types.encode(example(machine, random))


def _addressed(source: Callable[[], Next], keys: int) -> Next:
    example = source()

    def request(machine: KeyedMachine, random: Random) -> Any:
        key = f"key-{random.randrange(keys)}"
        # Query the object first, so that it is the `self` of the example method.
        machine.query({"key": key, "call": {"raftplug.version": 0}})
        call = example(machine, random)
        return call if type(call) is dict and "key" in call else {"key": key, "call": call}

    return request


def has_example_queries(machine: Any) -> bool:
    """Return whether a state machine provides example queries, or they can be generated from its annotations."""
    return _gives(machine, "example_query") or (
        isinstance(machine, ReplicatedMachine) and bool(machine.state.definition.reads)
    )


def _gives(machine: Any, method: str) -> bool:
    return callable(getattr(subject_of(machine), method, None))


def _source(given: Any, machine: Any, method: str) -> Callable[[], Next]:
    if given is None:
        if _gives(machine, method):
            return lambda: lambda machine, random: getattr(subject_of(machine), method)(random)
        if isinstance(machine, ReplicatedMachine) and machine.state.definition.writes:
            return lambda: partial(example_call, writes=method == "example_transition")
        if isinstance(machine, ReplicatedMachine):
            names = ", ".join(machine.state.definition.reads) or "none"
            raise InvalidArgument(
                f"{type_name(subject_of(machine))} has no examples, since no method is marked @raftplug.replicated; "
                f"its methods: {names}"
            )
        raise InvalidArgument(f"{type_name(machine)} has no examples: write {method}(self, random)")
    hypothesis = sys.modules.get("hypothesis")
    if hypothesis is not None and isinstance(given, hypothesis.strategies.SearchStrategy):
        given = _drawn(hypothesis, given)
    if isinstance(given, Sequence) and not isinstance(given, str | bytes) and given:
        return lambda: _in_order(given)
    if not callable(given):
        raise InvalidArgument(
            "examples are given as a function, a Hypothesis strategy or a list that is not empty, "
            f"not as {short(given)}"
        )
    return lambda: lambda machine, random: given(random)


def _in_order(given: Sequence[Any]) -> Next:
    endless = itertools.cycle(given)
    return lambda machine, random: next(endless)


def _drawn(hypothesis: Any, strategy: Any) -> list[Any]:
    found: list[Any] = []

    def draw(example: Any) -> None:
        found.append(example)

    phases, checks = [hypothesis.Phase.generate], list(hypothesis.HealthCheck)
    settings = hypothesis.settings(
        max_examples=_ENTRIES, database=None, deadline=None, phases=phases, suppress_health_check=checks
    )
    hypothesis.seed(0)(settings(hypothesis.given(strategy)(draw)))()
    return found


def _damaged(transition: Any, random: Random) -> Any:
    """Return a malformed transition: a copy with one field removed, added or replaced, or an unrelated value."""
    if type(transition) is not dict or not transition or random.random() < 0.3:
        return random.choice(_ODD)
    key = random.choice(list(transition))
    kind = random.randrange(3)
    if kind == 0:
        return {each: value for each, value in transition.items() if each != key}
    return {**transition, **({"?": None} if kind == 1 else {key: random.choice(_ODD)})}
