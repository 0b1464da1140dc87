"""Keeps calls and reads from depending on provisional attributes and fields more than they must: see `Shaper`."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from raftplug.classes.evolution.additions import is_pure
from raftplug.classes.tracking.containers import TrackedDict, roll_back
from raftplug.classes.tracking.current import Entry
from raftplug.classes.tracking.records import Record
from raftplug.typed.shapes import Shape, rejoined, without

if TYPE_CHECKING:
    from raftplug.classes.tracking.commit import Commit

T = TypeVar("T")


def undo_changes(log: list[Entry], commit: Commit) -> None:
    """At the end of a call: take back its changes of provisional values, which the leader's code has not made."""
    undone, kept, first = list[Entry](), list[Entry](), dict[int, dict[str, Any]]()
    for entry in log:
        target, place, old = entry
        if isinstance(target, Record) and target._tag_ is not None and target.__class__ in commit.types.hidden:
            # Undoing a change of a record would restore all of its fields.
            names, before = commit.types.hidden[target.__class__], first.setdefault(id(target), old)
            target._fill_(rejoined(without(target._content_(), names), before, names))
            kept += [] if place in names else [(target, place, rejoined(without(old, names), before, names))]
        else:
            (undone if commit._is_hidden(entry) else kept).append(entry)
    roll_back(undone)
    log[:] = kept


def reset(constants: set[int], record: Any, shape: Shape, names: frozenset[str]) -> dict[str, Any]:
    """Return the fields of a new record as a load would: provisional ones have their defaults, except in constants."""
    stored = without(fields := shape.read(record), names)
    return fields if id(record) in constants else rejoined(stored, fields | shape.defaults(stored, (), is_pure), names)


def answer(subject: Any, hidden: frozenset[str], read: Callable[[], T]) -> T:
    """Make a read without the provisional attributes, as all other replicas do; only if that fails, with them."""
    attributes, stored = vars(subject), TrackedDict.empty(None)
    stored._fill_({name: each for name, each in attributes.items() if name not in hidden})
    object.__setattr__(subject, "__dict__", stored)
    try:
        return read()
    except (AttributeError, KeyError):
        pass
    finally:
        object.__setattr__(subject, "__dict__", attributes)
    return read()
