"""Compares what the running class declares with the declarations recorded in a stored state.

Data is stored under the names of attributes, fields and methods.  A code change that removes one name and adds another
may be a rename, after which the new name would start empty.  A change that only removes a name is accepted if the
values can stay in the state, because every rollback is such a change.  `guard.py` rejects the code if one of the
conflicts found here affects stored values.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from typing import Any

from raftplug.classes.definition import Definition, definition_of, signature_in
from raftplug.classes.evolution.additions import is_pure
from raftplug.classes.evolution.history import MACHINE_OWNER, plain_attributes, recorded_types, required_by_attrs
from raftplug.classes.evolution.obstacles import Conflict, left_behind
from raftplug.classes.evolution.parameters import TimerCall
from raftplug.classes.evolution.plain import constructed_attributes, has_instance_dict, is_plain
from raftplug.classes.tracking.current import warn
from raftplug.classes.tracking.nested import TIMER, timer_name
from raftplug.errors import InvalidArgument
from raftplug.typed.shapes import Shape, shape_of


class Declarations:
    """Finds the differences between the running class's attributes and fields and those of a stored state.

    Args:
        kind, definition: the running class, and its `Definition`.
        attributes: the attribute names that `__init__` assigns, for the root class and for each nested class.
        stored: the interface in the snapshot.
        is_newer: whether the class has a later version than the state.

    Attributes:
        conflicts: the differences that would lose stored values, or leave a required value missing.
    """

    def __init__(
        self, kind: type, definition: Definition, attributes: Mapping[str, list[str]], stored: Any, is_newer: bool
    ) -> None:
        self._kind = kind
        self._definition = definition
        self._stored = stored
        self._is_newer = is_newer
        self._dropped: list[str] = []
        self.conflicts: list[Conflict] = []
        classes = {MACHINE_OWNER: kind, **definition.types.classes()}
        had = {MACHINE_OWNER: stored["attributes"], **stored.get("fields", {})}
        for owner, names in attributes.items():
            self._compare_attributes(owner, classes[owner], had.get(owner, []), names)
        for title, old_fields in stored["classes"].items():
            if title in classes and not issubclass(classes[title], enum.Enum | Exception):
                self._compare_fields(title, shape_of(classes[title]), old_fields)

    def warn_of_dropped(self) -> None:
        """Warn about the stored attributes and fields that the running code lacks.  Their values stay in the state."""
        if self._dropped and not self._is_newer:
            names = ", ".join(self._dropped)
            warn("the state has %s, which this code lacks: the stored values are kept, but not updated", names)

    def _compare_attributes(self, owner: str, kind: type, had: list[str], names: list[str]) -> None:
        """Report the attributes that the class `kind` has lost.  If it has also gained one, that may be a rename.

        Args:
            owner, kind: the class's stored name ("" for the top-level `Replicated` class), and the class.
            had, names: its attribute names in the stored state, and in the running code.
        """
        # Skip attributes whose names are defined in the class body; `LossCheck` handles those.
        removed = [name for name in had if name not in names and not hasattr(kind, name)]
        added = [name for name in names if name not in had]
        title = owner or kind.__name__
        for name in removed:
            if added:
                self.conflicts.append(Conflict(owner, name, left_behind(kind, title, name, added, is_frozen=False)))
            elif owner == MACHINE_OWNER:
                self._dropped.append(f"{title}.{name}")

    def _compare_fields(self, title: str, layout: Shape, old_fields: list[str]) -> None:
        """Add a conflict for each removed or added field that the stored objects of one class could not cope with.

        Args:
            title: the name under which the class is stored.
            layout: the class and its fields in the running code.
            old_fields: its fields in the stored state.
        """
        machine = self._kind.__name__
        # A plain class declares no fields, so use the attributes that its constructor assigns.  `LossCheck` checks
        # those separately, based on what the stored objects actually have.
        kept = constructed_attributes(layout.kind) if is_plain(layout.kind) else layout.names
        had = [*old_fields, *plain_attributes(self._stored).get(title, ())]
        removed = [name for name in old_fields if name not in kept]
        added = [name for name in layout.names if name not in had]
        # A mutable attrs class counts as plain, but its required fields are checked like those of a dataclass.
        attrs_fields = required_by_attrs(self._stored).get(title, ())
        if set(had).issuperset(kept):  # Otherwise this may be a rename, which `LossCheck` handles.
            removed += [name for name in attrs_fields if name not in kept and name not in removed]

        # Unless the class version is raised, a rollback to the old code must stay possible.  Dropping a field prevents
        # that in two cases.  The objects may be unable to keep the stored value (frozen, and without a `__dict__`).
        # Or the field had no default, so that the old code would find it missing from newly created objects.
        has_room = not layout.is_frozen or has_instance_dict(layout.kind)
        was_required = [*self._stored.get("required", {}).get(title, ()), *attrs_fields]
        for name in removed:
            if added:
                text = left_behind(layout.kind, title, name, added, layout.is_frozen)
                self.conflicts.append(Conflict(title, name, text))
            elif not self._is_newer and (not has_room or name in was_required):
                text = f"the stored field {title}.{name} is gone: to drop it, raise {machine}.version"
                # Extend the message only for states from protocol version 6 on.  The message may be part of a call's
                # result, which must be the same when an old log entry is replayed.
                if has_instance_dict(layout.kind) and recorded_types(self._stored) is not None:
                    action = "replace" if layout.is_frozen else "delete it from"
                    text += f"; to erase its stored values too, let migrate {action} each object that has it"
                self.conflicts.append(Conflict(title, name, text, is_only_dropped=True))
            else:
                self._dropped.append(f"{title}.{name}")

        defaults = layout.defaults(fields={}, skipped=old_fields, accepts=is_pure)
        migrate_can_assign = self._is_newer and self._definition.migrates and not layout.is_frozen
        for name in added:
            if name not in defaults and not migrate_can_assign:
                text = f"stored objects lack the new field {title}.{name}: give it a constant default"
                if not issubclass(layout.kind, tuple):
                    text += " (by a default factory if it is mutable)"
                if not layout.is_frozen:
                    text += f", or raise {machine}.version and assign it in migrate"
                self.conflicts.append(Conflict(title, name, text, concerns_all=True))


def unfit_classes(definition: Definition, stored: Any) -> set[str]:
    """Return the classes whose instances the running code must not store while its new version is being rolled out.

    Replicas with the old code could not load a named tuple that has lost a field, or any object that has both lost and
    gained fields.  And `migrate` could not add a new field without a default to a frozen object.

    `definition` describes the running class, and `stored` is the class description in the state.
    """
    classes = definition.types.classes()
    unfit = set()
    for name, old_fields in stored["classes"].items():
        if name not in classes or issubclass(classes[name], enum.Enum | Exception):
            continue
        fields = definition.interface["classes"][name]
        removed = set(old_fields).difference(fields)
        added = set(fields).difference(old_fields, plain_attributes(stored).get(name, ()))
        if removed and (added or issubclass(classes[name], tuple)):
            unfit.add(name)
        if added.intersection(definition.interface["required"].get(name, ())) and shape_of(classes[name]).is_frozen:
            unfit.add(name)
    return unfit


def timer_calls(timers: Iterable[Any]) -> set[TimerCall]:
    """Return (method name, number of positional arguments, keyword names) for each of these stored timers."""
    calls = set()
    for timer in timers:
        _due, method, args, kwargs, *_ = timer
        count = len(args)
        if method == TIMER:
            # A timer that a nested `Replicated` object has set goes through the dispatch method `TIMER`.  Its first
            # two arguments are that object and the name of the real method.
            count -= 2
        calls.add((timer_name(timer), count, tuple(dict(kwargs))))
    return calls


def check_timers(kind: type, calls: Iterable[TimerCall]) -> None:
    """Check that the method of each timer still exists, and accepts the timer's arguments.

    Raises:
        InvalidArgument: a method is missing or rejects the arguments, so the timer would fail when it is due.
    """
    for name, count, keywords in sorted(calls):
        nested_name, _, method = name.rpartition(".")
        classes = definition_of(kind).types.classes().values()
        nested = next((declared for declared in classes if declared.__name__ == nested_name), None)
        try:
            signature = signature_in(kind, name) if nested is None else signature_in(nested, method)
            signature.bind(*range(count), **dict.fromkeys(keywords))
        except (AttributeError, TypeError) as error:
            raise InvalidArgument(
                f"pending timers call {nested_name or kind.__name__}.{method}, which would fail ({error}): keep that "
                "method and its parameters until they have run; failed timers count until they are retried or discarded"
            ) from None
