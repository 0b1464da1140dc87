"""State machines in several editions.  The state is a list of rows: a call's token, its outcome, and a hash chain."""

from __future__ import annotations

from enum import Enum, auto
from functools import cache
from random import Random
from typing import Any, Final
from zlib import crc32

from raftplug import logged
from raftplug._machine.apply_context import ApplyContext
from raftplug._machine.state_machine import Snapshot, StateMachine, Wait
from raftplug.classes.base import Replicated
from raftplug.classes.replicated_class import replicated

EDITS: Final = ("edition-a", "edition-b", "edition-c")
UPGRADE: Final = "edition-v2"
FAILING_UPGRADE: Final = "edition-failing-v2"
EDITIONS: Final = (*EDITS, UPGRADE, FAILING_UPGRADE)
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


class _Class(Replicated):
    BEHAVIOR = 0

    def __init__(self) -> None:
        self.rows: Rows = []

    @replicated
    def write(self, token: int, call: str, shows: str) -> Any:
        if call == "message":
            logged.emit(token)
        if call == "timer":
            logged.call_later(0.2, self._ring, token)
        return _execute(self.rows, self.BEHAVIOR, token, call, shows)

    def _ring(self, token: int) -> None:
        _execute(self.rows, self.BEHAVIOR, -token, "amount", "nothing")

    def head(self, least: int) -> list[int] | None:
        return _head(self.rows) if len(self.rows) >= least else None

    def history(self) -> Rows:
        return self.rows


class _Upgraded(_Class):
    version = 2

    def migrate(self, old_version: int) -> None:
        _execute(self.rows, 0, 0, "same", "nothing")


class _FailingUpgrade(_Class):
    version = 2

    def migrate(self, old_version: int) -> None:
        self.rows.clear()
        raise ValueError("the migration has a bug")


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


_FEATURES: Final = {"digest": _Digest, "batches": _Batches, "time": _Time}


@cache
def class_of(kind: Kind, features: tuple[str, ...], edition: str, is_harmless: bool) -> Any:
    """Return the class of an edition.  All have the same name; harmless editions also behave alike."""
    behavior = EDITS.index(edition) if edition in EDITS and not is_harmless else 0
    members = {"__module__": __name__, "code_version": edition, "BEHAVIOR": behavior}
    bases: list[type] = [_FEATURES[name] for name in features]
    if kind.is_class:
        bases.append({UPGRADE: _Upgraded, FAILING_UPGRADE: _FailingUpgrade}.get(edition, _Class))
    else:
        bases.append(_Plain if kind is Kind.NO_SNAPSHOTS else _Snapshots)
    if kind is Kind.STABLE:
        members |= {"stable_transitions": True, "code_version": ""}
    return type(bases[-1])("Book", tuple(bases), members)
