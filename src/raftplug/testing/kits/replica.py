"""Runs one state machine in an `Applier`, as a node does, for the state machine contract kit."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from itertools import zip_longest
from typing import Any, Final

from raftplug import codec
from raftplug import core as chosen_core
from raftplug.base.constants import FAILED, NEVER, SESSION_TRANSITION, TICK
from raftplug.base.settings import Settings
from raftplug.classes.keyed.machine import KeyedMachine
from raftplug.errors import TransitionFailed
from raftplug.inspection.foreign import short, text_of, type_name
from raftplug.machine.apply_context import Tick
from raftplug.machine.failures import error_of
from raftplug.machine.state_machine import Wait
from raftplug.replica.apply import results
from raftplug.replica.apply.applier import Applier
from raftplug.replica.apply.machine_snapshots import MachineSnapshots
from raftplug.replica.apply.results import Results
from raftplug.storage import snapshot_format
from raftplug.storage.interface import StoredSnapshot

FIRST: Final = 1 << 40
"""The first log index, and the first logged time in µs.

It is larger than the other numbers in a state, so that `without_places` can recognize indexes and times.
"""
TERM: Final = 1
_ABSENT: Final = object()
_PIECE_BYTES: Final = 61  # An odd size, so that pieces split a stream's values at arbitrary positions.

Entry = tuple[int, int, bytes]
"""Kind, term and payload."""


class Replica:
    """A new state machine, with the operations that a node performs on it.

    Args:
        make: creates the state machine.
        last: the last log index, when simulating a restart.

    Attributes:
        machine: the state machine.
        applier: the `Applier` that applies entries to it.
    """

    def __init__(self, make: Callable[[], Any], last: int = 0) -> None:
        self.applier = Applier(
            group="kit",
            machine=make(),
            settings=Settings(),
            clock=lambda: 0,
            core=chosen_core,
            results=Results(),
            snapshots=MachineSnapshots,
        )
        self.machine: Any = self.applier.machine
        self.applier.start(last)
        if not last:
            self.applier.initial_snapshot()
        self.applier.applied = FIRST - 1
        self._use_present_rules()

    def _use_present_rules(self) -> None:
        """Make a `Replicated` class execute entries by the current release's rules.

        Entries before the first seal normally follow the rules of earlier releases.  The kit's log has no seals, but no
        earlier release has executed it.
        """
        if self.applier.abilities.tracks:
            self.machine.effects_for(True)

    def apply(self, entries: Sequence[Entry]) -> list[Any]:
        """Apply entries as one batch, and return each entry's reply code and result as plain data."""
        outcomes = self.applier.apply(self.applier.applied + 1, list(entries), 1, tell=False)
        return [
            [code, codec.decode(value) if kind == SESSION_TRANSITION and type(value) is bytes else _plain(code, value)]
            for (kind, _, _), (code, value) in zip(entries, outcomes, strict=True)
        ]

    def replay(self, entries: Sequence[Entry]) -> list[Any]:
        """Apply entries one by one."""
        return [outcome for entry in entries for outcome in self.apply([entry])]

    def due(self) -> int:
        """Return the logged time of the next deadline, in µs, or NEVER if there is none."""
        return self.applier.ticks.deadline[1]

    def tick(self, time_us: int) -> None:
        """Advance logged time to `time_us` by applying a tick entry."""
        self.apply([self.tick_entry(time_us)])

    def tick_entry(self, time_us: int, wall_us: int = FIRST, seed: bytes = bytes(8)) -> Entry:
        """Return a tick entry that advances logged time to `time_us`."""
        return TICK, TERM, Tick(time_us, wall_us, seed, self.applier.abilities.version).encode()

    def ask(self, query: bytes) -> tuple[Wait | None, Any]:
        """Run a query.  Return the `Wait` if it would block, or else None, and a copy of its current response."""
        try:
            found = results.call_query(self.machine, query)
            if isinstance(found, Future):
                return None, codec.decode(codec.encode(found.result(timeout=60)))
            wait = found if type(found) is Wait else None
            return wait, codec.decode(codec.encode(found if wait is None else wait.answer))
        except Exception as raised:
            return None, {"raised": [type_name(raised), text_of(raised)]}

    def snapshot(self) -> Iterator[bytes]:
        """Capture the current state, and return an iterator that encodes it lazily, as on a node."""
        kind, parts = self.applier.capture(self.applier.applied, TERM)
        return snapshot_format.contents([], self.applier.sessions.snapshot(), kind, parts)

    def load(self, index: int, data: bytes) -> None:
        """Install a snapshot that covers the entries up to `index`."""
        count = -(-len(data) // _PIECE_BYTES)
        stored = StoredSnapshot(index, TERM, 0, len(data), count, b"")
        at = range(0, len(data), _PIECE_BYTES)
        self.applier.load(snapshot_format.Reader(stored, lambda number: data[at[number] : at[number] + _PIECE_BYTES]))
        self._use_present_rules()

    def state(self, queries: Sequence[bytes] = ()) -> dict[str, Any]:
        """Return a copy of the state as plain data, which is equal for replicas with equal states.

        A snapshot in the state machine's own byte format may differ between such replicas, so it is included only if
        the state machine has no digest.
        """
        able = self.applier.abilities
        found = self.data()
        if able.streams and able.has_digest and type(found["snapshot"]) is bytes:
            found = {}
        if able.has_digest:
            found["digest"] = self.machine.digest()
        if able.has_deadlines:
            found["due"] = self.machine.due()
        return {**found, "answers": {short(codec.decode(query), 200): self.ask(query)[1] for query in queries}}

    def data(self) -> dict[str, Any]:
        """Return a copy of the current state's snapshot data; an empty dict if snapshots are not supported."""
        if not self.applier.abilities.snapshots:
            return {}
        # A keyed snapshot contains its index, so use a fixed index to keep snapshots comparable.
        index = FIRST if isinstance(self.machine, KeyedMachine) else self.applier.applied
        kind, parts = self.applier.capture(index, TERM)
        data = b"".join(parts)
        return {"snapshot": data if kind == snapshot_format.STREAM else codec.decode(data, codec.SNAPSHOT_DEPTH)}


def _plain(code: int, value: Any) -> Any:
    if code == FAILED and type(value) is list:
        value = error_of(TransitionFailed, value)
    if isinstance(value, TransitionFailed):
        return [value.kind, value.message]
    return text_of(value) if isinstance(value, BaseException) else value


def difference(one: Any, other: Any, place: str) -> str | None:
    """Describe the first difference between two plain data values, or return None.  Dict order is ignored.

    Args:
        one: the expected data.
        other: the actual data.
        place: what to call the data in the description.
    """
    if repr(one) == repr(other):  # Unlike ==, this treats NaN as equal to NaN.
        return None
    if type(one) is type(other) is dict:
        pairs = [(key, one.get(key, _ABSENT), other.get(key, _ABSENT)) for key in {**one, **other}]
    elif type(one) is type(other) is list:
        pairs = [(number, *both) for number, both in enumerate(zip_longest(one, other, fillvalue=_ABSENT))]
    elif one is _ABSENT or other is _ABSENT:
        return (
            f"{place} should not exist, but is {short(other)}"
            if one is _ABSENT
            else f"{place} is missing: {short(one)}"
        )
    else:
        return f"{place} is {short(other)}, not {short(one)}"
    return next(filter(None, (difference(a, b, f"{place}[{short(key)}]") for key, a, b in pairs)), None)


def without_places(value: Any) -> Any:
    """Replace all log indexes and times in plain data by a constant: they depend on when an entry was appended."""
    if type(value) is dict:
        return {key: without_places(each) for key, each in value.items()}
    if type(value) is list:
        return [without_places(each) for each in value]
    return FIRST if type(value) is int and FIRST <= value < NEVER else value
