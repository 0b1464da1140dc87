"""Limits the effect on calls and reads of provisional attributes and fields, which only this replica's code has.

An attribute or field is *provisional* while only this replica's code has it, as on a canary: no logged schema has added
it to the state yet.  It holds its initial value, so that the new methods can run.  But the other replicas lack it, and
this replica must store the same state and return the same results as they do.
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
    """At the end of a call, roll back its changes to provisional values: those that only this replica's code has.

    The leader's code lacks those attributes and fields, so it has not made the changes.  `log` is the call's undo log.
    Afterwards it has only the changes to values that all replicas store.
    """
    provisional_fields = commit.types.hidden
    undone: list[Entry] = []
    kept: list[Entry] = []
    fields_before_call: dict[int, dict[str, Any]] = {}  # By the `id` of a record.
    for entry in log:
        target, place, old = entry
        is_stored_record = isinstance(target, Record) and target._tag_ is not None
        if is_stored_record and target.__class__ in provisional_fields:
            # This object has both kinds of fields.  Its undo entry has all previous fields, so undoing it would revert
            # the replicated ones too.  Instead, restore only the provisional fields, both in the object and in the
            # undo entries that are kept.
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
    """Return a copy of `fields` in which the fields listed in `names` are taken from `source`."""
    return rejoined(without(fields, names), source, names)


def reset(constants: set[int], record: Any, layout: Shape, names: frozenset[str]) -> dict[str, Any]:
    """Return the fields of an object that enters the state, with the provisional ones (`names`) reset to defaults.

    Snapshots omit provisional fields, so any other value would change at the next restart.  Frozen constants defined in
    the code, whose `id`s are in `constants`, are exempt: loading a snapshot resolves them to the same constants again.
    """
    fields = layout.read(record)
    if id(record) in constants:
        return fields
    stored = without(fields, names)
    defaults = layout.defaults(stored, accepts=is_pure)
    return rejoined(stored, fields | defaults, names)


def answer(subject: Any, hidden: frozenset[str], read: Callable[[], T]) -> T:
    """Run `read` without the provisional attributes `hidden`, to get the same result as the other replicas.

    If that raises AttributeError or KeyError, run it again with those attributes.
    """
    attributes = vars(subject)
    stored = TrackedDict.empty(None)  # A dict without a tag is not checksummed.
    stored._fill_({name: value for name, value in attributes.items() if name not in hidden})
    object.__setattr__(subject, "__dict__", stored)
    try:
        return read()
    except (AttributeError, KeyError):
        pass
    finally:
        object.__setattr__(subject, "__dict__", attributes)
    return read()
