"""Compares a class with the one that made a stored state, and refuses an edit that would lose data."""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Container, Iterable
from typing import Any

from raftplug.classes.definition import Definition, definition_of, signature_in
from raftplug.classes.evolution.additions import is_pure
from raftplug.classes.evolution.history import plain_attributes
from raftplug.classes.evolution.plain import constructed_attributes, is_plain
from raftplug.classes.timers import Timers
from raftplug.classes.tracking.current import warn
from raftplug.classes.tracking.nested import TIMER, timer_name
from raftplug.errors import InvalidArgument
from raftplug.typed.shapes import shape_of


def check_interface(
    kind: type, definition: Definition, attributes: list[str], stored: Any, is_newer: bool
) -> dict[type, InvalidArgument]:
    """Check the attributes and fields.  Return the error for each class whose objects, if any, would lose a field.

    Args:
        kind, definition: the class.
        attributes: those that its `__init__` makes.
        stored: the interface in the snapshot.
        is_newer: whether the class has a later version than the state.

    Raises:
        InvalidArgument: stored values would be lost, or a required one would be missing.
    """
    name, classes = kind.__name__, definition.types.classes()
    # `LossCheck` judges an attribute whose name the class body has, since that depends on the stored values.
    removed = [each for each in stored["attributes"] if each not in attributes and not hasattr(kind, each)]
    added = [each for each in attributes if each not in stored["attributes"]]
    _check_renaming(name, removed, added)
    changes = [f"{name}.{each}" for each in removed]
    refusals: dict[type, InvalidArgument] = {}
    for title, old in stored["classes"].items():
        if title not in classes or issubclass(classes[title], enum.Enum | Exception):
            continue
        shape = shape_of(classes[title])
        # `LossCheck` judges the attributes of a plain class, by those that the stored objects have.
        kept = constructed_attributes(shape.kind) if is_plain(shape.kind) else shape.names
        had = [*old, *plain_attributes(stored).get(title, ())]
        removed = [each for each in old if each not in kept]
        added = [each for each in shape.names if each not in had]
        try:
            _check_renaming(title, removed, added)
        except InvalidArgument as refusal:
            _refuse(refusal, shape.kind, definition, refusals)
            continue
        has_room = not shape.is_frozen or (shape.kind.__dictoffset__ and not issubclass(shape.kind, tuple))
        lost = [each for each in removed if not has_room or each in stored.get("required", {}).get(title, ())]
        if lost and not is_newer:
            text = f"the stored field {title}.{lost[0]} is gone: to drop it, raise {name}.version"
            refusals[shape.kind] = InvalidArgument(text)
            continue
        defaults = shape.defaults({}, old, is_pure)
        required = [each for each in added if each not in defaults]
        if required and not (is_newer and definition.migrates and not shape.is_frozen):
            text = (
                f"stored objects lack the new field {title}.{required[0]}: give it a constant default, or raise "
                f"{name}.version and assign it in migrate"
            )
            _refuse(InvalidArgument(text), shape.kind, definition, refusals)
        changes += [f"{title}.{each}" for each in removed]
    if changes and not is_newer:
        warn("the state has %s, which this code lacks: the stored values are kept, but not updated", ", ".join(changes))
    return refusals


def _refuse(error: InvalidArgument, kind: type, definition: Definition, refusals: dict[type, InvalidArgument]) -> None:
    """Refuse the edit of a class now; or, if only another package's code names it, once the load meets an object.

    Most such classes are internal to a library and never stored, and they change with its releases.
    """
    narrower = definition.types.narrower
    if narrower is None or narrower.name_of(kind) is not None:
        raise error
    refusals[kind] = error


def shortened_tuples(definition: Definition, stored: Any) -> set[str]:
    """Return the named tuples that have lost a field.  The stored class could not load one that this code makes."""
    classes = definition.types.classes()
    return {
        name
        for name, fields in stored["classes"].items()
        if issubclass(classes.get(name, object), tuple) and {*fields}.difference(definition.interface["classes"][name])
    }


def check_inner(title: str, kind: type, had: list[str], names: list[str]) -> None:
    """Refuse the renaming of an attribute of a nested class."""
    added = [each for each in names if each not in had]
    _check_renaming(title, [each for each in had if each not in names and not hasattr(kind, each)], added)


def _check_renaming(owner: str, removed: list[str], added: list[str]) -> None:
    if removed and added:
        raise InvalidArgument(
            f"the state has {owner}.{removed[0]}, and the class has {added[0]} instead, which would start empty: keep "
            f"{removed[0]} for this version, raise the version, and move the values in migrate"
        )


def new_timers(kind: type, keys: list[str], had: dict[str, bool] | None, timers: Timers, is_newer: bool) -> list[str]:
    """Return the keys of the timers that `__init__` has gained.

    Args:
        kind, keys: the class, and the keys of its `InitialTimers`.
        had: by each key that the group ever got, whether the snapshot's class sets it; None from release 0.3.0.
        timers: the stored ones.
        is_newer: as for `check_interface`.
    """
    if had is None and not is_newer:
        return []
    added = [key for key in keys if key not in (had or ())]
    is_unsure = timers.table if had is None else any(is_set and key not in keys for key, is_set in had.items())
    return _doubted(kind, added, timers) if is_unsure else added


def _doubted(kind: type, added: list[str], timers: Timers) -> list[str]:
    for name in sorted({key.split()[0] for key in added} - {each[1] for each in timers.pending()}):
        warn(
            "__init__ sets the timer %s.%s, which the group may have had already, perhaps under another name: if it is "
            "new, set it in migrate",
            *(kind.__name__, name),
        )
    return []


def told_apart(kind: type, added: list[str], dropped: list[str], timers: Timers) -> list[str]:
    """Like `new_timers`, by a `Lineage`.  An added timer may be a dropped one with other arguments, or renamed."""
    gained = Counter(key.split()[0] for key in added)
    for name in sorted(gained.keys() & dropped):
        warn("cannot tell which timer %s.%s of __init__ is new, if any: set it in migrate", kind.__name__, name)
    others = [key for key in added if key.split()[0] not in dropped]
    return _doubted(kind, others, timers) if Counter(dropped) - gained else others


def withdrawn(methods: Container[str], keys: Iterable[str], had: dict[str, bool], table: dict[Any, Any]) -> list[int]:
    """After a rollback, return the ids of the timers of an `__init__` whose methods are gone."""
    gone = {name for key in had if (name := key.split()[0]) not in methods} if had.keys() >= {*keys} else set()
    # Arguments would be lost.
    return [id for id, each in table.items() if id and each[1] in gone and not (each[2] or each[3])] if gone else []


def withdraw_timers(kind: type, ids: list[int], had: dict[str, bool], table: dict[Any, Any]) -> None:
    """Remove the `withdrawn` timers; the return of their `__init__` sets them again."""
    for id in ids:
        name = dict.pop(table, id)[1]
        warn("the timer %s.%s is cancelled, since this code lacks it", kind.__name__, name)
        had.pop(f"{name} 1", None)


def held_timers(methods: Container[str], stored: Any, timers: Timers, is_newer: bool) -> list[str]:
    """Return the methods of pending timers that a class lacks because a later version has set them."""
    lacking = {each[1] for each in timers.pending() if each[1] not in methods}
    return sorted(lacking if stored.get("is_ahead") and not is_newer else lacking.intersection(stored.get("held", ())))


def timer_calls(timers: Iterable[Any]) -> set[tuple[str, int, tuple[str, ...]]]:
    """Return the method, the number of positional arguments and the keywords of these timers."""
    return {(timer_name(each), len(each[2]) - 2 * (each[1] == TIMER), tuple(dict(each[3]))) for each in timers}


def check_timers(kind: type, calls: Iterable[Any]) -> None:
    """Check that the method of each of these `timer_calls` still takes its arguments.

    Raises:
        InvalidArgument: one does not.
    """
    for name, count, keywords in sorted(calls):
        inner, _, method = name.rpartition(".")
        owners = [each for each in definition_of(kind).types.classes().values() if each.__name__ == inner]
        try:
            signature_in(owners[0] if owners else kind, method if owners else name).bind(
                *range(count), **dict.fromkeys(keywords)
            )
        except (AttributeError, TypeError) as error:
            raise InvalidArgument(
                f"pending timers call {inner or kind.__name__}.{method}, which would fail ({error}): keep that method "
                "and its parameters until they have run; failed timers count until they are retried or discarded"
            ) from None
