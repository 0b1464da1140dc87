"""The state machines that the simulated deployments run, each in several editions.

All have the same state, a list of rows.  Each write appends a row with its unique token, its outcome, and a hash over
all rows so far (the *chain*), so that history.py can check answers against the rows.  An edition's *behavior* is a
number that changes the outcomes of some kinds of writes, as a code change would.

Each edition is a real module in a temporary file, since raftplug identifies code by a fingerprint of its source.  These
modules import this one, and use its private functions and classes by name.
"""

from __future__ import annotations

import errno
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from enum import Enum, auto
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, Final
from zlib import crc32

from raftplug.machine.apply_context import ApplyContext
from raftplug.machine.state_machine import Snapshot, StateMachine, Wait
from raftplug.testing.simulation.deployments.drafts import Draft
from raftplug.testing.simulation.run import Run

EDITS: Final = ("edition-a", "edition-b", "edition-c")
UPGRADE: Final = "edition-v2"
FAILING_UPGRADE: Final = "edition-failing-v2"
POISON: Final = "poison"
"""The kind of write at which every replica stops."""
DEEP: Final = "deep"
"""The kind of write that changes the state, and then exhausts the stack or the memory unless the host has enough."""
DEEP_TIMER: Final = "deep timer"
"""The kind of write that sets two timers for the same time, of which the first is DEEP.  Only a class has timers."""
Rows = list[list[Any]]
"""For each write: its token, its outcome as text, and the chain."""


class Kind(Enum):
    """The kinds of state machines."""

    REPLICATED = auto()  # A single instance of a `Replicated` class.
    PLAIN = auto()  # A subclass of `StateMachine`.
    NO_SNAPSHOTS = auto()  # A `StateMachine` that cannot save its state.
    STABLE = auto()  # A `StateMachine` that declares `stable_transitions`: no edit changes a result.
    KEYED = auto()  # Many instances of a `Replicated` class, by key.

    @property
    def is_class(self) -> bool:
        return self in (Kind.REPLICATED, Kind.KEYED)


@dataclass
class Surroundings:
    """The properties of a host that affect outcomes, but not the code's fingerprint.

    Attributes:
        shift: is added to the edition's behavior number.
        has_large_stack: whether half of the DEEP writes succeed.
    """

    shift: int = 0
    has_large_stack: bool = False

    def run(self, job: Callable[[], None]) -> None:
        """Run a state machine's job in these surroundings."""
        _surroundings.append(self)
        try:
            job()
        finally:
            _surroundings.pop()


_surroundings: Final = [Surroundings()]  # The last are those of the running job.


def _head(rows: Rows) -> list[int]:
    """Return the number of rows and the last hash of the chain, which together identify the whole history."""
    if not rows:
        return [0, 0]
    _, _, chain = rows[-1]
    return [len(rows), chain]


def _execute(rows: Rows, behavior: int, token: int, call: str, shows: str) -> Any:
    """Execute a write by appending a row.  Return its outcome and the new `_head`, each None if `shows` hides it.

    Args:
        rows: the state.
        behavior: the running edition's behavior number.
        token: identifies the write.
        call: the kind of write.  "amount" and "order" have outcomes that depend on the behavior; "refusal" fails under
            one behavior only; POISON always stops the replica, and DEEP fails halfway.  Any other kind is the same in
            all editions.
        shows: what the result reveals: "nothing", the "outcome", or also the "head".
    """
    if call == POISON:
        raise OSError(errno.EIO, POISON)
    host = _surroundings[-1]
    behavior = (behavior + host.shift) % len(EDITS)
    if call == "refusal" and token % len(EDITS) == behavior:
        raise ValueError("refused")
    outcome = [1, 2, 3]
    if call == "amount":
        outcome = [100 + behavior]
    elif call == "order":
        outcome = outcome[behavior:] + outcome[:behavior]
    _, chain = _head(rows)
    rows.append([token, str(outcome), crc32(f"{token} {outcome}".encode(), chain)])
    if call == DEEP and not (host.has_large_stack and token % 2):
        raise RecursionError(DEEP) if token % 4 < 2 else MemoryError(DEEP)
    shown_outcome = None if shows == "nothing" else outcome
    shown_head = _head(rows) if shows == "head" else None
    return [shown_outcome, shown_head]


_METHODS: Final = """
    def _begin(self):
        self.rows = []

    @replicated
    def write(self, token, call, shows):
        if call == "message":
            logged.emit(token)
        if call == "timer":
            logged.call_later(0.2, self._ring, token)
        if call == editions.DEEP_TIMER:
            logged.call_later(0.01, self._ring_deep, token)
            logged.call_later(0.01, self._draw, token)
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

    def _ring_deep(self, token):
        logged.uuid4()
        editions._execute(self.rows, {behavior}, -token, editions.DEEP, "nothing")

    def _draw(self, token):
        self.rows.append([f"{{token}} {{logged.uuid4()}}", "", editions._head(self.rows)[1]])

    def head(self, least):
        return editions._head(self.rows) if len(self.rows) >= least else None

    def history(self):
        return self.rows
"""


class _Plain(StateMachine):
    """The base of the plain state machines.  With `noise` it is not deterministic: a tenth of its writes may differ."""

    BEHAVIOR = 0

    def __init__(self, noise: Random | None) -> None:
        self.rows: Rows = []
        self._noise = noise

    def apply_transition(self, transition: Any) -> Any:
        _, token, call, shows = transition
        deviates = self._noise is not None and self._noise.random() < 0.1
        behavior = 1 if deviates else self.BEHAVIOR
        return _execute(self.rows, behavior, token, call, shows)

    def query(self, request: Any) -> Any:
        if request[0] == "history":
            return list(self.rows)
        _, least_rows = request
        return _head(self.rows) if len(self.rows) >= least_rows else Wait("rows")


# Each of the next classes adds one optional method of `StateMachine`.  An edition inherits from some of them.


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


_INDEXED: Final = """
    @property
    def size(self):
        return len(self.rows)
"""
_SIDE: Final = "edition-side"
_SIDE_GROUP: Final = """
from raftplug import Replicated, replicated

class Book(Replicated):
    def __init__(self):
        self.added = []

    @replicated
    def add(self, token):
        self.added.append(token)
        return len(self.added)

    def tokens(self):
        return self.added
"""
_FEATURES: Final = {"digest": "_Digest", "batches": "_Batches", "time": "_Time"}
_MIGRATION_STEP: Final = "editions._execute(self.rows, 0, 0, 'same', 'nothing')"  # A second run would show as a row.


class Editions(dict[str, Draft]):
    """The editions of a run, by name.  Each is written to a file as a module of that name, with a class `Book`.

    Args:
        kind: the kind of state machine.
        features: see `Setup`.
        is_harmless: whether the editions in `EDITS` all give the same results.
        run: provides the random generator for the edits, and the trace.
        resources: removes the modules when it is closed.
    """

    def __init__(
        self, kind: Kind, features: tuple[str, ...], is_harmless: bool, run: Run, resources: ExitStack
    ) -> None:
        super().__init__({name: Draft(0 if is_harmless else number) for number, name in enumerate(EDITS)})
        self[UPGRADE] = Draft(steps=(_MIGRATION_STEP,))
        self[FAILING_UPGRADE] = Draft(steps=(_MIGRATION_STEP,), is_failing=True)
        self._kind = kind
        self._features = features
        self._run = run
        self._resources = resources
        self._classes: dict[str, Any] = {}  # The classes of the editions that were imported.

    def edit(self, name: str) -> str:
        """Add a random edit of the edition `name`, and return the new edition's name."""
        return self._add(self[name].edited(self._run.random))

    def correct(self, name: str) -> str:
        """Add a variant of the edition `name` with other values and a working `migrate`, and return the new name."""
        return self._add(self[name].corrected(self._run.random))

    def _add(self, draft: Draft) -> str:
        name = f"edition-{len(self):02}"
        self[name] = draft
        self._run.note(name, "is", draft)
        return name

    def explains(self, error: BaseException) -> bool:
        """Return whether a call's error is to be expected because some imported edition has a `migrate`.

        While `migrate` is pending, new code refuses a call whose outcome it would have to determine, such as a call
        inherited from an earlier leader.  It also refuses a read after `migrate` has failed.  Both raise
        UpgradePending.

        Keyed objects are migrated when they are loaded.  So a node with the faulty code can still fail on an old object
        (MigrationFailed) after a corrected edition has raised the group's version.
        """
        imported = [self[name] for name in self._classes if name in self]
        if getattr(error, "kind", None) == "UpgradePending":
            return any(draft.migrates_from(1) for draft in imported)
        has_faulty_code_run = any(draft.is_failing for draft in imported)
        return self._kind is Kind.KEYED and has_faulty_code_run and getattr(error, "kind", None) == "MigrationFailed"

    def source(self, name: str) -> str:
        """Return the source of an edition.  Its last line gives each edition a distinct code fingerprint."""
        draft = self[name]
        if "index" in self._features:
            text = draft.source("Book", _METHODS.format(behavior=draft.behavior) + _INDEXED)
            text = text.replace("class Book(", "from raftplug import indexed\n@indexed('size')\nclass Book(")
        elif self._kind.is_class:
            text = draft.source("Book", _METHODS.format(behavior=draft.behavior))
        else:
            text = self._plain_source(draft.behavior)
        return f"from {__package__} import editions\n{text}\nNAME = {name!r}\n"

    def _plain_source(self, behavior: int) -> str:
        bases = [_FEATURES[feature] for feature in self._features]
        bases.append("_Plain" if self._kind is Kind.NO_SNAPSHOTS else "_Snapshots")
        base_list = ", ".join(f"editions.{base}" for base in bases)
        text = f"class Book({base_list}):\n    BEHAVIOR = {behavior}\n"
        if self._kind is Kind.STABLE:
            text += "    stable_transitions = True\n"
        return text

    def class_of(self, name: str) -> Any:
        """Return the class of an edition, after importing it if need be."""
        if name not in self._classes:
            self.install(name, {name: self.source(name)})
        return self._classes[name]

    def side_class(self) -> Any:
        """Return the class of the side groups, which is never edited."""
        if _SIDE not in self._classes:
            self.install(_SIDE, {_SIDE: _SIDE_GROUP})
        return self._classes[_SIDE]

    def install(self, edition: str, sources: dict[str, str]) -> None:
        """Write `sources` to files and import them in order.  The module named `edition` must define `Book`."""
        directory = self._resources.enter_context(TemporaryDirectory(prefix="raftplug-"))
        for name, source in sources.items():
            path = Path(directory, f"{name}.py")
            path.write_text(source)
            spec: Any = spec_from_file_location(name, path)
            module = module_from_spec(spec)
            sys.modules[name] = module
            self._resources.callback(sys.modules.pop, name, None)
            spec.loader.exec_module(module)
        self._classes[edition] = sys.modules[edition].Book
