"""Compares the whole states of replicas: those that have applied the same index must hold equal objects.

Answers show only a part of the state, and raftplug's own checksums are among the things under test.  So this check uses
neither.  It reads every attribute and timer directly, inside a linearizable read, and compares the values.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import is_dataclass
from typing import Any

from raftplug.base.constants import OK
from raftplug.classes.calls import KEYS, MOST_KEYS
from raftplug.machine.adapters import driven
from raftplug.testing.simulation.report import Violation

State = dict[str, Any]
"""The values in an object by their paths, such as "items.0.number"."""


def _flat(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the path and a string form of each nested value, so that a violation can say where states differ."""
    if isinstance(value, list) and path != "rows":  # The long list of all writes is compared as one value.
        yield path, f"{len(value)} items"
        parts = [*enumerate(value)]
    elif is_dataclass(value.__class__):
        parts = [*vars(value).items()]
    else:
        yield path, repr(value)
        parts = []
    for name, part in parts:
        yield from _flat(f"{path}.{name}", part)


def _check_notices(attributes: dict[str, Any], timers: dict[int, Any]) -> None:
    """Check the timers that a generated `__init__` sets, which edits insert, drop and reorder.

    A *notice* is such a timer, with its name as the argument.  It must be set only once, however often the class is
    edited.  A *holder* is an attribute that stores the id of the notice with the same number, never another timer's id.
    """
    names = [*attributes["noticed"]]
    for id, timer in timers.items():
        if id:
            method, arguments = timer[1:3]
            if method == "_notice":
                names.append(arguments[0])
    if len(names) > len({*names}):
        raise Violation(f"timers: each notice must be set only once, but the fired and pending ones are {names}")
    for name, id in attributes.items():
        if name.startswith("holder") and id in timers:
            arguments = timers[id][2]
            if arguments != (name.replace("holder", "notice"),):
                raise Violation(
                    f"timers: a stored timer id must keep referring to its timer, but {name} holds {id}, which is the "
                    f"id of {timers[id]}"
                )


def state_of(machine: Any, key: str | None) -> State:
    """Return an object's attributes, and also its "timers", its "version", and what its method `shown` returns.

    Call it within a read.  `key` is None for a single instance.
    """
    machine = driven(machine)
    # For a keyed machine, the query also makes this object the one that `machine.state` holds.
    shown = machine.query(["shown"] if key is None else {"key": key, "call": ["shown"]})
    state = machine.state
    attributes = vars(state.subject)
    _check_notices(attributes, state.timers.table)
    found = {path: text for name, value in attributes.items() for path, text in _flat(name, value)}
    return found | {"timers": sorted(state.timers.pending()), "version": state.version, "shown": shown}


def states_of(machine: Any, is_keyed: bool, sessions: Any) -> dict[str | None, State]:
    """Return the state of each object by its key, and under "sessions" the results that retries would get.

    Call it within a read.  Error messages are left out, since they may differ between editions of the code.
    """
    keys = driven(machine).query({KEYS: ["", "", MOST_KEYS]}) if is_keyed else [None]
    results = {
        f"result {sequence} of session {session}": data if code == OK else "an exception"
        for session, *_, kept in sessions.snapshot()[1]
        for sequence, code, data, *_ in kept
    }
    return {"sessions": results} | {key: state_of(machine, key) for key in keys}


def require_equal(what: str, one: State, other: State, is_same_code: bool = True) -> None:
    """Raise a Violation that names the first difference between two states."""
    paths = one.keys() | other.keys()
    if not is_same_code:
        # Different code may have other attributes and fields, and its method `shown` reads other ones.
        paths = (one.keys() & other.keys()) - {"shown"}
    for path in sorted(paths):
        if one.get(path) != other.get(path):
            raise Violation(
                f"{what} must be equal, but differ in {path}: {one.get(path)!s:.300} and {other.get(path)!s:.300}"
            )


class States:
    """Remembers the states that replicas had at each index, and compares each new one with them.

    Only linearizable reads supply states.  So a replica may differ as long as it answers no such read, for example
    until it has resynchronized.
    """

    def __init__(self) -> None:
        self._seen: dict[int, list[tuple[str, str, dict[str | None, State]]]] = {}  # By index: id, edition, objects.

    def add(self, id: str, edition: str, index: int, objects: dict[str | None, State]) -> None:
        """Compare a replica's objects with all others at that index."""
        for other_id, other_edition, others in self._seen.setdefault(index, []):
            what = f"whole states: at {index}, {other_id} ({other_edition}) and {id} ({edition})"
            require_equal(what, {"keys": [*others]}, {"keys": [*objects]})
            for key, state in objects.items():
                require_equal(f"{what}, object {key},", others[key], state, edition == other_edition)
        self._seen[index].append((id, edition, objects))
