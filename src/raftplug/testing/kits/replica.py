"""One state machine in an `Applier`, as a node runs it, for the checks of `machine`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from itertools import zip_longest
from typing import Any, Final

from raftplug import codec
from raftplug import core as chosen_core
from raftplug._base.constants import FAILED, NEVER, SESSION_TRANSITION, TICK
from raftplug._base.settings import Settings
from raftplug._machine.apply_context import Tick
from raftplug._machine.failures import error_of
from raftplug._machine.state_machine import Wait
from raftplug._util.foreign import short, text_of, type_name
from raftplug.classes.keyed.machine import KeyedMachine
from raftplug.errors import TransitionFailed
from raftplug.replica.apply import results
from raftplug.replica.apply.applier import Applier
from raftplug.replica.apply.machine_snapshots import MachineSnapshots
from raftplug.replica.apply.results import Results
from raftplug.storage import snapshot_format
from raftplug.storage.interface import StoredSnapshot

FIRST: Final = 1 << 40
"""The first index, and the first logged time, µs: larger than other numbers in a state, see `without_places`."""
TERM: Final = 1
_ABSENT: Final = object()
_PIECE_BYTES: Final = 61  # Odd, so that the values in a stream are cut anywhere.

Entry = tuple[int, int, bytes]
"""Kind, term and payload."""


class Replica:
    """A new state machine, and what a node does with it.

    Args:
        make: makes the machine.
        last: the end of the log, after a restart.

    Attributes:
        machine, applier: the machine, and what applies entries to it.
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
        self.machine = self.applier.machine
        self.applier.start(last)
        if not last:
            self.applier.initial_snapshot()
        self.applier.applied = FIRST - 1
        self._use_present_rules()

    def _use_present_rules(self) -> None:
        """No earlier release has executed these entries, although they follow no seal."""
        if self.applier.abilities.tracks:
            self.machine.effects_for(True)

    def apply(self, entries: Sequence[Entry]) -> list[Any]:
        """Apply entries in one call, and return the reply code and the result of each, as plain data."""
        outcomes = self.applier.apply(self.applier.applied + 1, list(entries), 1, tell=False)
        return [
            [code, codec.decode(value) if kind == SESSION_TRANSITION and type(value) is bytes else _plain(code, value)]
            for (kind, _, _), (code, value) in zip(entries, outcomes, strict=True)
        ]

    def replay(self, entries: Sequence[Entry]) -> list[Any]:
        """Apply entries one by one."""
        return [outcome for entry in entries for outcome in self.apply([entry])]

    def due(self) -> int:
        """The logged time at which something expires, µs; NEVER if nothing does."""
        return self.applier.ticks.deadline[1]

    def tick(self, time_us: int) -> None:
        """Logged time passes."""
        self.apply([self.tick_entry(time_us)])

    def tick_entry(self, time_us: int, wall_us: int = FIRST, seed: bytes = bytes(8)) -> Entry:
        """The entry by which logged time passes."""
        return TICK, TERM, Tick(time_us, wall_us, seed, self.applier.abilities.version).encode()

    def ask(self, query: bytes) -> tuple[Wait | None, Any]:
        """The answer "not yet" or None, and a copy of the answer that a caller gets now."""
        try:
            found = results.call_query(self.machine, query)
            if isinstance(found, Future):
                return None, codec.decode(codec.encode(found.result(timeout=60)))
            wait = found if type(found) is Wait else None
            return wait, codec.decode(codec.encode(found if wait is None else wait.answer))
        except Exception as raised:
            return None, {"raised": [type_name(raised), text_of(raised)]}

    def snapshot(self) -> Iterator[bytes]:
        """The state as it is now, in bytes that are made when they are taken, as a node does it."""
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
        """The state as plain data, a copy: replicas with equal states have equal ones.

        Snapshots that are bytes of the machine's own may differ between them; so they count only without a digest.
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
        """The data of a snapshot of the state as it is now, a copy; empty without snapshots."""
        if not self.applier.abilities.snapshots:
            return {}
        index = FIRST if isinstance(self.machine, KeyedMachine) else self.applier.applied  # Its bytes hold the index.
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
    """The first difference between plain data, in words; None if there is none.  The order of a dict does not count.

    Args:
        one: the expected data.
        other: the other data.
        place: names the data.
    """
    if repr(one) == repr(other):  # Also NaN and NaN.
        return None
    if type(one) is type(other) is dict:
        pairs = [(key, one.get(key, _ABSENT), other.get(key, _ABSENT)) for key in {**one, **other}]
    elif type(one) is type(other) is list:
        pairs = [(number, *both) for number, both in enumerate(zip_longest(one, other, fillvalue=_ABSENT))]
    elif one is _ABSENT or other is _ABSENT:
        return f"{place} is {'new' if one is _ABSENT else 'missing'}: {short(other if one is _ABSENT else one)}"
    else:
        return f"{place} is {short(other)}, not {short(one)}"
    return next(filter(None, (difference(a, b, f"{place}[{short(key)}]") for key, a, b in pairs)), None)


def without_places(value: Any) -> Any:
    """Plain data in which all indexes and times are equal: they depend on when an entry was appended."""
    if type(value) is dict:
        return {key: without_places(each) for key, each in value.items()}
    if type(value) is list:
        return [without_places(each) for each in value]
    return FIRST if type(value) is int and FIRST <= value < NEVER else value
