"""Keeps calls and reads from depending on provisional attributes and fields more than they must.

An attribute or field is *provisional* while only this replica's code has it, as on a canary: no logged schema has added
it to the state yet.  It holds its initial value, so that the new methods can run.  But the other replicas lack it, and
this one must store the same state and give the same answers as they do.
"""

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
    """At the end of a call: take back its changes of provisional values, which the leader's code has not made.

    Afterwards the call's undo log has only the changes of stored values.
    """
    provisional_fields = commit.types.hidden
    undone: list[Entry] = []
    kept: list[Entry] = []
    fields_before_call: dict[int, dict[str, Any]] = {}  # By the `id` of a record.
    for entry in log:
        target, place, old = entry
        is_stored_record = isinstance(target, Record) and target._tag_ is not None
        if is_stored_record and target.__class__ in provisional_fields:
            # An entry for a record has all of its former fields, so undoing it would also undo the stored ones.
            # Instead, restore only the provisional fields, both in the record and in the entries that stay.
            names = provisional_fields[target.__class__]
            before = fields_before_call.setdefault(id(target), old)
            target._fill_(_with_values_of(before, names, target._content_()))
            if place not in names:
                kept.append((target, place, _with_values_of(before, names, old)))
        elif commit._is_hidden(entry):
            undone.append(entry)
        else:
            kept.append(entry)
    roll_back(undone)
    log[:] = kept


def _with_values_of(source: dict[str, Any], names: frozenset[str], fields: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of `fields` in which those with these names are as in `source`."""
    return rejoined(without(fields, names), source, names)


def reset(constants: set[int], record: Any, layout: Shape, names: frozenset[str]) -> dict[str, Any]:
    """Return the fields with which a new object enters the state: the provisional ones, `names`, get their defaults.

    A snapshot lacks those fields, so any other value would change at the next restart.  The exception are the frozen
    constants of the code, given by `id`: a load finds them again as they are.
    """
    fields = layout.read(record)
    if id(record) in constants:
        return fields
    stored = without(fields, names)
    defaults = layout.defaults(stored, accepts=is_pure)
    return rejoined(stored, fields | defaults, names)


def answer(subject: Any, hidden: frozenset[str], read: Callable[[], T]) -> T:
    """Make a read without the provisional attributes `hidden`, as all other replicas do; if that fails, with them."""
    attributes = vars(subject)
    stored = TrackedDict.empty(None)  # Without a tag, it enters no checksum.
    stored._fill_({name: value for name, value in attributes.items() if name not in hidden})
    object.__setattr__(subject, "__dict__", stored)
    try:
        return read()
    except (AttributeError, KeyError):
        pass
    finally:
        object.__setattr__(subject, "__dict__", attributes)
    return read()
