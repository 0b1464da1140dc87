"""Executes the entry of a correction, in place of a method within an atomic call."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from raftplug._util.foreign import short, type_name
from raftplug.classes import calls
from raftplug.classes.corrections.merging import Merge
from raftplug.errors import InvalidArgument, RaftplugError

if TYPE_CHECKING:
    from raftplug.classes.machine import ReplicatedMachine
    from raftplug.classes.state import State


class ObjectChanged(RaftplugError):
    """The object is not the one whose differences the operator has seen; nothing was changed."""


def revision_of(state: State) -> str:
    """Return a text that each change of an object alters, also one that restores earlier values."""
    return calls.revision(state.version, state.chain)


def stored_attributes(state: State) -> dict[str, Any]:
    """Return the attributes that all replicas have.  One that only this replica's code has cannot be corrected."""
    hidden = state.commit.hidden_attributes
    return {name: value for name, value in vars(state.subject).items() if name not in hidden}


def require_attributes(state: State, names: Iterable[Any]) -> None:
    """Raise InvalidArgument unless the object stores all these attributes."""
    stored = stored_attributes(state)
    for name in names:
        if name not in stored:
            known = ", ".join(stored) or "none"
            raise InvalidArgument(f"{type_name(state.subject)} has no attribute {short(name)}: it has {known}")


def correct(machine: ReplicatedMachine, correction: Any) -> None:
    """Assign the attributes of a correction to the present object.

    Raises:
        ObjectChanged: it has been changed or deleted since the preview.
        InvalidArgument, InvalidTransition: the request is invalid.
    """
    state = machine.state
    match correction:
        case {"reason": str(), "revision": str(revision), "set": dict(encoded_values)}:
            pass
        case _:
            raise InvalidArgument('expected {"reason": TEXT, "revision": TEXT, "set": {NAME: VALUE, ...}}')
    # A missing keyed object is loaded as a new one, which a correction must not bring into existence.
    if not machine.has_object():
        raise ObjectChanged("the object has been deleted: nothing was changed")
    if revision != revision_of(state):
        raise ObjectChanged("the object has changed since the difference was shown: nothing was changed")
    require_attributes(state, encoded_values)
    values = decoded(state, encoded_values)
    if state.rules.corrects_in_place:
        Merge(state.types, state.subject, values).apply()
        return
    for name, value in values.items():
        setattr(state.subject, name, value)


def decoded(state: State, encoded_values: dict[str, Any]) -> dict[str, Any]:
    """Decode attributes.  During a rollout, this admits only the classes and fields that every replica has."""
    return {name: state.types.decode(encoded, state.interface["classes"]) for name, encoded in encoded_values.items()}
