"""The check of whole states: replicas at one index are equal.  It uses none of their checksums."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import is_dataclass
from typing import Any

from raftplug._base.constants import OK
from raftplug._machine.adapters import driven
from raftplug.classes.calls import KEYS, MOST_KEYS
from raftplug.testing.simulation.report import Violation

State = dict[str, Any]
"""The values in an object by their paths, such as "items.0.number"."""


def _flat(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, list) and path != "rows":
        yield path, f"{len(value)} items"
        parts = [*enumerate(value)]
    elif is_dataclass(value.__class__):
        parts = [*vars(value).items()]
    else:
        yield path, repr(value)
        parts = []
    for name, each in parts:
        yield from _flat(f"{path}.{name}", each)


def _check_notices(attributes: dict[str, Any], timers: dict[int, Any]) -> None:
    """Each notice of a `Draft` is set once, and its holder names no other timer."""
    names = [*attributes["noticed"], *(each[2][0] for id, each in timers.items() if id and each[1] == "_notice")]
    if len(names) > len({*names}):
        raise Violation(f"timers: one of {names} was set twice")
    for name, id in attributes.items():
        if name.startswith("holder") and id in timers and timers[id][2] != (name.replace("holder", "notice"),):
            raise Violation(f"timers: {name} has the id of {timers[id]}")


def state_of(machine: Any, key: str | None) -> State:
    """Within a read: return the attributes of an object, its "timers", its "version", and what a read has "shown"."""
    machine = driven(machine)
    shown = machine.query(["shown"] if key is None else {"key": key, "call": ["shown"]})
    state = machine.state
    _check_notices(vars(state.subject), state.timers.table)
    found = {path: value for name, each in vars(state.subject).items() for path, value in _flat(name, each)}
    return found | {"timers": sorted(state.timers.pending()), "version": state.version, "shown": shown}


def states_of(machine: Any, is_keyed: bool, sessions: Any) -> dict[str | None, State]:
    """Within a read: return the state of each object, and the results that retries would get, without error texts."""
    keys = driven(machine).query({KEYS: ["", "", MOST_KEYS]}) if is_keyed else [None]
    results = {
        f"result {sequence} of session {session}": data if code == OK else "an exception"
        for session, *_, kept in sessions.snapshot()[1]
        for sequence, code, data, *_ in kept
    }
    return {"sessions": results} | {key: state_of(machine, key) for key in keys}


def require_equal(what: str, one: State, other: State, is_same_code: bool = True) -> None:
    """Raise a Violation that names the first difference.  Unequal code may see other attributes and fields."""
    for path in sorted({*one, *other} if is_same_code else (one.keys() & other) - {"shown"}):
        if one.get(path) != other.get(path):
            raise Violation(f"{what} differ in {path}: {one.get(path)!s:.300} and {other.get(path)!s:.300}")


class States:
    """The states that linearizable reads have met.  So a replica is exempt while it differs and answers nothing."""

    def __init__(self) -> None:
        self._seen: dict[int, list[tuple[str, str, dict[str | None, State]]]] = {}

    def add(self, id: str, edition: str, index: int, objects: dict[str | None, State]) -> None:
        """Compare a replica's objects with all others at that index."""
        for other_id, other_edition, others in self._seen.setdefault(index, []):
            what = f"whole states: at {index}, {other_id} ({other_edition}) and {id} ({edition})"
            require_equal(what, {"keys": [*others]}, {"keys": [*objects]})
            for key, state in objects.items():
                require_equal(f"{what}, object {key},", others[key], state, edition == other_edition)
        self._seen[index].append((id, edition, objects))
