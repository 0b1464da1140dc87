"""State machines in several editions.  The state is a list of rows: a call's token, its outcome, and a hash chain."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from enum import Enum, auto
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, Final
from zlib import crc32

from raftplug._machine.apply_context import ApplyContext
from raftplug._machine.state_machine import Snapshot, StateMachine, Wait
from raftplug.testing.simulation.deployments.drafts import Draft
from raftplug.testing.simulation.run import Run

EDITS: Final = ("edition-a", "edition-b", "edition-c")
UPGRADE: Final = "edition-v2"
FAILING_UPGRADE: Final = "edition-failing-v2"
POISON: Final = "poison"
Rows = list[list[Any]]


class Kind(Enum):
    """The kinds of state machines."""

    REPLICATED = auto()
    PLAIN = auto()
    NO_SNAPSHOTS = auto()
    STABLE = auto()
    KEYED = auto()

    @property
    def is_class(self) -> bool:
        return self in (Kind.REPLICATED, Kind.KEYED)


def _head(rows: Rows) -> list[int]:
    return [len(rows), rows[-1][2] if rows else 0]


def _execute(rows: Rows, behavior: int, token: int, call: str, shows: str) -> Any:
    """Append a row.  The result shows "nothing", the "outcome", or also the "head" of the chain."""
    if call == POISON:
        raise MemoryError(POISON)
    if call == "refusal" and token % len(EDITS) == behavior:
        raise ValueError("refused")
    outcome = [1, 2, 3]
    if call == "amount":
        outcome = [100 + behavior]
    elif call == "order":
        outcome = outcome[behavior:] + outcome[:behavior]
    rows.append([token, str(outcome), crc32(f"{token} {outcome}".encode(), _head(rows)[1])])
    return [None if shows == "nothing" else outcome, _head(rows) if shows == "head" else None]


_METHODS: Final = """
    def _begin(self):
        self.rows = []

    @replicated
    def write(self, token, call, shows):
        if call == "message":
            logged.emit(token)
        if call == "timer":
            logged.call_later(0.2, self._ring, token)
        if call == "use":
            self.use(token)
        return editions._execute(self.rows, {behavior}, token, call, shows)

    @replicated
    def idle(self):
        pass

    @replicated
    def check(self, number):
        if number == {behavior}:
            raise ValueError("refused")

    def _ring(self, token):
        editions._execute(self.rows, {behavior}, -token, "amount", "nothing")

    def head(self, least):
        return editions._head(self.rows) if len(self.rows) >= least else None

    def history(self):
        return self.rows
"""


class _Plain(StateMachine):
    BEHAVIOR = 0

    def __init__(self, noise: Random | None) -> None:
        self.rows: Rows = []
        self._noise = noise

    def apply_transition(self, transition: Any) -> Any:
        strays = self._noise is not None and self._noise.random() < 0.1
        return _execute(self.rows, 1 if strays else self.BEHAVIOR, *transition[1:])

    def query(self, request: Any) -> Any:
        if request[0] == "history":
            return list(self.rows)
        return _head(self.rows) if len(self.rows) >= request[1] else Wait("rows")


class _Snapshots(_Plain):
    def create_snapshot(self, last_included_index: int, last_included_term: int) -> Snapshot:
        return Snapshot(last_included_index, last_included_term, list(self.rows))

    def set_snapshot(self, snapshot: Snapshot) -> None:
        self.rows = list(snapshot.data)


class _Digest(_Plain):
    def digest(self) -> bytes:
        return str(_head(self.rows)).encode()


class _Batches(_Plain):
    def apply_batch(self, transitions: list[Any]) -> list[Any]:
        results = []
        for transition in transitions:
            try:
                results.append(self.apply_transition(transition))
            except ValueError as refusal:
                results.append(refusal)
        return results


class _Time(_Plain):
    def apply_at(self, transition: Any, at: ApplyContext) -> Any:
        at.touch("rows")
        return self.apply_transition(transition)


_FEATURES: Final = {"digest": "_Digest", "batches": "_Batches", "time": "_Time"}
_STEP: Final = "editions._execute(self.rows, 0, 0, 'same', 'nothing')"


class Editions(dict[str, Draft]):
    """The editions of a run, by name.  Each is a module of that name in a file, with a class `Book`.

    Args:
        features: the optional methods of a plain state machine.
        is_harmless: whether the editions in `EDITS` behave alike.
        run: draws the edits, and traces them.
        resources: removes the modules.
    """

    def __init__(
        self, kind: Kind, features: tuple[str, ...], is_harmless: bool, run: Run, resources: ExitStack
    ) -> None:
        super().__init__({name: Draft(0 if is_harmless else number) for number, name in enumerate(EDITS)})
        self[UPGRADE], self[FAILING_UPGRADE] = Draft(steps=(_STEP,)), Draft(steps=(_STEP,), is_failing=True)
        self._kind, self._features, self._run, self._resources = kind, features, run, resources
        self._classes: dict[str, Any] = {}

    def edit(self, name: str) -> str:
        """Add an edit of an edition, and return its name."""
        return self._add(self[name].edited(self._run.random))

    def correct(self, name: str) -> str:
        """Add a correction of an edition, and return its name."""
        return self._add(self[name].corrected(self._run.random))

    def _add(self, draft: Draft) -> str:
        self[name := f"edition-{len(self):02}"] = draft
        self._run.note(name, "is", draft)
        return name

    def explains(self, error: BaseException) -> bool:
        """Whether a faulty `migrate` has met a stored object after a corrected one raised the group's version."""
        has_run = any(self[name].is_failing for name in self._classes)
        return self._kind is Kind.KEYED and has_run and getattr(error, "kind", None) == "MigrationFailed"

    def source(self, name: str) -> str:
        """Return the text of an edition.  Its last line gives each edition a fingerprint of its own."""
        draft, kind = self[name], self._kind
        if kind.is_class:
            text = draft.source("Book", _METHODS.format(behavior=draft.behavior))
        else:
            bases = [*map(_FEATURES.get, self._features), "_Plain" if kind is Kind.NO_SNAPSHOTS else "_Snapshots"]
            text = f"class Book({', '.join(f'editions.{each}' for each in bases)}):\n    BEHAVIOR = {draft.behavior}\n"
            text += "    stable_transitions = True\n" * (kind is Kind.STABLE)
        return f"from {__package__} import editions\n{text}\nNAME = {name!r}\n"

    def class_of(self, name: str) -> Any:
        """Return the class of an edition, after importing it if need be."""
        if name not in self._classes:
            self.install(name, {name: self.source(name)})
        return self._classes[name]

    def install(self, edition: str, sources: dict[str, str]) -> None:
        """Import modules from their sources, in this order.  The one that has the edition's name defines its class."""
        directory = self._resources.enter_context(TemporaryDirectory(prefix="raftplug-"))
        for name, source in sources.items():
            path = Path(directory, f"{name}.py")
            path.write_text(source)
            spec: Any = spec_from_file_location(name, path)
            module = sys.modules[name] = module_from_spec(spec)
            self._resources.callback(sys.modules.pop, name, None)
            spec.loader.exec_module(module)
        self._classes[edition] = sys.modules[edition].Book
